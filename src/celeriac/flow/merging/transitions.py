"""How each event in the life of a call changes its claim. Nothing here reads or writes a store.

A function that returns a pair returns the new claim, or None to delete it, and what its caller must do next.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from celeriac.flow.merging.claims import (
    DeferredDuplicateCall,
    DuplicateCallDecision,
    DuplicateCallRule,
    Ending,
    PublishedMessageInfo,
    ShouldRunDecision,
    StoredDuplicate,
    Terms,
    UniquenessClaim,
)

_MAX_DISPLACED = 10
#: An expiry time that has passed. 0 would mean never.
_LONG_AGO = 1.0


class NewUniqueCall(NamedTuple):
    """A new call of a unique or debounced task.

    Attributes:
        is_exclusive: Whether a caller or a workflow depends on its task id, so that it must always be sent.
        parent_id: The running task that is making the call.
        due: When it is to run, in epoch seconds. 0 means now.
        canvases: See `UniquenessClaim`.
        queue: Its queue, or "" if an exchange chooses that.
    """

    task_id: str
    is_exclusive: bool = False
    parent_id: str | None = None
    due: float = 0.0
    canvases: tuple[str, ...] = ()
    terms: Terms = Terms()
    queue: str = ""


class HolderChecks(NamedTuple):
    """What a sender can find out about the task of a claim. Each check may cost a request.

    Attributes:
        has_ended: Whether it has finished, or will not run.
        may_be_lost: Whether there has been no sign of it for a long time.
        is_cancelled: Whether it has been cancelled. Unless it has ended, it must still clean up.
        is_own: Whether the sender itself is about to publish it.
    """

    has_ended: Callable[[UniquenessClaim], bool]
    may_be_lost: Callable[[UniquenessClaim], bool]
    is_cancelled: Callable[[UniquenessClaim], bool] = lambda _: False
    is_own: Callable[[UniquenessClaim], bool] = lambda _: False
    is_running: Callable[[UniquenessClaim], bool] = lambda _: False


def request(
    claim: UniquenessClaim | None,
    rule: DuplicateCallRule,
    call: NewUniqueCall,
    checks: HolderChecks,
    now: float,
    overdue: DuplicateCallDecision | None,
) -> tuple[UniquenessClaim, DuplicateCallDecision]:
    """Decide about a new call.

    Args:
        overdue: An earlier decision to "wait", if the other sender has had enough time since.
    """
    if claim is not None and call.is_exclusive:
        return claim, DuplicateCallDecision("send", call.task_id)
    if claim is None or _is_vacant(claim, rule) or _cannot_stand_in(claim, rule, call, checks, now):
        return _take_over(call, now)
    if claim.ends_at or checks.is_own(claim):
        return _resolve_duplicate_call(claim, rule, call, now)
    is_accepted = claim.is_sent or bool(claim.to_send)
    wait = DuplicateCallDecision("wait", claim.task_id, claim.issued)
    if not is_accepted and wait != overdue:
        return claim, wait
    has_ended = checks.has_ended(claim)
    if is_accepted and not has_ended and not checks.may_be_lost(claim):
        return _resolve_duplicate_call(claim, rule, call, now, is_cancelled=checks.is_cancelled(claim))
    is_over = has_ended or not _is_replaceable(claim, rule)
    successor, decision = _succeed_missing_task(claim, call, now, is_over=is_over)
    if decision.action == "send" and not (has_ended or rule.newest_wins):
        # A task that only seems lost may still arrive. Its worker then merges it into this call.
        successor = replace(successor, displaced=(*claim.displaced, claim.task_id)[-_MAX_DISPLACED:])
    return successor, decision


def _cannot_stand_in(
    claim: UniquenessClaim, rule: DuplicateCallRule, call: NewUniqueCall, checks: HolderChecks, now: float
) -> bool:
    if claim.ends_at and checks.is_cancelled(claim):
        return True
    if rule.newest_wins:
        return False
    if claim.is_due_after(max(call.due, now)):
        return True
    return claim.is_sent_outside(call.queue) and not checks.is_running(claim)


def _take_over(call: NewUniqueCall, now: float) -> tuple[UniquenessClaim, DuplicateCallDecision]:
    claim = UniquenessClaim(
        call.task_id,
        is_exclusive=call.is_exclusive,
        since=now,
        newest_at=now,
        due=max(call.due, now),
        has_countdown=call.due > now,
        expires_at=call.terms.expires_at,
        ignores_result=call.terms.ignores_result,
        canvases=call.canvases,
    )
    return claim, DuplicateCallDecision("send", call.task_id)


def _succeed_missing_task(
    claim: UniquenessClaim, call: NewUniqueCall, now: float, *, is_over: bool
) -> tuple[UniquenessClaim, DuplicateCallDecision]:
    if claim.next_id in claim.held or (is_over and (claim.held or claim.to_send)):
        return claim, DuplicateCallDecision("recover", claim.task_id)
    if is_over:
        return _take_over(call, now)
    return _issue_new_revision(replace(claim, due=now))


def hold(
    claim: UniquenessClaim | None,
    rule: DuplicateCallRule,
    task_id: str,
    encode: Callable[[int], bytes],
    terms: Terms | None,
    now: float,
) -> tuple[UniquenessClaim | None, StoredDuplicate | None]:
    """Store the newest message of a task, or return None if it is too late for that task to run with it."""
    if claim is None or claim.ends_at or _is_vacant(claim, rule):
        return claim, None
    revision = claim.next_revision(task_id)
    held = {**claim.held, task_id: DeferredDuplicateCall(revision, encode(revision))}
    updated = replace(claim, held=held, newest_at=now, held_terms=terms)
    if rule.on_conflict == "cancel":
        return replace(updated, next_id=task_id), StoredDuplicate(needs_marker=True, supersedes=True)
    if task_id == claim.next_id:
        return updated, StoredDuplicate(needs_marker=task_id not in claim.held)
    is_own_and_unstarted = task_id == claim.task_id and not claim.has_begun
    if (
        is_own_and_unstarted and claim.issued > claim.edition
    ):  # The current message is lost, or is due too late.
        promoted = _make_stored_duplicate_current(updated, task_id, now)
        return promoted, StoredDuplicate(needs_marker=True, to_send=promoted.to_send)
    if is_own_and_unstarted and rule.on_conflict == "replace":
        # The process that has released the current message may have died before it published that.
        return updated, StoredDuplicate(needs_marker=bool(claim.to_send))
    return claim, None


def confirm(claim: UniquenessClaim | None, published: PublishedMessageInfo) -> UniquenessClaim | None:
    """Record that a message has been accepted."""
    if claim is None or claim.task_id != published.task_id or published.edition < claim.edition:
        return claim
    # A call that is held for the next run is newer than any that would replace these arguments.
    is_reopened = published.reopens and not claim.next_id
    return replace(
        _claim_with_current_revision(claim, published.edition),
        queue=published.queue,
        due=published.due,
        latest_due=max(claim.latest_due, published.due),
        expires_at=published.expires_at,
        has_countdown=published.has_countdown,
        ignores_result=published.ignores_result,
        has_begun=(claim.has_begun or published.continues) and not is_reopened,
    )


def deliver(
    claim: UniquenessClaim, rule: DuplicateCallRule, revision: int | None, now: float, *, starts: bool
) -> tuple[UniquenessClaim | None, ShouldRunDecision]:
    """Decide whether a message of the claim's own task runs."""
    if revision is not None and revision < claim.edition:
        return claim, ShouldRunDecision(False, is_handing_over=bool(claim.to_send))
    claim = _claim_with_current_revision(claim, revision or 0)
    if claim.task_id in claim.held and not claim.has_begun:
        # The newer message goes through the queue, so that its retries and dead letter have its arguments.
        # Once it is due it accepts no further ones on that way, or a stream of calls would put it off for ever.
        due = min(claim.newest_at + rule.quiet_s, claim.since + rule.at_most_s)
        promoted = _make_stored_duplicate_current(claim, claim.task_id, max(due, now))
        is_due = now >= due
        return replace(promoted, has_begun=is_due), ShouldRunDecision(False, promoted.to_send, is_due=is_due)
    runs = ShouldRunDecision(True, is_holder=True)
    if not starts:
        return claim, runs
    if not rule.ends_at_start:
        started = replace(claim, has_begun=rule.newest_wins, expires_at=0.0, has_countdown=False)
        return replace(started, can_expire=claim.can_expire or bool(claim.expires_at)), runs
    if claim.next_id not in claim.held:
        return None, runs
    promoted = _make_stored_duplicate_current(claim, claim.next_id, now)
    return promoted, runs._replace(to_send=promoted.to_send)


