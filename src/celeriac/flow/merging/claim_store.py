"""Keeps uniqueness claims as documents in the coordination store.

Every change reads a claim, decides, and writes it back unless another process was faster.
"""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from random import random
from typing import NamedTuple

from msgspec.structs import replace

from celeriac.coordination import ABSENT, Change, Coordination, VersionedValue, Write
from celeriac.coordination.documents import overwrite_document
from celeriac.coordination.permits import ParkedMessage
from celeriac.coordination.protocol import DELETION
from celeriac.errors import CoordinationUnavailable
from celeriac.flow.key_names import digest_if_too_long
from celeriac.flow.merging import transitions
from celeriac.flow.merging.claims import (
    Documents,
    DuplicateCallDecision,
    DuplicateCallRule,
    Ending,
    PublishedMessageInfo,
    ShouldRunDecision,
    StoredDuplicate,
    Terms,
    UniquenessClaim,
    claim_document_key,
    claim_in,
    encode_claim,
    versions_of,
)
from celeriac.flow.merging.transitions import HolderChecks, NewUniqueCall
from celeriac.system.clock import Clock

_MAX_ATTEMPTS = 500
_POLL_S = 0.02
_MAX_SEEN = 256
#: How long an outdated message is recognized after it was due.
_HISTORY_TTL = timedelta(days=1)
#: How long the process that has released a held message may take to publish it, before another process does.
_PUBLISH_GRACE_S = 5.0


class Companion[T](NamedTuple):
    """A change to other documents, which is read and committed together with a change to a claim.

    Attributes:
        change: Receives the documents and the claim as they were read, and the result of the claim's change.
        publish: Takes the tasks that the commit has woken.
    """

    keys: Sequence[str]
    change: Callable[[Documents, UniquenessClaim | None, T], Change]
    publish: Callable[[list[ParkedMessage]], object]


