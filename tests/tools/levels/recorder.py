"""Records the lines and branches of the library that a process reaches.

A measured copy of the project has this file as ``sitecustomize.py``, so every Python process of a
test runs it. All these processes set flags in one mapped file, which the environment names. So a
process counts even if it is killed, which many are. coverage.py would lose its data, and can switch
contexts only with a tracer that distorts the times.

Each place reports itself once, until ``sys.monitoring.restart_events()`` is called.
"""

import mmap
import os
import sys
import zlib
from types import CodeType

VARIABLE = "FENCEDLOCK_REACHED"
"""Has the path of the file with the flags."""

FLAGS = 2**23
"""The size of that file. About one place in 150 shares its flag with another one."""

WORKER_FLAG = 0
"""Is set if another package's worker or web server has run."""

_WORKERS = ("/celery/worker/", "/gunicorn/", "/uvicorn/", "/apscheduler/")
_TOOL_ID = 3  # Python reserves 0, 1, 2 and 5, and the tests of interrupts use 4.


def flag_of(path: str, line: int, branch: str = "") -> int:
    """Return the number of a place's flag. The path is relative to the library's folder."""
    return zlib.crc32(f"{path}:{line}{branch}".encode()) % FLAGS


def record(library: str) -> mmap.mmap:
    """Begin to record the places in this folder, and return the flags."""
    with open(os.environ[VARIABLE], "r+b") as file:  # noqa: PTH123  # Tests watch the imports.
        flags = mmap.mmap(file.fileno(), FLAGS, trackfd=False)
    monitoring = sys.monitoring
    events = monitoring.events
    prefix = library + os.sep

    def on_call(code: CodeType, _offset: int) -> object:
        if code.co_filename.startswith(prefix):
            wanted = events.LINE | events.BRANCH_LEFT | events.BRANCH_RIGHT
            monitoring.set_local_events(_TOOL_ID, code, wanted)
        elif any(worker in code.co_filename for worker in _WORKERS):
            flags[WORKER_FLAG] = 1
        return monitoring.DISABLE

    def on_line(code: CodeType, line: int) -> object:
        flags[flag_of(code.co_filename.removeprefix(prefix), line)] = 1
        return monitoring.DISABLE

    def on_branch(code: CodeType, source: int, target: int) -> object:
        path = code.co_filename.removeprefix(prefix)
        flags[flag_of(path, code.co_firstlineno, f" {source}>{target}")] = 1
        return monitoring.DISABLE

    if "uwsgi" in sys.executable:
        flags[WORKER_FLAG] = 1
    monitoring.use_tool_id(_TOOL_ID, "levels")
    monitoring.register_callback(_TOOL_ID, events.PY_START, on_call)
    monitoring.register_callback(_TOOL_ID, events.LINE, on_line)
    monitoring.register_callback(_TOOL_ID, events.BRANCH_LEFT, on_branch)
    monitoring.register_callback(_TOOL_ID, events.BRANCH_RIGHT, on_branch)
    monitoring.set_events(_TOOL_ID, events.PY_START)
    return flags


if __name__ == "sitecustomize" and VARIABLE in os.environ:
    record(os.path.join(os.path.dirname(__file__), "fencedlock"))  # noqa: PTH118, PTH120
