"""Runs moto's server, but lets it handle only one SQS request at a time. It takes the arguments of `moto.server`.

moto's queues are not thread-safe. A deletion replaces the list of a queue's messages, so it can lose a message that is
being sent, and bring back one that another request has deleted.
"""

import threading
from typing import Any

from moto.server import main
from moto.sqs.models import Queue
from moto.sqs.responses import SQSResponse

_TURN = threading.Condition()
_call_action = SQSResponse.call_action


def call_action(response: SQSResponse) -> Any:
    with _TURN:
        try:
            return _call_action(response)
        finally:
            _TURN.notify_all()


def wait_for_messages(queue: Queue, timeout: int) -> None:
    """Let other requests proceed during a long poll."""
    _TURN.wait_for(lambda: queue.messages, timeout)


if __name__ == "__main__":
    SQSResponse.call_action = call_action
    Queue.wait_for_messages = wait_for_messages
    main()
