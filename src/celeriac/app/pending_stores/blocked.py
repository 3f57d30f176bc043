"""The `PendingStore` adapter for the tasks that flow control holds in the coordination store."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import islice

from celery import Celery
from msgspec.structs import replace

from celeriac.coordination.permits import (
    LimitDueForSweep,
    ParkedGroupSummary,
    task_id_of_ticket,
)
from celeriac.flow.blocked.export import export_blocked_tasks
from celeriac.flow.blocked.tasks import BlockedTask, BlockedTasks
from celeriac.flow.interventions.overrides import key_override_name
from celeriac.flow.key_names import (
    PERMIT_KINDS,
    REASONS,
    SHARED_KINDS,
    ParkedTaskGroup,
)
from celeriac.flow.limit_keys import key_in_limit, limit_of_queue
from celeriac.flow.merging.claims import claim_document_key, decode_claim
from celeriac.flow.merging.unique import claim_name_of_marker
from celeriac.flow.messages import decode_stored_message
from celeriac.flow.ordered.ordering import OrderedKeys
from celeriac.flow.permits.legacy import group_and_position_of_legacy_message
from celeriac.flow.waits.dependencies import dependency_wait_deadline, parse_dependency_header_item
from celeriac.message import TaskMessage
from celeriac.message.attempt import was_deferred
from celeriac.message.dependencies import ROUND_SEPARATOR, split_event
from celeriac.pending import BlockedReason, PendingCount, PendingState, PendingTask, TaskFilter

#: The most limits that `count` inspects for free permits and expired leases.
_MAX_DUE = 500
#: The most messages of one group that `count` reads to find the longest wait.
_MAX_SAMPLED = 200


class BlockedTaskStore(BlockedTasks):
    """The blocked tasks of one plan, with their counts and reasons."""

    name = "coordination store"
    states: tuple[PendingState, ...] = ("blocked",)

    def count(self) -> Sequence[PendingCount]:
        """Count the blocked tasks by queue and reason. This reads only the first messages of each group."""
        if not self._coordination_store_exists():
            return []
        names, permits, now = self._names, self._context.permits, self._context.clock.now()
        self._context.overrides.refresh()
        counts: Counter[tuple[str, BlockedReason]] = Counter()
        due: Counter[tuple[str, BlockedReason]] = Counter()
        wait_starts_us: dict[tuple[str, BlockedReason], list[int]] = defaultdict(list)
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
                wait_starts_us[row].append(self._earliest_wait_start_us(summary))
                due[row] += self._count_releasable_in_group(
                    group, summary.parked, now - summary.first_place / 1e6
                )
        for limit in permits.limits_due_for_sweep([names.prefix], _MAX_DUE):
            if limit.group and (group := names.parse_group_label(limit.group)).kind in REASONS:
                # A breaker needs a worker for its probe.
                needs_worker = limit.has_work or limit.overdue_s is not None or group.kind == "breaker"
                due[group.queue, REASONS[group.kind]] += needs_worker
        for task in (*self._released_tasks_not_yet_published(), *self._duplicate_calls_from_older_version()):
            row = task.message.queue, self._blocked_reason(task)
            counts[row] += len(task.message.calls or [task])
            wait_starts_us[row].append(self._wait_start_us(task.message))
            due[row] += task.is_leaving
        return [
            PendingCount(
                queue=row[0],
                state="blocked",
                reason=row[1],
                count=counts[row],
                oldest_age_s=max(now - min(wait_starts_us[row]) / 1e6, 0.0) if wait_starts_us[row] else None,
                due=due[row],
                is_estimated=row in estimated,
            )
            for row in sorted(counts + due)
        ]

    def find(self, task_id: str) -> PendingTask | None:  # noqa: PLR0911
        """Return a blocked task with its reason, its position and the holders of the permits that it needs."""
        found = self._find_task_and_queue_position(task_id) if self._coordination_store_exists() else None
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
            keys = OrderedKeys(self._context)
            if kind == "task" and (wait := keys.read_waits([limit]).get(limit)):
                wait = keys.check_lines_of_rates(wait)
                holders = tuple(sorted(holders, key=wait.task_id.__ne__))
                pending = replace(pending, is_ordered=True, letter=wait.letter, holder_state=wait.cause)
            overrides = self._context.override_store().limit_overrides()
            is_whole_limit = kind == "limit" and subject == pending.blocked_by
            has_own_limit = (
                not is_whole_limit and key_override_name(pending.blocked_by or "", pending.key) in overrides
            )
            return replace(pending, capacity=usage.capacity, holders=holders, has_own_limit=has_own_limit)
        if kind == "paused":
            self._context.overrides.refresh()
            pause = self._context.overrides.active_pauses().get(subject)
            return replace(pending, due_at=pause.until if pause else None)
        batch = self._context.policy_for_task(task.message.name).batch
        if kind == "batch" and batch is not None and (first := permits.first_parked_messages(limit, 1)):
            opened_at = self._sent_at(decode_stored_message(first[0].message))
            return replace(pending, capacity=batch.size, due_at=opened_at + batch.wait.total_seconds())
        return pending

    def scan(self, selection: TaskFilter, queue: str | None = None) -> Iterator[PendingTask]:
        """Yield the selected tasks."""
        return map(self._to_pending_task, self._select_tasks(selection, queue))

    def scan_event_waits(self) -> Iterator[PendingTask]:
        """Yield the tasks that are waiting in `receive` or `wait_for`, without reading the other blocked tasks."""
        if not self._coordination_store_exists():
            return
        groups = self._groups_where(lambda group: group.kind == "event")
        parked = self._context.permits.iter_parked_messages(self._names.prefix, groups)
        for task in self._decode_parked_messages(parked):
            pending, message = self._to_pending_task(task), task.message
            # A task that can compensate sleeps at an event of its own, which has no rounds.
            is_asleep = (
                pending.blocked_by == "sleep" and message.resume and ROUND_SEPARATOR not in message.after[0]
            )
            if pending.reason == "event" and not is_asleep:
                yield pending

    def export(self, target: Celery) -> Iterator[Mapping[str, int]]:
        """Hand the blocked tasks, pauses and overrides over to an app with another coordination store."""
        if self._coordination_store_exists():
            yield from export_blocked_tasks(self._context, target)

    def with_newest_calls(self, tasks: Sequence[PendingTask]) -> list[PendingTask]:
        """Describe each unique or debounced task by the newer call that will replace its message, if any."""
        keys = {
            task.id: claim_document_key(task.described.claim)
            for task in tasks
            if task.described is not None and task.described.claim and task.state != "running"
        }
        calls = {}
        if keys and self._coordination_store_exists():
            for task_id, found in zip(
                keys, self._context.store.load_documents(list(keys.values())), strict=True
            ):
                if (
                    found is not None
                    and found.value
                    and (call := decode_claim(found.value).held.get(task_id))
                ):
                    calls[task_id] = decode_stored_message(call.message)
        return [task.described_by(calls[task.id]) if task.id in calls else task for task in tasks]

    def _earliest_wait_start_us(self, summary: ParkedGroupSummary) -> int:
        """Return when a group's longest wait began. The store knows only when its oldest task was sent."""
        permits = self._context.permits
        limits = permits.limits_of_parked_group(summary.group, 1)
        if not limits:
            return summary.first_place
        for first in self._decode_parked_messages(permits.first_parked_messages(limits[0], 1)):
            if self._wait_start_us(first.message) == summary.first_place:
                return summary.first_place
        parked = islice(permits.iter_parked_messages(self._names.prefix, [summary.group]), _MAX_SAMPLED)
        sample = [task.message for task in self._decode_parked_messages(parked)]
        if not any(message.place == summary.first_place for message in sample):
            return summary.first_place
        return max(min(map(self._wait_start_us, sample)), summary.first_place)

    def _wait_start_us(self, message: TaskMessage) -> int:
        """Return when a task began to wait, on the store's clock."""
        ready_at = _ready_at(message)
        if ready_at is None or not 0 < ready_at < 2**53:
            return message.position_us
        return int((ready_at + self._context.clock.offset_s()) * 1e6)

    def _count_releasable_in_group(self, group: ParkedTaskGroup, parked: int, age_s: float) -> int:
        """Return how many runs a sweep would release from a group of batch calls or paused tasks."""
        if group.kind == "paused":
            return 0 if group.family in self._context.overrides.active_pauses() else parked
        if group.kind != "batch":
            return 0
        batch = self._context.policy_for_task(group.family).batch
        if batch is None:
            # Only the task's code knows its wait.
            return int(
                any(item.group == self._names.parked_group_label(group) for item in self._due_batch_queues())
            )
        return max(parked // batch.size, 1) if age_s >= batch.wait.total_seconds() else 0

    def _due_batch_queues(self) -> Sequence[LimitDueForSweep]:
        return self._context.permits.limits_due_for_sweep(
            [self._names.permit_queue_name("batch", "")], _MAX_DUE
        )

    def _blocked_reason(self, task: BlockedTask) -> BlockedReason:
        message = task.message
        fallback: BlockedReason = "batch" if message.calls is not None or message.alone else "dependency"
        return REASONS.get(self._names.parse_permit_queue_name(task.stored.limit)[0], fallback)

    def _to_pending_task(self, task: BlockedTask) -> PendingTask:
        message = task.message
        kind, subject = self._names.parse_permit_queue_name(task.stored.limit)
        blocked_by, key, due_at = None, message.key or "", None
        policy = self._context.policy_for_task(message.name)
        if kind in SHARED_KINDS:
            blocked_by = limit_of_queue(self._names, policy, message, task.stored.limit)
            key = key_in_limit(message, blocked_by)
        elif kind == "paused":
            blocked_by = subject
        elif kind == "task":
            blocked_by = self._plan.entries.counting_entry(message.name, "concurrency", policy)
        elif kind == "task_rate":
            blocked_by = self._plan.entries.rates_entry(message.name, policy)
        elif kind in ("after", "event") and message.after:
            blocked_by, due_at = (
                parse_dependency_header_item(message.after[0])[1],
                dependency_wait_deadline(message) or None,
            )
            if kind == "event":
                blocked_by, key = split_event(blocked_by)
        return PendingTask.from_message(
            message,
            "blocked",
            self.name,
            sent_at=self._sent_at(message),
            ready_at=_ready_at(message),
            due_at=due_at,
            reason=self._blocked_reason(task),
            blocked_by=blocked_by,
            key=key,
        )


def _ready_at(message: TaskMessage) -> float | None:
    # A worker blocks a task with a countdown once it is due, and records that time as a send.
    return message.sent if was_deferred(message.headers) else None
