"""Tells the jobs of a thread pool apart, which share their thread and its context.

A job is identified by the frame in which the pool has called it.
"""

import sys
from types import FrameType

_POOLS = frozenset({"concurrent.futures.thread", "twisted.python.threadpool"})
"""The modules that enter a new frame for each job.

If one is renamed, its jobs can reenter an ``RLock`` that an earlier job has left held.
"""


def running_job() -> FrameType | None:
    """Return the job that the caller is a part of, or None if no pool has started this thread.

    The initializer of a pool counts as a job that lasts as long as the thread.
    """
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001 - it is documented
    of_asgiref = None
    while frame is not None and (module := frame.f_globals.get("__name__")) not in _POOLS:
        of_asgiref = frame if module == "asgiref.sync" else of_asgiref
        frame = frame.f_back
    if frame and of_asgiref and of_asgiref.f_code.co_name == "thread_handler":
        return of_asgiref  # The job is a call of sync_to_async().
    if frame is not None and frame.f_code.co_name == "initialize":
        return frame.f_back
    return frame


def is_running(job: FrameType) -> bool:
    """Return True if the caller may be a part of this job."""
    if job.f_globals["__name__"] == "asgiref.sync":
        return True  # The calls of one request pass their context on, which tells requests apart.
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001 - documented in spite of its underscore
    while frame is not None and frame is not job:
        frame = frame.f_back
    return frame is job
