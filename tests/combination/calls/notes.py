"""The log that all processes of the project append to. Its order is the order of events."""

import json
import os
import threading
import time
from pathlib import Path
from typing import Any

LOG = Path("notes.jsonl")
#: Tasks that hold their limits are waiting for this file.
GATE = Path("gate")
_ONE_POLLER = threading.Lock()
#: The emulator of SQS serves about 80 requests a second. If all tasks ended at once, sending their successors would
#: take so long that the sweeper would send some of them again.
_SQS_EXIT_INTERVAL_S = 0.1


def note(subject: str, event: str, **facts: Any) -> None:
    line = json.dumps({"subject": subject, "event": event, "at": time.time(), **facts}, default=str)
    with LOG.open("a") as log:
        log.write(line + "\n")


def read_notes() -> list[dict[str, Any]]:
    """Return the notes, without a last line that is still being written."""
    *lines, _ = LOG.read_text().split("\n")
    return [json.loads(line) for line in lines]


def is_first(name: str) -> bool:
    """Return True to the first caller that passes this name, in any process."""
    try:
        Path("seen", name).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def wait_for_gate() -> None:
    if GATE.exists():
        return
    # Hundreds of threads wait here.
    with _ONE_POLLER:
        while not GATE.exists():
            time.sleep(0.1)
        if os.environ["CALLS_BROKER"].startswith("sqs:"):
            time.sleep(_SQS_EXIT_INTERVAL_S)
