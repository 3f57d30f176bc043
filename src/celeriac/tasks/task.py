"""The base class of tasks."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any, ClassVar, cast, override

import celery
from celery.canvas import Signature
from kombu.messaging import Producer

from celeriac.errors import PayloadError
from celeriac.lazy_names import loaded_names
from celeriac.plan import Policy
from celeriac.protocols import Args, BoundTask, Kwargs, Options
from celeriac.tasks.awaited_sends import warn_if_awaited
from celeriac.tasks.policy import REQUEST, STRATEGY, set_policy
from celeriac.tasks.sending import is_plain_call, send_with_policy
from celeriac.tasks.wrapping import wrap_task_run
lazy from celeriac.backends.base import ResultBackend
lazy from celeriac.backends.readable import readable_value
lazy from celeriac.steps.journals.stored_errors import is_final
lazy from celeriac.steps.runs.state import forgiven_retries
lazy from celeriac.system.progress_marks import mark_progress
lazy from celeriac.tasks.large_calls import is_unloaded
lazy from celeriac.tasks.script_names import warn_of_script_name

__dir__ = loaded_names(globals())


class Task(celery.Task):
    """A Celery task that follows a policy, and becomes a dead letter when it fails permanently.

    Attributes:
        policy: The policy declared in code, as in `@celeriac.task(policy=Policy(retry=Retry(limit=5)))`. Once
            the task is bound to its app, this includes the settings of its base classes and of the plan.
    """

    abstract = True
    Request = REQUEST
    Strategy = STRATEGY
    policy: ClassVar[Policy | None] = None
    has_send_path = True

    def __init__(self) -> None:
        super().__init__()
        wrap_task_run(cast("BoundTask", self))

    @classmethod
    @override
    def on_bound(cls, app: celery.Celery) -> None:
        """Apply the policy when Celery binds the task to its app."""
        super().on_bound(app)  # type: ignore[no-untyped-call]
        if cls.name:
            set_policy(app, cls)

    @override
    def retry(
        self,
        args: Args | None = None,
        kwargs: Kwargs | None = None,
        exc: Any = None,
        throw: bool = True,
        eta: datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
        **options: object,
    ) -> Any:
        """Retry the task, as in Celery. The retries before a resumable task's latest progress do not count.

        Raises:
            StepError: If it is `exc`, because it would happen again. The same goes for a step's stored failure.
        """
        if is_final(exc) or (isinstance(exc, PayloadError) and is_unloaded(self.request)):
            raise exc
        if max_retries is not None:
            max_retries += forgiven_retries(cast("BoundTask", self))
        stock: Any = super()
        return stock.retry(args, kwargs, exc, throw, eta, countdown, max_retries, **options)

    @override
    def update_state(
        self, task_id: str | None = None, state: Any = None, meta: object = None, **options: object
    ) -> None:
        """Store the task's state, as in Celery. A task that keeps doing so is not reported as stuck."""
        mark_progress(str(self.request.id or task_id))
        if not isinstance(self.backend, ResultBackend):  # Celeriac's backends do this for every task class.
            meta = readable_value(self.backend, state, meta)
        super().update_state(task_id, state, meta, **options)  # type: ignore[no-untyped-call]

    @override
    def apply_async(
        self,
        args: Args | None = None,
        kwargs: Kwargs | None = None,
        task_id: str | None = None,
        producer: Producer | None = None,
        link: Signature | Iterable[Signature] | None = None,
        link_error: Signature | Iterable[Signature] | None = None,
        shadow: str | None = None,
        **options: object,
    ) -> Any:
        """Send the task. This accepts all of Celery's arguments, and three more options.

        Args:
            **options: `key` overrides the key that the policy takes from an argument. `after` lists the results or
                ids of tasks that must succeed before this one runs. `on_commit=False` sends the call at once, even
                inside a transaction.

        Returns:
            The task's result. For a merged call of a unique or debounced task, the result of the task that runs.
        """

        if self.__module__ == "__main__":
            warn_of_script_name(self)
        warn_if_awaited(str(self.name))

        def send(args: Args | None, kwargs: Kwargs | None, options: Options) -> Any:
            fast_sender = getattr(self.app.amqp, "fast_sender", None)
            if fast_sender is not None and fast_sender.supports_call(self, options):
                return fast_sender.send(
                    self, args, kwargs, task_id, producer, (link, link_error), shadow, options
                )
            stock: Any = super(Task, self)
            return stock.apply_async(args, kwargs, task_id, producer, link, link_error, shadow, **options)

        if is_plain_call(self.policy, options, task_id):
            return send(args, kwargs, options)
        return send_with_policy(
            cast("BoundTask", self), send, args, kwargs, options, task_id, has_links=bool(link or link_error)
        )
