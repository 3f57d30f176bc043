"""The live memory of a process. Resident memory also includes what has been freed but not returned."""

import _sqlite3
import ctypes
import gc
import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

lazy from support.waiting import eventually

_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
_MEASURE = """
import json, pathlib, runpy
live = runpy.run_path({module!r})["measure_live_memory"]()
pathlib.Path({answer!r}).write_text(json.dumps(live))
"""


class _MallocInfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in _FIELDS.split()]


def allocated_mib() -> float:
    """Return the memory that malloc has handed out, from its heaps and as mappings. This needs glibc 2.33."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _MallocInfo
    info = mallinfo()
    return float(info.uordblks + info.hblkhd) / 2**20


def sqlite_mib() -> float:
    """Return the memory that SQLite is using. Most of it is in page caches, of up to 2 MiB for each connection."""
    memory_used = ctypes.CDLL(_sqlite3.__file__).sqlite3_memory_used
    memory_used.restype = ctypes.c_int64
    return float(memory_used()) / 2**20


def measure_live_memory() -> dict[str, float]:
    """Collect this process's garbage, and return what remains. Small objects bypass malloc, and count as blocks."""
    gc.collect()
    return {"live MiB": allocated_mib() - sqlite_mib(), "live blocks": sys.getallocatedblocks()}


def measure_live_memory_of(pid: int) -> dict[str, float]:
    """Run `measure_live_memory` in another Python process."""
    with TemporaryDirectory() as folder:
        script, answer = Path(folder, "measure.py"), Path(folder, "answer")
        answer.touch()
        script.write_text(_MEASURE.format(module=__file__, answer=str(answer)))
        sys.remote_exec(pid, script)
        return json.loads(eventually(answer.read_text))
