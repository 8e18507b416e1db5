"""Records whether a web request may have committed, which decides whether it may invite a retry.

The context has only a reference to the record, so the copies of the context that run in other
threads and tasks share it. Each change is one assignment or one operation on a set, so there is no
mutex.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple


class WebRequest:
    """A request that a ``LockErrorMiddleware`` or ``fenced()`` is following."""

    def __init__(self) -> None:
        self._followers: set[object] = set()
        self._unsettled: set[object] = set()
        """A mark for each ``transaction()`` that is running, or that an outer commit may save."""
        self._has_committed = False
        self.refused_with: int | None = None
        """The status with which the library has decided to invite a retry."""

    @property
    def is_open(self) -> bool:
        """False once nobody follows the request. Work that outlives it is like any other job."""
        return bool(self._followers)

    @property
    def may_have_committed(self) -> bool:
        """True if a ``transaction()`` of the request has committed, or may still commit."""
        # The order is the reverse of that in settle(), so no commit slips between the two reads.
        return bool(self._unsettled) or self._has_committed

    def add_follower(self) -> Callable[[], None]:
        """Keep the request open until the returned function is called, which is safe to repeat."""
        follower = object()
        self._followers.add(follower)
        return partial(self._followers.discard, follower)

    def refuse(self, status: int) -> None:
        """Record that the response is going to invite a retry."""
        self.refused_with = status

    def begin(self, mark: object) -> None:
        """Record that a ``transaction()`` has begun."""
        self._unsettled.add(mark)

    def settle(self, mark: object, *, may_have_committed: bool) -> None:
        """Record the final outcome of a ``transaction()``."""
        if may_have_committed:
            self._has_committed = True
        self._unsettled.discard(mark)


current_request: ContextVar[WebRequest | None] = ContextVar("fencedlock", default=None)


class Following(NamedTuple):
    """What :func:`following_request` provides."""

    request: WebRequest
    stop: Callable[[], None]
    """Stops following before the end of the block. Any task may call it."""


@contextmanager
def following_request() -> Iterator[Following]:
    """Follow the web request that the block serves.

    Inside another open request, this shares that request's record. The outer middleware must know
    the commits of a mounted application, or of a request that a view makes in its own process.
    """
    request = current_request.get()
    if request is None or not request.is_open:
        request = WebRequest()
    stop = request.add_follower()
    try:
        with current_request.set(request):
            yield Following(request, stop)
    finally:
        stop()