def expire(
    claim: UniquenessClaim | None, task_id: str, now: float
) -> tuple[UniquenessClaim | None, float | None]:
    """Return the later expiry time that merged calls have given an expired message, or else let no more calls join."""
    if claim is None or claim.task_id != task_id or claim.ends_at:
        return claim, None
    if claim.extended_to > now:
        return claim, claim.extended_to
    # A sender that is about to extend the task must read the claim again, and find it expired on any clock.
    return replace(claim, expires_at=_LONG_AGO, extended_to=0.0), None


def end(
    claim: UniquenessClaim, rule: DuplicateCallRule, ending: Ending, now: float
) -> tuple[UniquenessClaim | None, bytes]:
    """End the claim's own task, and return the held message that must be published now, if there is one."""
    held = [held_id for held_id in claim.held if ending != "revoked" or held_id != claim.task_id]
    if held:
        next_id = claim.task_id if claim.task_id in held else held[0]
        promoted = _make_stored_duplicate_current(claim, next_id, now)
        return promoted, promoted.to_send
    ends_at = claim.since + rule.lasts_s
    if ending == "succeeded" and ends_at > now:
        return replace(claim, ends_at=ends_at), b""
    return None, b""


def _is_vacant(claim: UniquenessClaim, rule: DuplicateCallRule) -> bool:
    """Return whether a new call takes a claim over, because it can neither join its task nor has to wait for it."""
    if claim.ends_at:
        return rule.newest_wins
    return rule.ends_at_start and claim.has_begun and claim.is_sent and not claim.held


