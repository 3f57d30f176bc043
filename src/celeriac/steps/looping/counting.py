"""Keeps a loop's count right if its reader leaves out finished items, as `filter(done=False)` does.

A run that is killed or fails has finished items after its last checkpoint, which the next run never sees. Before a
loop handles items, it therefore stores a *horizon*: a key that it has read, and what its count will be at that key.
"""

from collections.abc import Sequence

from celeriac.steps.looping.keyed_reader import KeyedReader
from celeriac.steps.looping.position import Position
from celeriac.steps.runs.run import ResumableRun


class Horizon:
    """The horizon of a running loop."""

    def __init__(self, steps: ResumableRun, position: Position, reader: KeyedReader) -> None:
        self._steps, self._position, self._reader = steps, position, reader
        entry = position.entry
        self._key: object = entry.horizon and steps.codec.decode(entry.horizon, entry.name)
        #: The count and the key of the last item that the body was given, once this run has moved the horizon.
        self._begun: tuple[int, object] | None = None

    async def cover(self, keys: Sequence[object], following: object) -> bool:
        """Move the horizon beyond the items that the body is about to get, and return whether it must be stored.

        `following` is the next key, or None.
        """
        entry, is_before = self._position.entry, self._reader.is_before
        if self._key is not None and not is_before(self._key, keys[-1]):
            self._begun = self._begun and (entry.done + len(keys), keys[-1])
            return False
        done = entry.done
        if self._key is not None:
            done = max(done, entry.expected - sum(not is_before(self._key, key) for key in keys))
        covered = keys if following is None else [*keys, following, *await self._reader.look_ahead()]
        self._note(done + len(covered), covered[-1], done=done)
        self._begun = done + len(keys), keys[-1]
        return True

    def retract(self) -> None:
        """Leave out the items that the body was not given, because the loop stops. They may be deleted meanwhile."""
        if self._begun is not None:
            self._note(*self._begun)

    def close(self) -> None:
        """Count the items before the horizon that the reader has not returned again."""
        entry = self._position.entry
        self._position.note(done=max(entry.done, entry.expected))

    def _note(self, expected: int, key: object, **fields: object) -> None:
        horizon = self._steps.codec.encode(key, self._position.entry.name)
        self._position.note(expected=expected, horizon=horizon, **fields)
        self._key = key
