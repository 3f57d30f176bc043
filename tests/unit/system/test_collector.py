"""Starting without garbage collection leaves the collector as the application expects it."""

import subprocess
import sys

PROGRAM = """
import contextlib, gc, weakref
from celeriac.system.collector import long_lived_objects

with contextlib.suppress(ImportError), long_lived_objects():
    assert not gc.isenabled()
    cycle = weakref.ref(type("Cycle", (), {}))
    raise ImportError
assert gc.isenabled()
gc.collect()
assert cycle() is None

gc.disable()
gc.freeze()
with long_lived_objects():
    pass
assert gc.get_freeze_count() and not gc.isenabled()
"""


def test_collector_keeps_its_settings_and_still_frees_cycles():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
