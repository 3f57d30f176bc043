"""Brief commands skip Python's last garbage collections, unless the application has something to finalize."""

import sys

import pytest

from support.project import PLAN

pytestmark = [pytest.mark.slow, pytest.mark.sampled(one_in=3)]

APP = """
import celeriac
from shop_log import record

app = celeriac.create_app()
"""
#: Python clears the variables of a module that is still referenced at exit. Nothing refers to this one, and the
#: function puts its variables in a cycle, so only the garbage collector frees them.
LOG_MODULE = """
import atexit, os

def record():
    pass

{statements}
"""
CLOSES_ITS_FILE = """
with open("log", "w") as log:
    log.write("kept")
"""
HAS_FINALIZER = """
class Buffer:
    def __del__(self, write=os.write, descriptor=os.open("log", os.O_CREAT | os.O_WRONLY)):
        write(descriptor, b"kept")

buffer = Buffer()
"""
OPENS_AT_EXIT = """
@atexit.register
def write():
    global log
    log = open("log", "wb")
    log.write(b"kept")
"""
#: The first handler to be registered runs last.
REPORTING_COMMAND = """
import atexit, gc, sys
frozen_at_start = gc.get_freeze_count()
atexit.register(lambda: print("skipped", gc.get_freeze_count() > frozen_at_start, file=sys.stderr))
sys.argv[1:] = {arguments!r}
from celeriac.cli.main import main
main()
"""


def project_with(project, statements):
    shop = project(plan=PLAN.replace("imports", 'app = "shop_app"\nimports'))
    shop.write("shop_app.py", APP)
    shop.write("shop_log.py", LOG_MODULE.format(statements=statements))
    return shop


@pytest.mark.full
@pytest.mark.parametrize(
    "statements",
    [
        pytest.param('log = open("log", "w"); log.write("kept")', id="text"),
        pytest.param(HAS_FINALIZER, id="finalizer"),
        pytest.param(OPENS_AT_EXIT, id="at-exit", marks=pytest.mark.full),
    ],
)
def test_what_the_application_has_left_open_is_flushed(project, statements):
    shop = project_with(project, statements)
    status = shop.celeriac("status", anew=True)
    assert status.returncode == 0, status.stderr
    assert (shop.folder / "log").read_bytes() == b"kept"


@pytest.mark.parametrize(
    ("arguments", "is_skipped"),
    [(["--plan", "celeriac.toml", "status"], True), (["send", "shop.add", "1", "2"], False)],
    ids=["status", "send"],
)
def test_only_brief_commands_skip_the_collections(project, arguments, is_skipped):
    command = project_with(project, CLOSES_ITS_FILE).run(
        sys.executable, "-c", REPORTING_COMMAND.format(arguments=arguments)
    )
    assert command.returncode == 0, command.stderr
    assert f"skipped {is_skipped}" in command.stderr
