"""What handlers, signals, logs, events and `inspect` see of a request."""

from typing import Any, override

from celery.app.task import Context

from celeriac.internals import worker as internals
from celeriac.message import stubs
from celeriac.protocols import Args, Kwargs
from celeriac.redaction import redacted, sanitize
from celeriac.security.hiding import HIDDEN, hide_event_values
from celeriac.worker.large_calls import StoredCallContext
from celeriac.worker.task_lines import FINAL_EVENTS, log_event_fields

#: Event fields that contain text produced by the task.
_TEXT_EVENT_FIELDS = ("result", "exception", "traceback")


class RedactedRequest(internals.Request):
    """Celery's request. The application's handlers get its real arguments, and others no credentials or secrets."""

    _is_log_sent = False

    def adapt_context(self, context: Context) -> Context:
        """Give handlers and signal receivers the real arguments of a stored call."""
        return StoredCallContext(self.app, self.message, context) if self._has_stored_body else context

    @property
    @override
    def args(self) -> Args:
        """The positional arguments for handlers and signals."""
        args: Args = self.context.args if self._has_stored_body else super().args
        return args

    @property
    @override
    def kwargs(self) -> Kwargs:
        """The keyword arguments for handlers and signals."""
        kwargs: Kwargs = self.context.kwargs if self._has_stored_body else super().kwargs
        return kwargs

    @property
    @override
    def argsrepr(self) -> str | None:
        """The positional arguments for logs and events, with credentials redacted."""
        text: str | None = super().argsrepr
        return text and redacted(text)

    @property
    @override
    def kwargsrepr(self) -> str | None:
        """The keyword arguments for logs and events, with credentials redacted."""
        text: str | None = super().kwargsrepr
        return text and redacted(text)

    def info(self, safe: bool = False) -> dict[str, Any]:
        """Describe the request for `inspect`, whose reply must not carry encrypted or separately stored arguments."""
        return super().info(safe or self._is_encrypted or self._has_stored_body)

    def send_event(self, type: str, **fields: object) -> None:  # noqa: A002 - Celery's name
        """Send a task event. Credentials are redacted from its text fields, because events are widely visible."""
        eventer = self.eventer
        groups = eventer and eventer.groups
        if groups and "task" not in groups:
            return  # Celery's dispatcher would drop the event anyway.
        if self._is_encrypted:
            hide_event_values(fields)
        for name in _TEXT_EVENT_FIELDS:
            if name in fields and isinstance(text := fields[name], str):
                fields[name] = sanitize(text)
        if type in FINAL_EVENTS and self.time_start and not self._is_log_sent:
            self._is_log_sent = True
            if not self._is_encrypted:
                fields |= log_event_fields(self.app, self.id, self.time_start)
        super().send_event(type, **fields)

    @property
    def _has_stored_body(self) -> bool:
        return stubs.has_stored_body(self.message.headers)

    @property
    def _is_encrypted(self) -> bool:
        return bool(self.request_dict.get("argsrepr") == HIDDEN)
