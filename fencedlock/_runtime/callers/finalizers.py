"""Distinguishes the garbage collector's finalizers from the code that they interrupt.

Both have the same task and the same context, so a hook marks that context during a collection. The
task in which asyncio closes an abandoned generator inherits the mark.

The hook consists of built-in callables only. In a Python function, a pending signal's handler would
run, and the collector would drop its exception.
"""

import gc
import math
from contextvars import ContextVar, Token
from functools import partial

from fencedlock._platform.clock import now_seconds

collected_at: ContextVar[float] = ContextVar("fencedlock", default=-math.inf)
"""When the collection began that has started the calling code, or minus infinity."""

_tokens: list[Token[float]] = []
"""Only one thread collects at a time, so there is no mutex."""


class _Phases:
    """Reading an attribute takes one step of an endless iterator.

    ``start`` then does ``_tokens.append(collected_at.set(now_seconds()))``, and ``stop`` does
    ``collected_at.reset(_tokens.pop())``.
    """

    start = property(
        partial(next, map(_tokens.append, map(collected_at.set, iter(now_seconds, None))))
    )
    stop = property(partial(next, map(collected_at.reset, iter(_tokens.pop, None))))


def follow_collections() -> None:
    """Set :data:`collected_at` during each collection from now on."""
    gc.callbacks.append(partial(getattr, _Phases()))  # It gets the name of the phase, and a dict.
