"""Checks calls as their send would, without sending them, so that a file is refused before its first call is sent."""

from collections.abc import Mapping, Sequence
from uuid import uuid4

from celery import Celery

from celeriac.message import TaskMessage
from celeriac.message.pickled import pack
from celeriac.payloads import payload_store_of
from celeriac.publish.publisher import Publisher
from celeriac.publish.shared import RaisingFallback
from celeriac.publish.validation import BodyLimits
from celeriac.runtime import effective_task_policy, runtime_of


class Rehearsal:
    """Encodes the calls of one task. It opens no connection and stores nothing."""

    def __init__(self, app: Celery, name: str) -> None:
        self._name = name
        self._create_message = app.amqp.create_task_message
        self._limits = BodyLimits(app)
        self._is_pickled = effective_task_policy(runtime_of(app).plan, app, name).pickle
        task = app.tasks.get(name)
        self._serializer = getattr(task, "serializer", None) or app.conf.task_serializer
        self._compression = getattr(task, "compression", None) or app.conf.task_compression
        self._publisher = None
        # With a payload store, no message is too large, and encoding would write to that store.
        if payload_store_of(app) is None:
            self._publisher = Publisher(app, app.connection_for_write(), 0, RaisingFallback())

    def require_sendable(self, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        """Raise `Unsendable` if a call is too large or too deep."""
        if self._is_pickled:
            args, kwargs = (pack(args, kwargs),), {}
        self._limits.check(self._name, (args, kwargs), self._serializer, self._compression)
        if self._publisher is not None:
            headers, properties, body, _ = self._create_message(str(uuid4()), self._name, args, kwargs)
            message = TaskMessage(body, headers=headers, properties=properties)
            self._publisher.encode_message(message, self._serializer, self._compression)
