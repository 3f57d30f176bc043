"""The stored form of a dead letter: the exact message, the failure, and later operator actions.

Dead letters are grouped into faults. A fault is one exception class from one line of the same task.
"""

import hashlib
from pathlib import PureWindowsPath
from typing import Any, Literal, get_args

import msgspec

from celeriac.message import TaskMessage
from celeriac.message.description import TaskDescription, describe
from celeriac.message.user_data import ErrorMessage, Public, Traceback
from celeriac.records.key_match import KeyMatch
from celeriac.records.tracebacks import find_own_frame
from celeriac.system.patterns import LazyPattern

State = Literal["waiting", "replaying", "replayed", "discarded"]
STATES: tuple[State, ...] = get_args(State)
#: The states of unresolved letters.
OPEN: tuple[State, ...] = ("waiting", "replaying")
RESOLVED: tuple[State, ...] = ("replayed", "discarded")
#: The content type of a letter whose call has been deleted.
DELETED_CALL = "application/x-celeriac-deleted"


class Letter(msgspec.Struct, frozen=True, kw_only=True):
    """A dead letter. Times are epoch seconds.

    `task`, `task_id`, `root_id`, `parent_id` and `group_id` are None if the message does not contain them.

    Attributes:
        id: Derived from the task id and the generation. See `celeriac.message.wire.letter_id`.
        state: "waiting" (for a decision), "replaying" (in progress or interrupted), "replayed" or "discarded".
        reason: One of `celeriac.message.wire.REASONS`.
        queue: The queue from which the message was consumed.
        body: The bytes that a worker would decode, decompressed if the headers specify a compression.
        generation: The number of replays that led to this message.
        replay_of: The id of the dead letter that it was replayed from.
        attempts: The number of attempts, including retries.
        deliveries: The number of deliveries that ended in a worker crash.
        digest: The hexadecimal SHA-256 of the body at the time of the failure.
        original: The original message, if the dead letter has been edited.
        replayed_to: The queue that the replay was sent to.
    """

    id: Public[str]
    reason: Public[str]
    queue: Public[str]
    died_at: float
    body: bytes
    content_type: Public[str | None] = None
    content_encoding: Public[str | None] = None
    headers: dict[str, Any] = {}
    properties: dict[str, Any] = {}
    task: Public[str | None] = None
    task_id: Public[str | None] = None
    root_id: Public[str | None] = None
    parent_id: Public[str | None] = None
    group_id: Public[str | None] = None
    generation: int = 0
    replay_of: Public[str | None] = None
    exception: Public[str | None] = None
    message: ErrorMessage[str | None] = None
    traceback: Traceback[str | None] = None
    attempts: int = 1
    deliveries: int = 0
    host: Public[str | None] = None
    worker: Public[str | None] = None
    digest: str = ""
    state: Public[State] = "waiting"
    recorded_at: float | None = None
    edited_at: float | None = None
    original: dict[str, Any] | None = None
    claim: Public[str | None] = None
    claimed_at: float | None = None
    replayed_at: float | None = None
    replayed_to: Public[str | None] = None
    discarded_at: float | None = None

    @property
    def runs(self) -> int:
        """The total number of times that the task ran."""
        # A poison task's last run is counted both as an attempt and as a crash.
        return self.attempts + self.deliveries - (self.reason == "poison")

    @property
    def described(self) -> TaskDescription:
        """The description of its message."""
        return describe(TaskMessage.without_body(self.headers, self.properties, self.queue))

    @property
    def error(self) -> str | None:
        """The exception and its message, as in "KeyError: 'sku'"."""
        return (
            ": ".join(filter(None, [(self.exception or "").removeprefix("builtins."), self.message])) or None
        )

    @property
    def short_error(self) -> str:
        """The same without the exception's module, or "" if there is neither an exception nor a message."""
        return ": ".join(filter(None, [(self.exception or "").rpartition(".")[2], self.message]))

    def to_message(self) -> TaskMessage:
        """Return the message that the dead letter holds, with its own copy of the headers."""
        return TaskMessage(
            self.body, self.content_type, self.content_encoding, dict(self.headers), self.properties
        )


class LetterFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects dead letters. All given conditions must match.

    Attributes:
        ids: Only these dead letters. An empty tuple matches nothing.
        task: A pattern for the task name, with * and ?.
        died_before: The exclusive upper bound of the failure time, in epoch seconds.
        died_after: The inclusive lower bound of the failure time.
        edited_after: Only the dead letters that were edited after this time.
        replay_of: The id of the dead letter whose replay failed again.
        mentions: Text in the message, such as the id of its group or of a later step.
        fault: A fault id from `fault_id`, with or without the traceback.
        task_ids: Only the dead letters of these tasks. An empty tuple matches nothing.
        is_in_group: Only the dead letters of the members of groups and chords.
        lacks_run: Only the dead letters of tasks that are not in the history.
        key: Only the dead letters whose message or run has this key.
        keyed_tasks: With `key`, also the dead letters of these tasks whose key the database cannot compare.
    """

    ids: tuple[str, ...] | None = None
    task: str | None = None
    task_id: str | None = None
    queue: str | None = None
    reason: str | None = None
    states: tuple[State, ...] | None = None
    died_before: float | None = None
    died_after: float | None = None
    edited_after: float | None = None
    replay_of: str | None = None
    mentions: str | None = None
    fault: str | None = None
    task_ids: tuple[str, ...] | None = None
    is_in_group: bool = False
    lacks_run: bool = False
    key: KeyMatch | None = None
    keyed_tasks: tuple[str, ...] = ()


class LetterCount(msgspec.Struct, frozen=True, kw_only=True):
    """The number of dead letters that share a state, reason, task and queue, and the time of the latest failure."""

    state: State
    reason: str
    task: str | None
    queue: str
    letters: int
    last_died_at: float


def escape_for_storage(text: str) -> str:
    """Escape the characters that databases reject: lone surrogates in SQLite, and NUL in PostgreSQL."""
    if text.isascii() and "\0" not in text:
        return text
    return text.encode("utf-8", "backslashreplace").decode().replace("\0", "\\x00")


#: Only the start of an exception message is used, because the rest is mostly data.
_CHARS_MAX = 200
#: Quoted names of keys, columns and classes distinguish faults, so they are kept. Other strings, numbers and ids
#: vary from call to call, so they are removed.
_QUOTED = LazyPattern(r"'(?!\w{1,40}')[^'\n]*'|\"(?!\w{1,40}\")[^\"\n]*\"")
_ADDRESS = LazyPattern(r"[\w.+-]+@[\w-]+\.[\w.-]+")
_NUMBERED = LazyPattern(r"\b(?=\w*\d)[\w-]+\b")


class FailureSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of a group of failures that have the same cause. Times are epoch seconds.

    Attributes:
        id: The fault id that the dead letters share.
        letter: The id of the most recent dead letter. `exception` and `message` come from it.
        steps: The number of dead letters in each recent time interval, oldest first.
        has_other_messages: Whether a sample of the dead letters has more than one message.
    """

    id: Public[str]
    letters: int
    first_died_at: float
    last_died_at: float
    reason: Public[str]
    task: Public[str | None]
    exception: Public[str | None]
    message: ErrorMessage[str | None]
    queue: Public[str]
    letter: Public[str]
    steps: tuple[int, ...] = ()
    has_other_messages: bool = False


def fault_id(
    reason: str, task: str | None, exception: str | None, message: str | None, traceback: str | None = None
) -> str:
    """Return a dead letter's fault id: 16 hexadecimal digits that are the same for failures with the same cause.

    The cause is the application's innermost frame. If the traceback has none, it is the message without its data.
    """
    frame = find_own_frame(traceback, task)
    # A time limit interrupts whichever line is running.
    if frame is None or (exception or "").endswith("TimeLimitExceeded"):
        first_line = (message or "").partition("\n")[0][:_CHARS_MAX]
        cause = [_NUMBERED.sub("#", _QUOTED.sub("''", _ADDRESS.sub("@", first_line)))]
    else:
        # A deploy can change the directory and the line number. This kind of path accepts both separators.
        cause = [PureWindowsPath(frame.file).name, frame.function, frame.code or str(frame.line)]
    octets = "\0".join((reason, task or "", exception or "", *cause)).encode("utf-8", "surrogatepass")
    return hashlib.sha256(octets).hexdigest()[:16]
