"""Remote control for the processes executor. The parent handles commands and forwards changes to the slots."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Any

from celery.worker import state
from celery.worker.control import Panel
from kombu.entity import Exchange
from kombu.utils.encoding import safe_repr

from celeriac.compat.worker import scheduled_requests
from celeriac.pools.request_sets import snapshot_request_set

if TYPE_CHECKING:
    from celery import Celery

    from celeriac.pools.processes.child import SlotProcessController
    from celeriac.pools.processes.pool import TaskPool

#: Commands that inspect or terminate tasks, and therefore need the slots' current state.
_NEEDS_SLOT_STATE = frozenset(
    (
        "active", "dump_active", "reserved", "dump_reserved", "query_task", "stats", "revoke",
        "revoke_by_stamped_headers", "terminate",
    )
)  # fmt: skip


#: Commands that are forwarded before the parent handles them, because a slot may be fetching the task.
_FORWARDED_FIRST = frozenset(("revoke", "terminate"))


def wrap_control_command_handlers(pool: TaskPool) -> dict[str, Callable[..., Any]]:
    """Return wrappers for all registered control commands, including the application's own."""
    wrapped: dict[str, Callable[..., Any]] = {
        name: partial(_handle_control_command, pool, name, handler) for name, handler in Panel.data.items()
    }
    wrapped["stats"] = partial(_handle_stats_command, pool, wrapped["stats"])
    wrapped["scheduled"] = wrapped["dump_schedule"] = partial(_list_scheduled_tasks, pool)
    return wrapped


def _handle_stats_command(
    pool: TaskPool, handler: Callable[..., Any], panel_state: Any, **arguments: Any
) -> Any:
    # The parent's own count does not follow the pool's size.
    prefetch_count = pool.limit * panel_state.consumer.prefetch_multiplier
    return {**handler(panel_state, **arguments), "prefetch_count": prefetch_count}


def _list_scheduled_tasks(pool: TaskPool, panel_state: Any, **_: Any) -> list[dict[str, Any]]:
    pool.refresh_worker_state()
    return list(pool.mirror.scheduled)


def _handle_control_command(
    pool: TaskPool, name: str, handler: Callable[..., Any], panel_state: Any, **arguments: Any
) -> Any:
    translate = _TRANSLATIONS.get(name)
    if translate is not None and name in _FORWARDED_FIRST:
        _forward_command_to_slots(pool, translate, panel_state, arguments)
    if name in _NEEDS_SLOT_STATE and (name != "revoke_by_stamped_headers" or arguments.get("terminate")):
        pool.refresh_worker_state()
    reply = handler(panel_state, **arguments)
    if (
        translate is not None
        and name not in _FORWARDED_FIRST
        and not (isinstance(reply, dict) and "error" in reply)
    ):
        _forward_command_to_slots(pool, translate, panel_state, arguments)
        # Wait until the slots have read the command, so that it applies to the tasks that are sent after the reply.
        pool.refresh_worker_state()
    return reply


def _forward_command_to_slots(
    pool: TaskPool, translate: Callable[..., SlotCommand], panel_state: Any, arguments: dict[str, Any]
) -> None:
    command, details = translate(panel_state.app, arguments)
    pool.send_command_to_all_slots(command, **details)


SlotCommand = tuple[str, dict[str, Any]]


def _revoke_command_for_slots(app: Celery, arguments: dict[str, Any]) -> SlotCommand:
    ids = arguments["task_id"]
    return "revoke", {"task_ids": [ids] if isinstance(ids, str) else list(ids or ())}


def _hello_command_for_slots(app: Celery, arguments: dict[str, Any]) -> SlotCommand:
    return "revoke", {"task_ids": list(arguments.get("revoked") or ())}


def _revoke_by_stamps_command_for_slots(app: Celery, arguments: dict[str, Any]) -> SlotCommand:
    return "stamps", {"stamps": dict(state.revoked_stamps)}


def _rate_limit_command_for_slots(app: Celery, arguments: dict[str, Any]) -> SlotCommand:
    return "rate_limit", {"task_name": arguments["task_name"], "rate_limit": arguments["rate_limit"]}


def _time_limit_command_for_slots(app: Celery, arguments: dict[str, Any]) -> SlotCommand:
    task = app.tasks[arguments["task_name"]]
    return "time_limit", {"task_name": task.name, "soft": task.soft_time_limit, "hard": task.time_limit}


