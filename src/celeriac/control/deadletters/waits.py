"""Makes the replay of a task that has waited in vain, with `after=` or `wait_for`, wait again."""

from celery import states
lazy from celery import Celery

from celeriac.control.deadletters.family import is_trusted, read_newest_letters
from celeriac.deadletters.call import read_canvas
from celeriac.flow import get_flow_control
from celeriac.flow.waits.dependencies import parse_dependency_header_item
from celeriac.internals.python import cached_property
from celeriac.message import TaskMessage
from celeriac.message.dependencies import split_event
from celeriac.records import DeadLetterStore, Letter, LetterFilter
from celeriac.records.letter import OPEN
from celeriac.steps.children.reports import later_steps

#: How many letters are searched for one that precedes a task in a workflow.
_MAX_SEARCHED = 1000


def predecessors_of(message: TaskMessage) -> list[str]:
    """Return the ids of the tasks that a dead letter's message was still waiting for."""
    waits = map(parse_dependency_header_item, message.unmet_after)
    return [subject for kind, subject in waits if kind == "after"]


def later_step_ids(app: Celery, letter: Letter) -> list[str]:
    """Return the ids of the chain steps and chord bodies that have failed with a letter's task."""
    canvas = read_canvas(letter, app)
    return later_steps(canvas.get("chain"), canvas.get("chord"))


class UnmetWaits:
    """Decides what the replays of dead letters can wait for. Store errors propagate."""

    def __init__(self, app: Celery, records: DeadLetterStore) -> None:
        self._app = app
        self._records = records
        self._is_dead: dict[str, bool] = {}

    def dead_predecessors(self, message: TaskMessage) -> list[str]:
        """Return the failed predecessors that the replay of another dead letter can still complete."""
        dependencies = get_flow_control(self._app).dependencies
        return [
            task_id
            for task_id in predecessors_of(message)
            if dependencies.read_state(task_id) != states.SUCCESS and self._has_open_letter(task_id)
        ]

    def lost_predecessors(self, message: TaskMessage) -> list[str]:
        """Return the predecessors that have ended without success or are unknown, and that no replay will complete."""
        dependencies = get_flow_control(self._app).dependencies
        lost = []
        for position, task_id in enumerate(predecessors_of(message)):
            state = dependencies.read_state(task_id)
            # The first one has failed the wait. A later one that has no state may be queued.
            is_unknown = state is None and position == 0
            if (is_unknown or state in states.PROPAGATE_STATES) and not self._has_open_letter(task_id):
                lost.append(task_id)
        return lost

    def missing_event(self, message: TaskMessage) -> str | None:
        """Return the name of the event that a message has waited for, if it still has not been reported."""
        for kind, subject in map(parse_dependency_header_item, message.unmet_after):
            flow = get_flow_control(self._app)
            queue = flow.context.names.permit_queue_name(kind, subject)
            if kind == "event" and not flow.dependencies.has_event_happened(queue):
                return split_event(subject)[0]
        return None

    def restore_wait(self, message: TaskMessage, *, anyway: bool) -> None:
        """Make a replay's message wait as it did at first.

        Args:
            anyway: Whether to leave out the predecessors that cannot succeed.
        """
        if not message.fails_as_unmet:
            return
        waits = message.unmet_after
        if anyway and waits:
            given_up = {f"after/{task_id}" for task_id in self.lost_predecessors(message)}
            waits = [wait for wait in waits if wait not in given_up]
        message.unmet = message.until = None
        message.unmet_after = []
        message.after = waits
        if waits and message.timeout_s is not None:
            message.until = get_flow_control(self._app).context.clock.now() + message.timeout_s

    def _has_open_letter(self, task_id: str) -> bool:
        if task_id not in self._is_dead:
            own = read_newest_letters(self._records, [task_id]).get(task_id)
            self._is_dead[task_id] = own.state in OPEN if own else self._follows_open_letter(task_id)
        return self._is_dead[task_id]

    def _follows_open_letter(self, task_id: str) -> bool:
        """Return whether a task is a later step of a dead letter, or a call in a dead batch."""
        if task_id in self._followers_of_newest:
            return True
        # This finds older letters too, unless their bodies are encrypted.
        return task_id in self._find_followers(LetterFilter(mentions=task_id, states=OPEN))

    @cached_property
    def _followers_of_newest(self) -> set[str]:
        return self._find_followers(LetterFilter(states=OPEN))

    def _find_followers(self, wanted: LetterFilter) -> set[str]:
        followers: set[str] = set()
        for letter in filter(is_trusted, self._records.find(wanted, _MAX_SEARCHED)):
            followers.update(letter.to_message().calls or (), later_step_ids(self._app, letter))
        return followers
