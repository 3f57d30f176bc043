"""Files through which the processes of a project report what they did, and wait for each other.

A project gets a copy of this module, so it imports nothing from the tests.
"""

import json
import time
from pathlib import Path
from urllib.parse import quote

FOLDER = Path(__file__).parent


def _file_of(subject):
    return FOLDER / f"notes-{quote(str(subject), safe='')}"


def note(subject, value):
    with _file_of(subject).open("a") as file:
        file.write(json.dumps(value, default=repr) + "\n")


def notes(subject):
    path = _file_of(subject)
    if not path.exists():
        return []
    # The last part is empty, or is still being written.
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


def open_gate(name):
    (FOLDER / f"gate-{name}").touch()


def is_open(gate):
    return (FOLDER / f"gate-{gate}").exists()


def until(gate):
    while not is_open(gate):
        time.sleep(0.02)
