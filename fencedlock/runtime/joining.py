"""Finds out whether a thread or a task is waiting for the result of the calling one.

Python has no public interface for that, so this module reads the callbacks of futures and the
frames of threads. It finds nothing if their private names change. Only stalled waiters call it.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from types import FrameType

from fencedlock.runtime.owners import Owner, TaskOwner, ThreadOwner, current_owner

_JOINED_VARIABLE = {
    "Future.result": "self",
    "Future.exception": "self",
    "Thread.join": "self",
    "wait": "fs",
    "as_completed": "fs",
    "BaseEventLoop.run_until_complete": "future",
}
"""The functions in which a thread waits for other work, and the variable that has this work."""

_MODULES = ("threading", "concurrent.futures.", "asyncio.")


class CallersWork:
    """The calling thread or task, and the futures and tasks that wait for its result."""

    def __init__(self) -> None:
        caller = current_owner()
        pending = [caller.task] if isinstance(caller, TaskOwner) else _work_of_this_thread()
        self._found: dict[int, object] = {}
        while pending:
            work = pending.pop()
            if id(work) not in self._found:
                self._found[id(work)] = work
                pending += _futures_behind(work)

    def is_awaited_by(self, owner: Owner) -> bool:
        """Return True if another thread or task is known to wait for this work."""
        if owner is current_owner() or not owner.alive():
            return False
        if isinstance(owner, TaskOwner):
            return id(owner.task) in self._found
        joined = _joined_by(owner) if isinstance(owner, ThreadOwner) else ()
        return any(id(work) in self._found for work in joined)


def _work_of_this_thread() -> list[object]:
    """Return the calling thread, and the future of the job that it runs for a thread pool."""
    frames = _standard_frames(sys._getframe())
    jobs = [each.f_locals["self"] for each in frames if each.f_code.co_qualname == "_WorkItem.run"]
    return [threading.current_thread(), *[job.future for job in jobs]]


def _futures_behind(work: object) -> Iterator[object]:
    """Yield the futures and tasks that the standard library wakes when this work is done."""
    callbacks = [callback for callback, _context in getattr(work, "_callbacks", None) or ()]
    for callback in [*callbacks, *getattr(work, "_done_callbacks", ())]:
        bound_to = getattr(callback, "__self__", None)
        targets = [bound_to, getattr(bound_to, "_on_completed_fut", None)]  # a task, a TaskGroup
        function = getattr(callback, "func", callback)
        if str(getattr(function, "__module__", "")).startswith(_MODULES):  # gather, wait, to_thread
            targets += getattr(callback, "args", ())
            for cell in getattr(function, "__closure__", None) or ():
                with suppress(ValueError):  # the cell is empty
                    targets.append(cell.cell_contents)
        yield from (each for each in targets if hasattr(each, "add_done_callback"))


def _joined_by(thread: ThreadOwner) -> Iterator[object]:
    """Yield the futures and threads for which a thread is waiting."""
    for frame in _standard_frames(sys._current_frames().get(thread.ident)):
        variable = _JOINED_VARIABLE.get(frame.f_code.co_qualname)
        if variable is not None:
            joined = frame.f_locals.get(variable)
            yield from list(joined) if isinstance(joined, set) else [joined]


def _standard_frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith(_MODULES):
            yield frame
        frame = frame.f_back