def _is_replaceable(claim: UniquenessClaim, rule: DuplicateCallRule) -> bool:
    """Return whether a new call's arguments may run under the id of a claim's task, instead of that task's own."""
    return rule.on_conflict == "replace" and not (claim.has_begun or claim.is_exclusive or claim.ran_before)


def _resolve_duplicate_call(
    claim: UniquenessClaim,
    rule: DuplicateCallRule,
    call: NewUniqueCall,
    now: float,
    *,
    is_cancelled: bool = False,
) -> tuple[UniquenessClaim, DuplicateCallDecision]:
    # A task that sends its own next run must not join itself.
    is_from_holder = call.parent_id == claim.task_id and not claim.ends_at
    # The first call after a cancellation waits for the clean-up, and later calls are duplicates of that one.
    existing_id = claim.next_id if is_cancelled else claim.task_id
    is_duplicate = not is_cancelled or existing_id in claim.held
    if rule.on_conflict in ("join", "drop") and is_duplicate and not is_from_holder:
        return _join_or_drop(claim, rule, call, existing_id)
    if call.task_id == claim.task_id:
        # A redelivered task has sent its link again. That is a copy of the claim's own call, and not a newer one.
        return claim, DuplicateCallDecision("send", call.task_id)
    if is_from_holder and rule.lasts_s:
        # Its worker waits out the duration, during which other calls still get the result of this run.
        return claim, DuplicateCallDecision("leave", call.task_id)
    if rule.on_conflict == "cancel":
        # The next run of a task that has been cancelled must not cancel the newer call.
        return claim, DuplicateCallDecision(
            "drop" if is_from_holder and is_cancelled else "hold", call.task_id
        )
    return _hold_newer_call(claim, rule, call, now)


