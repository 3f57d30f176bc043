"""The order in which a consumer takes messages from several queues."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import count

from celeriac.errors import BrokerError
from celeriac.events import emit

#: The values of each transport option. The first one is the default.
_CHOICES = {
    "queue_order_strategy": ("priority", "round_robin", "sorted"),
    "priority_order": ("highest_first", "lowest_first"),
}


class QueueOrder:
    """Implements the transport options `queue_order_strategy` and `priority_order`.

    Attributes:
        lowest_first: Whether priority 0 is served first, across all queues, as on kombu's Redis transport.

    Raises:
        BrokerError: If an option has an unsupported value.
    """

    def __init__(self, options: Mapping[str, object]) -> None:
        self._turns = count(1)
        self._last_turn: dict[str, int] = {}
        self._strategy = _read_validated_order_option(options, "queue_order_strategy")
        self.lowest_first = _read_validated_order_option(options, "priority_order") == "lowest_first"

    def queues_in_fetch_order(self, queues: Sequence[str]) -> Sequence[str]:
        """Return the queues in the order in which the next fetch visits them."""
        if self._strategy == "priority":
            return queues
        if self._strategy == "sorted":
            return sorted(queues)
        return sorted(queues, key=lambda queue: self._last_turn.get(queue, 0))

    def record_round_robin_turn(self, queue: str) -> None:
        """Record that a message was delivered from a queue, which moves the queue to the end of the round-robin order.

        Messages that were only fetched do not count, because they may be requeued.
        """
        self._last_turn[queue] = next(self._turns)

    def forget(self, queue: str) -> None:
        """Remove a queue that will not be consumed again from the rotation."""
        self._last_turn.pop(queue, None)

    def fetch_limit_per_queue(self, capacity: int, queues: Sequence[str]) -> int:
        """Return how many of the `capacity` messages of one fetch may come from a single queue."""
        if self._strategy != "round_robin" or capacity <= 0 or not queues:
            return capacity
        return max(capacity // len(queues), 1)

    def sort_into_delivery_order[Item](
        self, items: list[Item], queue_of: Callable[[Item], str], priority_of: Callable[[Item], int]
    ) -> list[Item]:
        """Sort a batch that was fetched queue by queue, so that it follows the round-robin and priority options."""
        takes_turns = self._strategy == "round_robin"
        if len(items) < 2 or not (takes_turns or self.lowest_first):
            return items
        seen: Counter[tuple[int, str]] = Counter()

        def delivery_position(item: Item) -> tuple[int, int]:
            level = priority_of(item) if self.lowest_first else 0
            seen[level, queue_of(item)] += takes_turns
            return level, seen[level, queue_of(item)]

        return sorted(items, key=delivery_position)


def is_custom_queue_order_strategy(strategy: object) -> bool:
    """Return whether a `queue_order_strategy` is a class or an import path, rather than a built-in name."""
    return not isinstance(strategy, str) or "." in strategy or ":" in strategy


def _read_validated_order_option(options: Mapping[str, object], option: str) -> str:
    choices = _CHOICES[option]
    value = options.get(option) or choices[0]
    if option == "queue_order_strategy" and is_custom_queue_order_strategy(value):
        problem = (
            f"the custom queue_order_strategy {value} is ignored, because it needs kombu's own transport"
        )
        emit("app", "app.misconfigured", problem=problem)
        return choices[0]
    if value not in choices:
        raise BrokerError(
            "BROKER-643",
            f"`{option}` in broker_transport_options has the unsupported value {value!r}.",
            known=choices,
            fix="use one of the known values",
        )
    return str(value)
