"""The live memory of a process. Resident memory also includes what has been freed but not returned."""

import ctypes
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from support.waiting import eventually

_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
_COUNT_BLOCKS = """
import gc, sys
gc.collect()
with open({answer!r}, "w") as answer:
    answer.write(str(sys.getallocatedblocks()))
"""


class _MallocInfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in _FIELDS.split()]


def allocated_mib() -> float:
    """Return the memory that malloc has handed out, from its heaps and as mappings. This needs glibc 2.33."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _MallocInfo
    info = mallinfo()
    return float(info.uordblks + info.hblkhd) / 2**20


def count_live_blocks(pid: int) -> int:
    """Make another Python process collect its garbage, and return how many blocks it then has."""
    with TemporaryDirectory() as folder:
        script, answer = Path(folder, "count.py"), Path(folder, "answer")
        answer.touch()
        script.write_text(_COUNT_BLOCKS.format(answer=str(answer)))
        sys.remote_exec(pid, script)
        return int(eventually(answer.read_text))
