"""The project's app, with one task for each cell."""

import re
from collections.abc import Callable
from typing import Any

import django
import kombu
from celery.exceptions import TaskPredicate
from django.conf import settings
from django.tasks import task as django_task

import celeriac
from calls.cells import Call, Cell, read_cells
from calls.notes import is_first, note
from celeriac.errors import CeleriacError

settings.configure(
    DATABASES={
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": {"timeout": 60}}
    },
    TASKS={"default": {"BACKEND": "celeriac.integrations.django.tasks.CeleriacBackend"}},
)
app = celeriac.create_app("celeriac.toml")
app.set_default()
django.setup()

CELLS = read_cells()


@app.task(name="calls.noop")
def noop() -> None:
    pass


@app.task(name="calls.fail", throws=(LookupError,))
def fail() -> None:
    raise LookupError


@app.task(name="calls.carry")
def carry(cell: str, label: str) -> None:
    """Make a call from inside a task."""
    make(Call(CELLS[cell], label))


def make(call: Call) -> None:
    """Make a call in this thread, and note if Celeriac refuses it."""
    try:
        call.cell.way.send(call)
    except TaskPredicate:
        raise
    except CeleriacError as error:
        note(call.cell.name, "refused", error=f"{type(error).__name__} {error.code}")
    except ValueError, ConnectionError:
        # The task itself raises these if it runs inline.
        if call.cell.way.place not in ("task", "thread"):
            raise


def perform(cell: Cell, item: Any) -> str:
    """Run the task of a cell. A batch passes a list of items."""
    task = app.tasks[cell.task_name]
    request = task.request
    note(cell.name, "attempt")
    if cell.way.first_attempt is not None and is_first(request.id):
        cell.column.prepare(cell)
        cell.way.first_attempt(task)
    items = item if isinstance(item, list) else [item]
    delivered = app.current_worker_task
    delivery = {}
    if delivered:
        delivery = delivered.request.delivery_info
    note(
        cell.name,
        "start",
        items=len(items),
        has_tuple=isinstance(items[0]["tuple"], tuple),
        delivered_id=delivered.request.id if delivered else None,
        expires=delivered.request.expires if delivered else None,
        queue=delivery.get("routing_key"),
        priority=delivery.get("priority"),
    )
    cell.column.work(cell)
    note(cell.name, "end")
    return cell.secret


def define(cell: Cell) -> None:
    # Celery calls an errback in place if its function has several parameters.
    def plain(item: Any, remark: str = "") -> str:
        return perform(cell, item)

    def bound(self: Any, item: Any, remark: str = "") -> str:
        return perform(cell, item)

    def handler(request: Any, exc: Any, traceback: Any, item: Any) -> str:
        return perform(cell, item)

    kind = cell.way.function
    function: Callable[..., str] = {"bound": bound, "handler": handler}.get(kind, plain)
    function.__name__ = function.__qualname__ = cell.name
    if kind == "django":
        globals()[cell.name] = django_task(function)
        return
    options = cell.way.task_options | cell.column.task_options
    if kind == "typed":
        celeriac.task(name=cell.task_name, **options)(function)
        return
    app.task(name=cell.task_name, bind=kind == "bound", **options)(function)


def note_plaintext() -> None:
    """Note each message that comes from the broker with a readable secret of the encrypted tasks."""
    initialize = kombu.Message.__init__

    def initialize_and_read(message: kombu.Message, *args: Any, **kwargs: Any) -> None:
        initialize(message, *args, **kwargs)
        for name in re.findall(r"secret:(\w+__encrypt)", repr((message.body, message.headers))):
            note(name, "plaintext")

    kombu.Message.__init__ = initialize_and_read


for each in CELLS.values():
    define(each)
note_plaintext()