def _hold_newer_call(
    claim: UniquenessClaim, rule: DuplicateCallRule, call: NewUniqueCall, now: float
) -> tuple[UniquenessClaim, DuplicateCallDecision]:
    """Let a call replace the newest message of a claim, unless the callers of that would lose by it."""
    replaced = _terms_of(claim, claim.task_id if _is_replaceable(claim, rule) else claim.next_id)
    if replaced is not None and not call.terms.covers(replaced):
        return claim, DuplicateCallDecision("leave", call.task_id)
    if _is_replaceable(claim, rule):
        if claim.has_countdown and not rule.quiet_s and max(call.due, now) < claim.due:
            return _issue_new_revision(claim)
        revision = claim.next_revision(claim.task_id)
        return claim, DuplicateCallDecision("hold", claim.task_id, revision, claim.since + rule.at_most_s)
    # All calls from now on share the next run.
    claim = claim if claim.next_id else replace(claim, next_id=call.task_id)
    return claim, DuplicateCallDecision("hold", claim.next_id, claim.next_revision(claim.next_id))


def _join_or_drop(
    claim: UniquenessClaim, rule: DuplicateCallRule, call: NewUniqueCall, existing_id: str
) -> tuple[UniquenessClaim, DuplicateCallDecision]:
    """Merge a call into an existing task. If that may not do all that the call asks for, the worker decides later."""
    is_dropped = rule.on_conflict == "drop"
    wanted = call.terms._replace(ignores_result=is_dropped or call.terms.ignores_result)
    merged = _with_later_expiry(claim, call.terms) if existing_id == claim.task_id else claim
    offered = _terms_of(merged, existing_id)
    if offered is not None and not offered.covers(wanted):
        return claim, DuplicateCallDecision("leave", call.task_id)
    if is_dropped:
        return merged, DuplicateCallDecision("drop", call.task_id)
    return merged, DuplicateCallDecision("join", existing_id)


def _with_later_expiry(claim: UniquenessClaim, terms: Terms) -> UniquenessClaim:
    """Return a claim whose task does not expire before a call with these terms would."""
    if claim.ends_at or not (claim.expires_at or claim.can_expire):
        return claim
    expires_at = terms.expires_at or math.inf
    if expires_at <= max(claim.expires_at, claim.extended_to):
        return claim
    return replace(claim, extended_to=expires_at)


def _terms_of(claim: UniquenessClaim, task_id: str) -> Terms | None:
    """Return the terms of a task's newest message, if the claim knows them."""
    if task_id in claim.held:
        return claim.held_terms
    return claim.terms if task_id == claim.task_id else None


def _issue_new_revision(claim: UniquenessClaim) -> tuple[UniquenessClaim, DuplicateCallDecision]:
    """Arrange for a call to be published as a new revision of the claim's task."""
    revision = claim.next_revision(claim.task_id)
    return replace(claim, issued=revision), DuplicateCallDecision("hold", claim.task_id, revision)


def _claim_with_current_revision(claim: UniquenessClaim, revision: int) -> UniquenessClaim:
    """Return a claim whose task's current message has this revision. An older held message is discarded."""
    held = {
        held_id: call
        for held_id, call in claim.held.items()
        if held_id != claim.task_id or call.edition >= revision
    }
    return replace(claim, edition=revision, is_sent=True, to_send=b"", held=held)


def _make_stored_duplicate_current(claim: UniquenessClaim, task_id: str, due: float) -> UniquenessClaim:
    """Return a new claim in which the stored duplicate of `task_id` is the message to publish."""
    is_same_task = task_id == claim.task_id
    terms = claim.held_terms or Terms()
    return UniquenessClaim(
        task_id,
        expires_at=terms.expires_at,
        ignores_result=terms.ignores_result,
        edition=claim.held[task_id].edition,
        since=claim.since if is_same_task else claim.newest_at,
        newest_at=claim.newest_at,
        due=due,
        latest_due=claim.latest_due if is_same_task else 0.0,
        queue=claim.queue,
        to_send=claim.held[task_id].message,
        next_id="" if claim.next_id == task_id else claim.next_id,
        held={held_id: call for held_id, call in claim.held.items() if held_id != task_id},
        ran_before=is_same_task and (claim.ran_before or claim.has_begun),
    )
