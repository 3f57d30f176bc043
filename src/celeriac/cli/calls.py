"""Command-line options for editing a task's arguments."""

from collections.abc import Iterator, Sequence
from typing import Any

import click

from celeriac.cli.letters import require_type
from celeriac.cli.output import combine_options
from celeriac.redaction import shell_quote
lazy from celeriac.deadletters import CallEdit, DecodedCall, parse_path_value_pairs
lazy from celeriac.message.limits import parse_json

#: The options that `call_edit_from_options` reads.
add_call_edit_options = combine_options(
    click.option("--args", "args_json", metavar="JSON", help="New positional arguments, like '[\"a\", 1]'."),
    click.option(
        "--kwargs", "kwargs_json", metavar="JSON", help="New keyword arguments, like '{\"price\": 12}'."
    ),
    click.option(
        "--set",
        "values",
        multiple=True,
        metavar="PATH=VALUE",
        help="Set one argument to a JSON or text value, such as args.0=5 or kwargs.row.price=12. May be repeated.",
    ),
)


def call_edit_from_options(
    args_json: str | None, kwargs_json: str | None, values: Sequence[str], task: str | None = None
) -> CallEdit | None:
    """Return the edit that the options specify, or None if no option was given.

    Raises:
        BadParameter: If `--args` or `--kwargs` is not JSON of the right type.
        LetterError: If a `--set` value is invalid.
    """
    if args_json is None and kwargs_json is None and not values and task is None:
        return None
    return CallEdit(
        task=task,
        args=_parse_json_option("--args", args_json, list),
        kwargs=_parse_json_option("--kwargs", kwargs_json, dict),
        values=parse_path_value_pairs(values),
    )


def describe_replaced_strings(call: DecodedCall, change: CallEdit) -> Iterator[str]:
    """Yield a note for each `--set` that replaces a string of the call with a value of another type."""
    for path, value in change.values:
        old: Any = {"args": call.args, "kwargs": call.kwargs}
        try:
            for step in path.split("."):
                old = old[step] if isinstance(old, dict) else old[int(step)]
        except LookupError, TypeError, ValueError:
            continue
        if isinstance(old, str) and not isinstance(value, str):
            example = f'{path}="VALUE"'
            yield (
                f"{path} was a string, and is now of type {type(value).__name__}. "
                f"To set a string, quote it: --set {shell_quote(example)}"
            )


def _parse_json_option(option: str, text: str | None, kind: type) -> Any:
    if text is None:
        return None
    try:
        return require_type(parse_json(text), kind)
    except (ValueError, TypeError) as error:
        raise click.BadParameter(f"not a JSON {kind.__name__}: {error}", param_hint=option) from error
