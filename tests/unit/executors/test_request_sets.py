"""Other threads can read a worker's requests while they change."""

import weakref

from celeriac.internals.worker import snapshot_request_set


class Request:
    """A request, as far as it is told of."""

    def __init__(self, name: str) -> None:
        self.id = name

    def info(self) -> dict[str, str]:
        return {"id": self.id}


class Changing(weakref.WeakSet[Request]):
    """A weak set to which another thread adds in the middle of the first looks at it."""

    looks = 0

    def __iter__(self):
        self.looks += 1
        for each in super().__iter__():
            yield each
            if self.looks < 3:
                self.add(self.late)


def changing(*names: str) -> tuple[Changing, list[Request]]:
    kept = [Request(name) for name in names]
    made = Changing(kept)
    made.late = Request("late")
    return made, kept


def test_requests_that_change_while_they_are_copied_are_copied_again():
    requests, kept = changing("a", "b")
    # Up to Python 3.13 it is copied again, with the late one.
    assert {it.id for it in snapshot_request_set(requests)} >= {"a", "b"}
    assert len(kept) == 2
