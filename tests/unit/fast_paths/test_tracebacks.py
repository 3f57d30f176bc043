"""A cached traceback has the same text as Python's own."""

import traceback

import pytest

from celeriac.fast_paths.tracebacks import format_exception


def plain(number):
    if number % 2:
        raise ValueError(f"odd\n{number}")
    return {}[number]


def with_cause(number):
    try:
        plain(number)
    except Exception as error:
        raise OSError(number) from error


def with_context_and_note(number):
    try:
        with_cause(number)
    except OSError as error:
        error.add_note(f"attempt {number}")
        raise RuntimeError(number)  # noqa: B904


def with_suppressed_context(number):
    try:
        plain(number)
    except Exception:
        raise OSError(number) from None


def with_cause_that_was_never_raised(number):
    raise OSError from ValueError(number)


def with_circular_causes(number):
    first, second = ValueError(number), OSError(number)
    first.__cause__ = second
    raise second from first


def with_group(number):
    try:
        plain(number)
    except Exception as error:
        raise OSError from ExceptionGroup("several", [error])


def with_syntax_error(number):
    compile(f"{number} +", "<formula>", "eval")


@pytest.mark.parametrize(
    "fail",
    [
        plain,
        with_cause,
        with_context_and_note,
        with_suppressed_context,
        with_cause_that_was_never_raised,
        with_circular_causes,
        with_group,
        with_syntax_error,
    ],
)
def test_repeated_failures_keep_their_own_messages_and_lines(fail):
    for number in range(4):
        with pytest.raises(Exception) as raised:
            fail(number)
        assert format_exception(raised.value) == traceback.format_exception(raised.value)
