"""`BlockedTaskStore`: the `PendingStore` for the tasks that flow control holds in the coordination store."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import chain, islice
from typing import NamedTuple, cast
from uuid import uuid4

from celery import Celery
from msgspec.structs import replace

from celeriac.coordination import tables_exist
from celeriac.coordination.permits import (
    RESEND_AFTER,
    LimitDueForSweep,
    ParkedMessage,
    ParkedTaskTransfer,
    task_id_of_ticket,
)
from celeriac.flow.blocked.export import export_blocked_tasks
from celeriac.flow.context import FlowContext
from celeriac.flow.control import FlowControl
from celeriac.flow.key_names import (
    PERMIT_KINDS,
    REASONS,
    Kind,
    ParkedTaskGroup,
    PermitQueueSpec,
    digest_if_too_long,
)
from celeriac.flow.merging.claims import UniquenessClaimStore, claim_document_key, decode_claim
from celeriac.flow.merging.unique import claim_name_of_marker, iter_claims, waiting_duplicate_marker
from celeriac.flow.messages import decode_stored_message, permit_ticket_of_task_id
from celeriac.flow.permits.dispatcher import BlockedMessage
from celeriac.flow.permits.legacy import CLAIMS_MARKED, group_and_position_of_legacy_message
from celeriac.flow.waits.dependencies import dependency_wait_deadline, parse_dependency_header_item
from celeriac.message import TaskMessage, wire
from celeriac.message.dependencies import split_event
from celeriac.pending import BlockedReason, PendingCount, PendingState, PendingTask, Revoke, TaskFilter
from celeriac.pending.search_limits import SearchMeter
from celeriac.plan import Plan, matching_task_pattern

#: Tasks that `remove` takes out at once. It must finish with them before the sweeper resends them.
_CHUNK = 50
#: The most limits that `count` inspects for free permits and expired leases.
_MAX_DUE = 500
#: A search decodes each blocked task, which takes about as long as a broker needs to skip this many messages.
_SEARCH_WEIGHT = 10


class _BlockedTask(NamedTuple):
    """A blocked task. `is_leaving` means that it has been released, but its publishing is not yet confirmed."""

    stored: ParkedMessage
    message: TaskMessage
    is_leaving: bool = False


class BlockedTaskStore:
    """The blocked tasks of one plan. See `PendingStore` for the methods.

    Args:
        load: Returns the app. Only `remove` calls it.
    """

    name = "coordination store"
    states: tuple[PendingState, ...] = ("blocked",)

    def __init__(self, plan: Plan, load: Callable[[], Celery]) -> None:
        self._plan = plan
        self._load = load
        self._context = FlowContext(plan)
        self._names = self._context.names
        self._claims = UniquenessClaimStore(lambda: self._context.store)
        self._is_open = False

    def count(self) -> Sequence[PendingCount]:
        """Count the blocked tasks by queue and reason, without reading their messages."""
        if not self._coordination_store_exists():
            return []
        names, permits, now = self._names, self._context.permits, self._context.clock.now()
        self._context.steering.refresh()
        counts: Counter[tuple[str, BlockedReason]] = Counter()
        due: Counter[tuple[str, BlockedReason]] = Counter()
        positions: dict[tuple[str, BlockedReason], list[int]] = defaultdict(list)
        estimated: set[tuple[str, BlockedReason]] = set()
        for summary in permits.summarize_parked_groups(
            names.prefix, int(now * 1e6), partial(group_and_position_of_legacy_message, names)
        ):
            group = names.parse_group_label(summary.group)
            if group.kind == "until":
                due[group.queue, "event"] += summary.reached
            elif group.kind in REASONS:
                row = group.queue, REASONS[group.kind]
                counts[row] += summary.parked
                if summary.is_estimated:
                    estimated.add(row)
                positions[row].append(summary.first_place)
                due[row] += self._count_releasable_in_group(
                    group, summary.parked, now - summary.first_place / 1e6
                )
        for limit in permits.limits_due_for_sweep([names.prefix], _MAX_DUE):
            if limit.group and (group := names.parse_group_label(limit.group)).kind in REASONS:
                due[group.queue, REASONS[group.kind]] += limit.has_work or limit.overdue_s is not None
        for task in (*self._released_tasks_not_yet_published(), *self._duplicate_calls_from_older_version()):
            row = task.message.queue, self._blocked_reason(task)
            counts[row] += len(task.message.calls or [task])
            positions[row].append(task.message.position_us)
            due[row] += task.is_leaving
        return [
            PendingCount(
                queue=row[0],
                state="blocked",
                reason=row[1],
                count=counts[row],
                oldest_age_s=max(now - min(positions[row]) / 1e6, 0.0) if positions[row] else None,
                due=due[row],
                is_estimated=row in estimated,
            )
            for row in sorted(counts + due)
        ]

    def find(self, task_id: str) -> PendingTask | None:  # noqa: PLR0911
        """Return a blocked task with its reason, its position and the holders of the permits that it needs."""
        found = (
            self._find_task_and_queue_position(task_id, self._released_tasks_not_yet_published)
            if self._coordination_store_exists()
            else None
        )
        if found is None:
            return None
        task, position = found
        pending = replace(self._to_pending_task(task), position=position)
        limit, permits = task.stored.limit, self._context.permits
        kind, subject = self._names.parse_permit_queue_name(limit)
        if task.is_leaving:
            return pending
        if kind == "held":
            claim = self._claims.load_claim(claim_name_of_marker(self._names, task.stored))
            holder = claim.task_id if claim is not None else None
            return replace(pending, blocked_by=holder, holders=(holder,) if holder else ())
        usage = permits.read_limit_usage([limit])[0]
        pending = replace(pending, backlog=usage.parked)
        if kind in PERMIT_KINDS:
            holders = tuple(map(task_id_of_ticket, permits.running_and_reserved_tickets(limit)))
            return replace(pending, capacity=usage.capacity, holders=holders)
        if kind == "paused":
            self._context.steering.refresh()
            pause = self._context.steering.active_pauses().get(subject)
            return replace(pending, due_at=pause.until if pause else None)
        batch = self._context.policy_for_task(task.message.name).batch
        if kind == "batch" and batch is not None and (first := permits.first_parked_messages(limit, 1)):
            opened_at = self._sent_at(decode_stored_message(first[0].message))
            return replace(pending, capacity=batch.size, due_at=opened_at + batch.wait.total_seconds())
        return pending

    def scan(self, selection: TaskFilter, queue: str | None = None) -> Iterator[PendingTask]:
        """Yield the selected tasks."""
        return map(self._to_pending_task, self._select_tasks(selection, queue))

    def messages(self) -> Iterator[TaskMessage]:
        """Yield the messages of all blocked tasks."""
        return (task.message for task in self._select_tasks(TaskFilter(), None))

    def remove(self, selection: TaskFilter, queue: str | None, revoke: Revoke) -> Iterator[Sequence[str]]:
        """Revoke and remove the selected tasks."""
        if not self._coordination_store_exists():
            return
        flow: FlowControl | None = None
        skipped: set[ParkedMessage] = set()
        # Revoking a task can move others from one permit queue to the next, where the first pass may miss them.
        while True:
            tasks = (task for task in self._select_tasks(selection, queue) if task.stored not in skipped)
            has_removed = False
            while chunk := list(islice(tasks, _CHUNK)):
                flow = flow or FlowControl(self._plan, self._context.store, app=self._load())
                removed = self._revoke_and_delete_tasks(flow, chunk, revoke)
                skipped.update(task.stored for task in chunk if task.message.id not in removed)
                if removed:
                    has_removed = True
                    yield removed
            if not has_removed:
                return

    def export(self, target: Celery) -> Iterator[Mapping[str, int]]:
        """Hand the blocked tasks, pauses and overrides over to an app with another coordination store."""
        if self._coordination_store_exists():
            yield from export_blocked_tasks(self._context, target)

    def with_newest_calls(self, tasks: Sequence[PendingTask]) -> list[PendingTask]:
        """Give each unique or debounced task the preview of the newer call that will replace its message, if any."""
        keys = {
            task.id: claim_document_key(task.preview.claim)
            for task in tasks
            if task.preview is not None and task.preview.claim and task.state != "running"
        }
        previews = {}
        if keys and self._coordination_store_exists():
            for task_id, found in zip(
                keys, self._context.store.load_documents(list(keys.values())), strict=True
            ):
                if (
                    found is not None
                    and found.value
                    and (call := decode_claim(found.value).held.get(task_id))
                ):
                    previews[task_id] = wire.task_preview_from_headers(
                        decode_stored_message(call.message).headers
                    )
        return [replace(task, preview=previews[task.id]) if task.id in previews else task for task in tasks]

    def close(self) -> None:
        """Close the connection to the store."""
        self._context.close()

    def _coordination_store_exists(self) -> bool:
        self._is_open = self._is_open or tables_exist(self._plan.coordination, self._plan.folder)
        return self._is_open

    def _count_releasable_in_group(self, group: ParkedTaskGroup, parked: int, age_s: float) -> int:
        """Return how many runs a sweep would release from a group of batch calls or paused tasks."""
        if group.kind == "paused":
            return 0 if group.family in self._context.steering.active_pauses() else parked
        if group.kind != "batch":
            return 0
        batch = self._context.policy_for_task(group.family).batch
        if batch is None:
            # Only the task's code knows its wait.
            return int(
                any(item.group == self._names.parked_group_label(group) for item in self._due_batch_queues())
            )
        return max(parked // batch.size, 1) if age_s >= batch.wait.total_seconds() else 0

    def _sent_at(self, message: TaskMessage) -> float:
        """Return when a task was sent, on this host's clock."""
        return message.position_us / 1e6 - self._context.clock.offset_s()

    def _due_batch_queues(self) -> Sequence[LimitDueForSweep]:
        return self._context.permits.limits_due_for_sweep(
            [self._names.permit_queue_name("batch", "")], _MAX_DUE
        )

    def _select_tasks(self, selection: TaskFilter, queue: str | None) -> Iterator[_BlockedTask]:
        if not self._coordination_store_exists():
            return
        tasks: Iterable[_BlockedTask]
        if selection.ids is not None:
            leaving = self._released_tasks_not_yet_published()
            tasks = [
                found[0]
                for task_id in sorted(selection.ids)
                if (found := self._find_task_and_queue_position(task_id, lambda: leaving))
            ]
        else:
            parked = self._decode_parked_messages(
                self._context.permits.iter_parked_messages(self._names.prefix, self._groups_of(queue))
            )
            tasks = chain(
                filter(self._is_call_still_in_claim, parked),
                self._released_tasks_not_yet_published(),
                self._duplicate_calls_from_older_version(),
            )
        meter = SearchMeter(_SEARCH_WEIGHT)
        for task in tasks:
            meter.check()
            meter.add_page(1, len(task.stored.message))
            message = task.message
            is_selected = selection.matches(message.id, message.name, self._sent_at(message))
            if is_selected and queue in (None, task.message.queue):
                yield task

    def _groups_of(self, queue: str | None) -> list[str] | None:
        if queue is None:
            return None
        return [
            label
            for label in self._context.permits.groups_with_parked_tasks()
            if label.startswith(self._names.prefix) and self._names.parse_group_label(label).queue == queue
        ]

    def _find_task_and_queue_position(
        self, task_id: str, leaving: Callable[[], list[_BlockedTask]]
    ) -> tuple[_BlockedTask, int] | None:
        found = self._context.permits.find_parked_task(permit_ticket_of_task_id(task_id))
        if found is not None and found[0].limit.startswith(self._names.prefix):
            for task in filter(self._is_call_still_in_claim, self._decode_parked_messages([found[0]])):
                return task, found[1]
        # Release e689fc88 points from a held call to its claim.
        pointer = self._context.store.load_document(f"kept:{digest_if_too_long(task_id)}")
        name = pointer.value.decode().removeprefix("claim:") if pointer is not None else ""
        claim = self._claims.load_claim(name) if name.startswith(self._names.prefix) else None
        if claim is not None and task_id in claim.held and task_id != claim.task_id:
            marker = waiting_duplicate_marker(self._names, name, task_id, claim.held[task_id].message)
            return _BlockedTask(marker, decode_stored_message(marker.message)), 0
        return next(((task, 0) for task in leaving() if task.message.id == task_id), None)

    def _decode_parked_messages(
        self, entries: Iterable[ParkedMessage], *, is_leaving: bool = False
    ) -> Iterator[_BlockedTask]:
        for stored in entries:
            if self._names.parse_permit_queue_name(stored.limit)[0] != "until":
                with suppress(ValueError):
                    yield _BlockedTask(stored, decode_stored_message(stored.message), is_leaving)

    def _is_call_still_in_claim(self, task: _BlockedTask) -> bool:
        """Return False if this entry is the stale marker of a duplicate call that is no longer stored."""
        if self._names.parse_permit_queue_name(task.stored.limit)[0] != "held":
            return True
        claim, task_id = (
            self._claims.load_claim(claim_name_of_marker(self._names, task.stored)),
            task.message.id,
        )
        return claim is not None and (
            bool(claim.to_send) if claim.task_id == task_id else task_id in claim.held
        )

    def _released_tasks_not_yet_published(self) -> list[_BlockedTask]:
        return list(
            self._decode_parked_messages(
                self._context.permits.released_unconfirmed_tasks(self._names.prefix), is_leaving=True
            )
        )

    def _duplicate_calls_from_older_version(self) -> list[_BlockedTask]:
        """Return the duplicate calls that release e689fc88 has stored, unless a worker has indexed them since."""
        store = self._context.store
        may_hold = any(
            policy.unique and policy.unique.on_conflict in ("again", "replace")
            for policy in self._plan.tasks.values()
        )
        if not may_hold or store.load_document(self._names.document_key(CLAIMS_MARKED)) is not None:
            return []
        markers = [
            waiting_duplicate_marker(self._names, name, task_id, call.message)
            for name, claim in iter_claims(store, self._names)
            for task_id, call in claim.held.items()
            if task_id != claim.task_id
            and store.permits.find_parked_task(permit_ticket_of_task_id(task_id)) is None
        ]
        return list(self._decode_parked_messages(markers))

    def _blocked_reason(self, task: _BlockedTask) -> BlockedReason:
        message = task.message
        fallback: BlockedReason = "batch" if message.calls is not None or message.alone else "dependency"
        return REASONS.get(self._names.parse_permit_queue_name(task.stored.limit)[0], fallback)

    def _to_pending_task(self, task: _BlockedTask) -> PendingTask:
        message = task.message
        kind, subject = self._names.parse_permit_queue_name(task.stored.limit)
        blocked_by, key, due_at = None, message.key or "", None
        if kind in ("limit", "limit_rate", "paused"):
            blocked_by = subject
        elif kind in ("task", "task_rate"):
            blocked_by = matching_task_pattern(self._plan, message.name) or message.name
        elif kind in ("after", "event") and message.after:
            blocked_by, due_at = (
                parse_dependency_header_item(message.after[0])[1],
                dependency_wait_deadline(message) or None,
            )
            if kind == "event":
                blocked_by, key = split_event(blocked_by)
        return PendingTask(
            id=message.id,
            task=message.name,
            queue=task.message.queue,
            state="blocked",
            store=self.name,
            sent_at=self._sent_at(message),
            due_at=due_at,
            reason=self._blocked_reason(task),
            blocked_by=blocked_by,
            key=key,
            preview=wire.task_preview_from_headers(message.headers),
        )

    def _revoke_and_delete_tasks(
        self, flow: FlowControl, tasks: Sequence[_BlockedTask], revoke: Revoke
    ) -> list[str]:
        """Take tasks out of their queues, revoke them, and delete them. Put back those that were not revoked."""
        permits = self._context.permits
        held = [task for task in tasks if self._names.parse_permit_queue_name(task.stored.limit)[0] == "held"]
        parked = [task for task in tasks if task not in held and not task.is_leaving]
        # As hand-offs they cannot be released while they are being revoked, and a crash here does not lose them.
        target = self._names.permit_queue_name("sent", f"revoking {uuid4().hex}")
        transfers = [
            ParkedTaskTransfer(entry.stored.limit, [entry.stored.ticket], entry.stored._replace(limit=target))
            for entry in parked
        ]
        applied = permits.transfer_parked_tasks(transfers, RESEND_AFTER)
        taken = [task for task, is_applied in zip(parked, applied, strict=True) if is_applied]
        leaving = [task for task in tasks if task.is_leaving]
        revoked: Collection[str] = ()
        try:
            revoked = set(revoke([task.message for task in (*taken, *leaving, *held)]))
        finally:
            removed = [task for task in (*taken, *leaving, *held) if task.message.id in revoked]
            # Routing them again would also work, but could publish them out of turn.
            restored = [
                BlockedMessage(task.message, self._blocking_limit_of(task))
                for task in taken
                if task not in removed
            ]
            handoffs = flow.dispatcher.park_blocked_messages(restored, is_new=False)
            done = [
                *(task.stored._replace(limit=target) for task in taken),
                *(entry.stored for entry in leaving if entry in removed),
            ]
            handoffs += permits.confirm_released_tasks_published([(stored, timedelta()) for stored in done])
            for task in removed:
                if task in held:
                    self._claims.remove_waiting_duplicate(
                        claim_name_of_marker(self._names, task.stored), task.message.id
                    )
                    permits.remove_parked_task(task.stored.limit, task.stored.ticket)
                elif task.message.after:
                    flow.dependencies.cancel_timeout_timer(task.message)
            flow.dispatcher.publish_released_tasks(handoffs)
        return [task.message.id for task in removed]

    def _blocking_limit_of(self, task: _BlockedTask) -> PermitQueueSpec:
        name, policy = task.stored.limit, self._context.policy_for_task(task.message.name)
        group = self._names.parse_group_label(
            group_and_position_of_legacy_message(self._names, task.stored)[0]
        )
        kind = cast("Kind", group.kind)
        capacity = self._context.permits.read_limit_usage([name])[0].capacity
        wait = policy.batch.wait if kind == "batch" and policy.batch else RESEND_AFTER
        # A limit that has become empty has forgotten its capacity.
        return PermitQueueSpec(
            name, kind, max(capacity, 1) if kind in PERMIT_KINDS else 0, group.family, wait
        )
