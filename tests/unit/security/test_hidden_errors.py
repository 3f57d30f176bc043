"""A hidden error keeps its own frames, and nothing of its message."""

import traceback

import pytest
from celery import signals
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from celeriac.observe import sealed_spans
from celeriac.plan import Plan, Security
from celeriac.records.tracebacks import format_frames
from celeriac.security import new_key

CARD = "card-4111"
FRAME = f'  File "<string>", line 1, in charge\n    pay("{CARD}")\n'
QUOTED = f"Traceback (most recent call last):\n{FRAME}KeyError: 1\n"


def fail(message):
    raise ValueError(message)


def chain():
    try:
        fail(CARD)
    except ValueError as error:
        raise OSError(CARD) from error


def group():
    try:
        fail(CARD)
    except ValueError as error:
        raise ExceptionGroup(CARD, [error]) from None


@pytest.mark.parametrize(
    ("function", "arguments", "names"),
    [
        (fail, [QUOTED], ["fail"]),
        (fail, [f"the tool said:\n{FRAME}"], ["fail"]),
        (
            fail,
            [f"{QUOTED}\nDuring handling of the above exception, another exception occurred:\n\n{QUOTED}"],
            ["fail"],
        ),
        (compile, [f"{CARD} )", "template", "exec"], []),
        (chain, [], ["chain", "fail"]),
        (group, [], ["group", "fail"]),
    ],
)
def test_frames_omit_those_that_a_message_quotes(function, arguments, names):
    with pytest.raises(Exception, match=r".") as raised:
        function(*arguments)
    text = "".join(traceback.format_exception(raised.value))
    frames = format_frames(text)
    assert (CARD in text, CARD in frames) == (True, False)
    assert all(
        f", in {name}\n" in frames for name in (*names, "test_frames_omit_those_that_a_message_quotes")
    )
    assert format_frames(frames) == frames


@pytest.mark.parametrize("is_encrypted", [True, False])
def test_spans_of_the_application_lack_the_error_of_an_encrypted_task(monkeypatch, is_encrypted):
    monkeypatch.setattr(signals, "task_prerun", type(signals.task_prerun)(name="task_prerun"))
    monkeypatch.setattr(sealed_spans, "is_encrypted_task_running", lambda: is_encrypted)
    sealed_spans.seal_spans(Plan(security=Security(keys=new_key())))
    signals.task_prerun.send(sender=None)
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    def run():
        with provider.get_tracer("shop").start_as_current_span("charge") as span:
            span.set_attribute("celery.retry.reason", f"Retry in 1s: ValueError('{CARD}')")
            fail(CARD)

    with pytest.raises(ValueError, match=CARD):
        run()
    (exported,) = (span.to_json() for span in exporter.get_finished_spans())
    assert exported.count(CARD) == (0 if is_encrypted else 4)
    assert all(text in exported for text in ("ERROR", "ValueError", "in fail"))