class UniquenessClaimStore:
    """The claims in one coordination store. Every method raises `CoordinationError` if it is unavailable.

    All times are on the store's clock, or on `clock` if that is given.
    """

    def __init__(self, store: Callable[[], Coordination], clock: Clock | None = None) -> None:
        self._store = store
        self._clock = clock
        #: The documents of each claim, as this process last saw them.
        self._seen: dict[str, Documents] = {}

    def _now(self) -> float:
        return self._store().clock.now() if self._clock is None else self._clock.wall()

    def request_claim(
        self,
        name: str,
        rule: DuplicateCallRule,
        call: NewUniqueCall,
        checks: HolderChecks,
        timeout_s: float,
    ) -> DuplicateCallDecision:
        """Claim a name for a call, or decide what else to do with the call.

        Args:
            timeout_s: How long to wait for another sender to publish. A call must not join a task that is never sent.
        """
        request = partial(transitions.request, rule=rule, call=call, checks=checks, now=self._now())
        is_probably_free = not self._seen.get(name, {}).get(claim_document_key(name))
        guess: Documents | None = {} if is_probably_free else None
        decision = self._update_claim_atomically(name, partial(request, overdue=None), guess)
        while decision.action == "wait":
            wait = decision
            give_up_at = time.monotonic() + timeout_s
            while decision == wait:
                time.sleep(_POLL_S)
                overdue = wait if time.monotonic() >= give_up_at else None
                decision = self._update_claim_atomically(name, partial(request, overdue=overdue))
        return decision

    def store_newest_duplicate_message(
        self,
        name: str,
        rule: DuplicateCallRule,
        task_id: str,
        encode: Callable[[int], bytes],
        terms: Terms | None = None,
        companion: Companion[StoredDuplicate | None] | None = None,
    ) -> StoredDuplicate | None:
        """Store the newest message of a task. Return None if it is too late for that task to run with it.

        Args:
            encode: Returns the message with a given revision.
        """
        hold = partial(
            transitions.hold, rule=rule, task_id=task_id, encode=encode, terms=terms, now=self._now()
        )
        return self._update_claim_atomically(name, hold, None, companion)

    def confirm_published(
        self, name: str, published: PublishedMessageInfo, companion: Companion[None] | None = None
    ) -> None:
        """Record that a message has been accepted. This also applies to retries."""
        self._update_claim_atomically(
            name, lambda claim: (transitions.confirm(claim, published), None), self._seen.get(name), companion
        )

    def note_error(self, name: str, task_id: str, at: float) -> None:
        """Record when a run has raised an error, if its task has the claim."""

        def compute_claim_update(claim: UniquenessClaim | None) -> tuple[UniquenessClaim | None, None]:
            if claim is None or claim.task_id != task_id or claim.to_send:
                return claim, None
            return replace(claim, due=max(claim.due, at)), None

        self._update_claim_atomically(name, compute_claim_update, self._seen.get(name))

    def remove_unsent_claim(self, name: str, task_id: str) -> None:
        """Remove the claim of a call that could not be sent, unless another call now relies on it."""

        def compute_claim_update(claim: UniquenessClaim | None) -> tuple[UniquenessClaim | None, None]:
            if claim is None or claim.task_id != task_id:
                return claim, None
            return (claim if claim.is_sent or claim.issued or claim.to_send or claim.held else None), None

        self._update_claim_atomically(name, compute_claim_update)

    def claim_for_starting_call(self, name: str, task_id: str, *, ignores_result: bool) -> bool:
        """Claim a name for a call that has reached a worker. Return False if another task has it."""
        now = self._now()
        own = UniquenessClaim(
            task_id, is_sent=True, is_exclusive=True, since=now, due=now, ignores_result=ignores_result
        )
        holder = self._update_claim_atomically(name, lambda claim: (claim or own, claim or own), {})
        return holder.task_id == task_id

    def claim_for_replayed_task(self, name: str, task_id: str, edition: int, queue: str) -> None:
        """Claim a name for a replayed task, unless another task has it."""
        now = self._now()
        # A replay is no new call. With a `newest_at`, it would supersede the calls that have been waiting for it.
        replayed = UniquenessClaim(
            task_id, edition, is_sent=True, since=now, due=now, queue=queue, ran_before=True
        )
        self._update_claim_atomically(
            name, lambda claim: (claim if claim and claim.task_id != task_id else replayed, None)
        )

    def decide_whether_message_runs(
        self,
        name: str,
        rule: DuplicateCallRule,
        task_id: str,
        revision: int | None,
        *,
        starts: bool = True,
        companion: Companion[ShouldRunDecision] | None = None,
    ) -> ShouldRunDecision:
        """Decide whether a delivered message runs.

        Args:
            revision: None for an exclusive call, which is never outdated.
            starts: False only checks for a newer message, before the task has acquired its permits.
        """
        now = self._now()

        def compute_claim_update(
            claim: UniquenessClaim | None,
        ) -> tuple[UniquenessClaim | None, ShouldRunDecision]:
            if claim is None or claim.task_id != task_id or (revision is None and not claim.is_exclusive):
                is_outdated = revision is not None and revision < self.oldest_runnable_revision(task_id)
                return claim, ShouldRunDecision(
                    not is_outdated,
                    is_handing_over=bool(claim and claim.to_send),
                    is_displaced=claim is not None and task_id in claim.displaced,
                )
            updated, decision = transitions.deliver(claim, rule, revision, now, starts=starts)
            if decision.runs and starts and rule.ends_at_start:
                self._supersede_older_claim_revisions(replace(claim, edition=revision or 0))
            return updated, decision

        decision = self._update_claim_atomically(name, compute_claim_update, None, companion)
        # A task that runs does this when it ends. Waiting now would delay a start that a rate has already counted.
        if decision.is_handing_over and not decision.runs:
            return decision._replace(to_send=self.wait_for_handoff(name))
        return decision

    def end_claim(
        self,
        name: str,
        rule: DuplicateCallRule,
        task_id: str,
        ending: Ending,
        companion: Companion[bytes | None] | None = None,
    ) -> bytes:
        """End the claim of a finished task. Return the held message that must be published now, if there is one."""
        now = self._now()

        def compute_claim_update(
            claim: UniquenessClaim | None,
        ) -> tuple[UniquenessClaim | None, bytes | None]:
            if claim is None or claim.task_id != task_id or claim.ends_at:
                return claim, None if claim and claim.to_send else b""
            self._supersede_older_claim_revisions(claim)
            return transitions.end(claim, rule, ending, now)

        # Ending a later revision writes another document, which must not be done on a guess.
        guess = self._seen.get(name)
        if guess and (seen := claim_in(guess, name)) and seen.edition:
            guess = None
        released = self._update_claim_atomically(name, compute_claim_update, guess, companion)
        return self.wait_for_handoff(name) if released is None else released

    def wait_for_handoff(self, name: str) -> bytes:
        """Wait for the process that has released a held message to publish it. Return the message if it does not.

        RabbitMQ and SQS do not recognize a second copy of a message, so publishing it at once could run it twice.
        """
        found = claim = self.load_claim(name)
        if found is None or not found.to_send:
            return b""
        give_up_at = time.monotonic() + _PUBLISH_GRACE_S - max(self._now() - found.due, 0)
        while claim is not None and claim.to_send == found.to_send:
            if time.monotonic() >= give_up_at:
                return claim.to_send
            time.sleep(_POLL_S)
            claim = self.load_claim(name)
        return b""

    def remove_waiting_duplicate(self, name: str, task_id: str) -> bytes | None:
        """Remove the task that is to run next, and return its message. Return None if it is not held."""

        def compute_claim_update(
            claim: UniquenessClaim | None,
        ) -> tuple[UniquenessClaim | None, bytes | None]:
            if claim is None or claim.task_id == task_id or task_id not in claim.held:
                return claim, None
            others = {held_id: call for held_id, call in claim.held.items() if held_id != task_id}
            next_id = "" if claim.next_id == task_id else claim.next_id
            return replace(claim, held=others, next_id=next_id), claim.held[task_id].message

        return self._update_claim_atomically(name, compute_claim_update)

    def has_newer_message(self, name: str, task_id: str, edition: int) -> bool:
        """Return whether a newer message of the same task exists."""
        claim = self.load_claim(name)
        if claim is None or claim.task_id != task_id:
            return edition < self.oldest_runnable_revision(task_id)
        return edition < claim.edition or (task_id in claim.held and not claim.has_begun)

    def extend_or_expire(self, name: str, task_id: str) -> float | None:
        """Return the later expiry time of an expired task, or None once no call can be merged into it."""
        return self._update_claim_atomically(
            name, partial(transitions.expire, task_id=task_id, now=self._now())
        )

    def load_claim(self, name: str) -> UniquenessClaim | None:
        """Return a claim, if it exists."""
        return claim_in(self.load_documents(name, ()), name)

    def load_documents(self, name: str, other_keys: Sequence[str]) -> Documents:
        """Return the document of a claim together with others, in one atomic read."""
        keys = [claim_document_key(name), *other_keys]
        documents = dict(zip(keys, self._store().load_documents(keys), strict=True))
        self._remember(name, documents)
        return documents

    def update_companion(self, name: str, companion: Companion[None]) -> Documents:
        """Change only the other documents of a claim, and return them all."""
        return self._commit(name, lambda claim: (claim, None), None, companion)[1]

    def import_claim(self, name: str, claim: UniquenessClaim) -> bool:
        """Store a claim from another store. Return False if a different task holds the name here."""

        def compute_claim_update(existing: UniquenessClaim | None) -> tuple[UniquenessClaim | None, bool]:
            return existing or claim, existing is None or existing.task_id == claim.task_id

        return self._update_claim_atomically(name, compute_claim_update)

    def delete_exported_claim(self, name: str, claim: UniquenessClaim) -> bool:
        """Remove a claim that is over or has moved to another store. Return False if it has changed in the meantime."""
        return self._update_claim_atomically(
            name, lambda existing: (None, True) if existing == claim else (existing, False)
        )

    def supersede_older_revisions(self, task_id: str, revision: int, latest_due: float) -> None:
        """Keep the older revisions of a task from running once it has no claim."""
        ttl = _HISTORY_TTL + timedelta(seconds=max(latest_due - self._now(), 0))
        overwrite_document(self._store(), _oldest_revision_key(task_id), str(revision).encode(), ttl)

    def _supersede_older_claim_revisions(self, claim: UniquenessClaim) -> None:
        if claim.edition:
            self.supersede_older_revisions(claim.task_id, claim.edition, claim.latest_due)

    def oldest_runnable_revision(self, task_id: str) -> int:
        """Return the oldest revision that may run once a task has no claim."""
        document = self._store().load_document(_oldest_revision_key(task_id))
        return 0 if document is None else int(document.value)

    def _remember(self, name: str, documents: Documents) -> None:
        if len(self._seen) >= _MAX_SEEN:
            self._seen.clear()
        self._seen[name] = {**self._seen.get(name, {}), **documents}

    def _update_claim_atomically[T](
        self,
        name: str,
        compute_claim_update: Callable[[UniquenessClaim | None], tuple[UniquenessClaim | None, T]],
        guess: Documents | None = None,
        companion: Companion[T] | None = None,
    ) -> T:
        return self._commit(name, compute_claim_update, guess, companion)[0]

    def _commit[T](
        self,
        name: str,
        compute_claim_update: Callable[[UniquenessClaim | None], tuple[UniquenessClaim | None, T]],
        guess: Documents | None,
        companion: Companion[T] | None,
    ) -> tuple[T, Documents]:
        """Apply a change to a claim. Return its result, and the documents as it has left them.

        Args:
            guess: What the store probably has, which saves reading it. The write fails if that is wrong.
        """
        key = claim_document_key(name)
        other_keys = companion.keys if companion else ()
        for attempt in range(0 if guess is None else -1, _MAX_ATTEMPTS):
            is_guess = attempt < 0
            if guess is not None and is_guess:
                documents: Documents = {each: guess.get(each) for each in (key, *other_keys)}
            else:
                documents = self.load_documents(name, other_keys)
            claim = claim_in(documents, name)
            updated, result = compute_claim_update(claim)
            change = Change(expected=versions_of(documents))
            if updated != claim:
                change |= Change(writes={key: self._write_of(updated)})
            if companion is not None:
                change |= companion.change(documents, claim, result)
            if not change.writes:
                if is_guess:
                    continue
                return result, documents
            if (version := self._apply(change, companion)) != ABSENT:
                written = {
                    each: None if write is DELETION else VersionedValue(write.value, version)
                    for each, write in change.writes.items()
                }
                self._remember(name, written | {key: written.get(key, documents[key])})
                return result, {**documents, **written}
            if attempt > 0:
                time.sleep(_POLL_S * random())  # noqa: S311 - jitter
        raise CoordinationUnavailable(
            "COORD-009", f"{key} is being changed by too many processes at once.", fix="try again in a moment"
        )

    def _write_of(self, claim: UniquenessClaim | None) -> Write:
        if claim is None:
            return DELETION
        if not claim.ends_at:
            return Write(encode_claim(claim))
        return Write(encode_claim(claim), timedelta(seconds=max(claim.ends_at - self._now(), 0.001)))

    def _apply[T](self, change: Change, companion: Companion[T] | None) -> int:
        if companion is None or not (companion.keys or change.parks):
            # A database needs fewer statements for one document.
            ((key, write),) = change.writes.items()
            return self._store().compare_and_swap(key, change.expected[key], *write)
        committed = self._store().commit(change)
        companion.publish(committed.handoffs)
        return committed.version


def _oldest_revision_key(task_id: str) -> str:
    return f"edition:{digest_if_too_long(task_id)}"
