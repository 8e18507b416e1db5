"""Tells the finalizers that the garbage collector runs from the code that they interrupt.

Both have the same task and the same context. The hook consists of built-in callables only. In a
Python function, a pending signal's handler would run, and the collector would drop its exception.
"""

import gc
import math
import threading
from collections.abc import Iterator
from functools import partial
from itertools import repeat

from fencedlock._platform.clock import now_seconds


class _Collection(threading.local):
    began_at: float = -math.inf


collection = _Collection()
"""``collection.began_at`` is minus infinity unless the calling thread is collecting garbage."""


def _recording(times: Iterator[float]) -> property:
    """Return a property that stores the next of these times whenever it is read."""
    return property(partial(next, map(partial(setattr, collection, "began_at"), times)))


class _Phases:
    start = _recording(iter(now_seconds, None))
    stop = _recording(repeat(-math.inf))


def follow_collections() -> None:
    """Keep :data:`collection` up to date from now on."""
    gc.callbacks.append(partial(getattr, _Phases()))  # It gets the name of the phase, and a dict.
