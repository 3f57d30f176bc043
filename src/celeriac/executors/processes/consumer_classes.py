"""Subclasses of the application's consumer class, one for the parent process and one for the slots."""

from collections.abc import Callable
from functools import cache
from typing import Any

from celery.worker.consumer.control import Control
from kombu.asynchronous.hub import Hub
from kombu.connection import Connection
from kombu.message import Message
from kombu.utils.limits import TokenBucket

from celeriac.executors.processes.commands import ControlCommandHandlers
from celeriac.executors.processes.dispatched import DispatchedReceiver
from celeriac.executors.processes.rate_limits import SharedTokenBucket
from celeriac.internals.worker import FixedPrefetchMixin
from celeriac.protocols import BoundTask
from celeriac.transports.driver import Receiver
from celeriac.worker.consumer import Consumer


@cache
def build_parent_consumer_class(base: Any) -> type:
    """Return a subclass of `base` that receives messages and commands, but runs no tasks."""

    class ParentConsumer(FixedPrefetchMixin, base):
        """The parent's consumer. Celery must not change its prefetch count, which the dispatcher sets."""

        #: The application's consumer class, from which the slots' class is derived.
        base_class = base

        def __init__(self, *args: Any, **options: Any) -> None:
            super().__init__(*args, **options)
            self.pool.set_consumer(self)
            control = self.blueprint.steps.get(Control.name)
            if control is not None:
                control.box.node.handlers = ControlCommandHandlers(self.pool)

        def loop_args(self) -> Any:
            self.pool.require_supported_broker(self.connection)
            return super().loop_args()

        def create_task_handler(self, *args: Any, **kwargs: Any) -> Callable[[Message], None]:
            if isinstance(self, Consumer):
                return super().create_task_handler(*args, **kwargs)
            return self.create_accepted_task_handler()

        def create_accepted_task_handler(self, *args: object, **kwargs: object) -> Callable[[Message], None]:
            return self.pool.dispatcher.add

        def register_with_event_loop(self, hub: Hub) -> None:
            super().register_with_event_loop(hub)
            self.pool.monitor_slots_from_event_loop(hub)

        def on_ready(self) -> None:
            super().on_ready()
            self.pool.let_slots_run_tasks()

        def stop(self) -> None:
            # The bootsteps report the running tasks as they close, and one may have started since the last update.
            self.pool.refresh_worker_state()
            super().stop()

        def add_task_queue(
            self,
            queue: str,
            exchange: str | None = None,
            exchange_type: str | None = None,
            routing_key: str | None = None,
            **options: Any,
        ) -> None:
            binding = {
                "exchange": exchange,
                "exchange_type": exchange_type,
                "routing_key": routing_key,
                **options,
            }
            self.pool.dispatcher.stop_reading_ahead()
            super().add_task_queue(queue, **binding)
            self.pool.send_command_to_all_slots("add_consumer", queue=queue, **binding)

        def cancel_task_queue(self, queue: str) -> None:
            self.pool.dispatcher.stop_reading_ahead()
            super().cancel_task_queue(queue)
            self.pool.send_command_to_all_slots("cancel_consumer", queue=queue)

    return ParentConsumer


@cache
def build_slot_consumer_class(base: Any) -> type:
    """Return a subclass of `base` that only consumes tasks."""

    class SlotBlueprint(base.Blueprint):
        """The bootsteps of a slot. The application's own bootsteps run only in the parent."""

        default_steps = (
            "celery.worker.consumer.connection:Connection",
            "celery.worker.consumer.tasks:Tasks",
            "celery.worker.consumer.consumer:Evloop",
        )

        def __init__(self, steps: Any = None, **options: Any) -> None:
            super().__init__((), **options)

    class SlotConsumer(base):
        """The consumer in a slot's process."""

        Blueprint = SlotBlueprint
        places_calls = False

        def connect(self) -> Connection:
            return self.controller.connect_to_parent()

        @property
        def broker_connection(self) -> Connection:
            return self.conninfo

        @property
        def receiver(self) -> Receiver:
            return DispatchedReceiver(super().receiver)

        def register_with_event_loop(self, hub: Hub) -> None:
            super().register_with_event_loop(hub)
            self.controller.register_wakeup_pipe_and_health_timer(hub)

        def create_task_handler(self, *args: Any, **kwargs: Any) -> Callable[[Message], None]:
            handle, timer = super().create_task_handler(*args, **kwargs), self.timer

            def on_task_received(message: Message) -> None:
                handle(message)
                if timer.due_tasks:
                    timer.run_due_tasks()

            return on_task_received

        def start_held_message(self, handle: Callable[[Message], None], message: Message) -> None:
            message.channel.handle_taken(message.delivery_tag, super().start_held_message, handle, message)
            self.timer.run_due_tasks()

        def bucket_for_task(self, type: BoundTask) -> TokenBucket | None:  # noqa: A002 - Celery's name
            bucket = super().bucket_for_task(type)
            return bucket and SharedTokenBucket(self.controller.rate_limits, type.name, bucket.fill_rate)

    return SlotConsumer
