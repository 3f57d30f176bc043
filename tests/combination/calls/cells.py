"""A cell of the table, which has a task of its own, and one call of that task."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from celery import Signature, current_app

from calls.columns import COLUMNS, TOKENS, Column, Outcome
from calls.ways import WAYS, Way

#: The expected outcome of each cell that the project observes.
CELLS_FILE = Path("cells.json")


@dataclass(frozen=True)
class Cell:
    way: Way
    column: Column
    expected: Outcome

    @property
    def name(self) -> str:
        return f"{self.way.name}__{self.column.name}"

    @property
    def task_name(self) -> str:
        # Django names a task after its function.
        return f"calls.app.{self.name}"

    @property
    def secret(self) -> str:
        """A text that occurs only in the task's arguments and in its result."""
        return f"secret:{self.name}"


@dataclass(frozen=True)
class Call:
    cell: Cell
    label: str

    @property
    def item(self) -> dict[str, Any]:
        """The call's only argument. JSON turns its tuple into a list."""
        return {
            "label": self.label,
            "customer": self.label[0],
            "tokens": TOKENS,
            "secret": self.cell.secret,
            "tuple": (1, 2),
        }

    @property
    def signature(self) -> Signature:
        name = self.cell.task_name
        if self.cell.column.name == "former_names":
            name = f"former.{self.cell.name}"
        return current_app.signature(name, [self.item], immutable=True)

    @property
    def task(self) -> Any:
        return current_app.tasks[self.signature.task]


def read_cells() -> dict[str, Cell]:
    """Return the cells of the project in the working directory, by name."""
    ways = {way.name: way for way in WAYS}
    columns = {column.name: column for column in COLUMNS}
    cells = {}
    for name, expected in json.loads(CELLS_FILE.read_text()).items():
        way, column = name.split("__")
        cells[name] = Cell(ways[way], columns[column], Outcome(expected))
    return cells
