"""Lets one thread end the acquisition of another."""

from __future__ import annotations

from fencedlock._core.claims import Waker
from fencedlock._errors import (
    AcquireCancelledError,
)


class Cancellation:
    """An object by which another thread ends an acquisition.

    ``lock.acquire(cancel=cancellation)`` raises AcquireCancelledError once :meth:`cancel` was
    called. One object may serve any number of acquisitions, at the same time or one after another.
    It stays cancelled.
    """

    def __init__(self) -> None:
        # There is no mutex, because a signal handler may call cancel() at any moment.
        self._wakeups: set[Waker] = set()
        self._cancelled = False

    @property
    def cancelled(self) -> bool:
        """True once :meth:`cancel` was called."""
        return self._cancelled

    def cancel(self) -> None:
        """End every acquisition that waits with this object, and every later one.

        They raise AcquireCancelledError.
        """
        self._cancelled = True
        for wakeup in self._wakeups.copy():
            wakeup.wake()

    def raise_if_cancelled(self, name: str) -> None:
        """Raise AcquireCancelledError for the lock of this name if :meth:`cancel` was called."""
        if self._cancelled:
            raise AcquireCancelledError(f"the acquisition of {name!r} was cancelled", lock=name)

    def _attach(self, wakeup: Waker) -> None:
        self._wakeups.add(wakeup)

    def _detach(self, wakeup: Waker) -> None:
        self._wakeups.discard(wakeup)