def _enable_events_command_for_slots(app: Celery, arguments: dict[str, Any]) -> SlotCommand:
    return "enable_events", {}


def _disable_events_command_for_slots(app: Celery, arguments: dict[str, Any]) -> SlotCommand:
    return "disable_events", {}


#: Translates each control command into the command that is forwarded to the slots.
_TRANSLATIONS: dict[str, Callable[[Any, dict[str, Any]], SlotCommand]] = {
    "revoke": _revoke_command_for_slots,
    "terminate": _revoke_command_for_slots,
    "hello": _hello_command_for_slots,
    "revoke_by_stamped_headers": _revoke_by_stamps_command_for_slots,
    "rate_limit": _rate_limit_command_for_slots,
    "time_limit": _time_limit_command_for_slots,
    "enable_events": _enable_events_command_for_slots,
    "disable_events": _disable_events_command_for_slots,
}


class SlotCommandServer:
    """Serves the parent's commands in a slot's background thread. Consumer changes are passed to the event loop."""

    def __init__(self, slot: SlotProcessController, line: Connection) -> None:
        self._slot = slot
        self._pipe = line

    def serve_parent_commands(self) -> None:
        """Handle commands until the parent dies, and then exit the process immediately."""
        try:
            while True:
                number, command, arguments = self._pipe.recv()
                if command == "tell":
                    self._pipe.send((number, self._describe_tasks_for_inspect()))
                elif command == "stop":
                    self._slot.stop()
                elif command == "ready":
                    self._slot.may_proceed.set()
                elif command == "flush":
                    self._slot.slow_tasks.flush_acks_and_events_during_task()
                elif command == "revoke":
                    state.revoked.update(arguments["task_ids"])
                elif command == "stamps":
                    state.revoked_stamps.update(arguments["stamps"])
                else:
                    self._slot.call_soon(partial(self._apply_forwarded_command, command, arguments))
        except (EOFError, OSError):
            os._exit(1)

    def _describe_tasks_for_inspect(self) -> dict[str, list[dict[str, Any]]]:
        """Describe this slot's tasks in the format of `celery inspect`."""
        active = snapshot_request_set(state.active_requests)
        return {
            "active": [_serializable_request_info(request) for request in active],
            "reserved": [
                _serializable_request_info(request)
                for request in snapshot_request_set(state.reserved_requests)
                if request not in active
            ],
            "scheduled": [
                {**request, "request": _replace_unserializable_with_repr(request["request"])}
                for request in scheduled_requests(self._slot.timer)
            ],
        }

    def _apply_forwarded_command(self, command: str, arguments: dict[str, Any]) -> None:
        """Apply a forwarded command in the event loop. The parent has already validated and logged it."""
        consumer, tasks = self._slot.consumer, self._slot.app.tasks
        if command == "rate_limit":
            tasks[arguments["task_name"]].rate_limit = arguments["rate_limit"]
            consumer.reset_rate_limits()
        elif command == "time_limit":
            task = tasks[arguments["task_name"]]
            task.soft_time_limit, task.time_limit = arguments["soft"], arguments["hard"]
            # Celery copies a task's time limits when it builds the task's strategy.
            consumer.update_strategies()
        elif command == "add_consumer":
            known = self._slot.app.amqp.queues.get(arguments["queue"])
            if self._slot.may_consume_from_exchange(
                known.exchange if known else Exchange(type=arguments["exchange_type"])
            ):
                consumer.add_task_queue(**arguments)
        elif command == "cancel_consumer":
            consumer.cancel_task_queue(arguments["queue"])
        elif command in ("enable_events", "disable_events"):
            groups = consumer.event_dispatcher.groups
            if groups:
                (groups.add if command == "enable_events" else groups.discard)("task")


def _serializable_request_info(request: Any) -> dict[str, Any]:
    return {
        **_replace_unserializable_with_repr(request.info()),
        "stamps": _replace_unserializable_with_repr(getattr(request, "stamps", None) or {}),
    }


def _replace_unserializable_with_repr(info: dict[str, Any]) -> dict[str, Any]:
    """Replace the values that may not survive pickling and JSON with their repr."""
    return {key: item if _is_serializable(item) else safe_repr(item) for key, item in info.items()}


def _is_serializable(value: Any) -> bool:
    if isinstance(value, dict):
        return all(type(key) is str and _is_serializable(item) for key, item in value.items())
    if isinstance(value, list | tuple):
        return all(map(_is_serializable, value))
    return value is None or type(value) in (str, int, float, bool)
