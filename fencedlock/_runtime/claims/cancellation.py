"""Lets one thread interrupt the acquisition of another."""

from fencedlock._core.claims import Waker
from fencedlock.errors import AcquireCancelledError


class Cancellation:
    """A flag that lets another thread or a signal handler interrupt a waiting ``acquire()``.

    Pass the object as the ``cancel`` argument of any number of calls. After :meth:`cancel`, those
    calls raise :class:`AcquireCancelledError`. A ``Cancellation`` cannot be reset.

    A call that waits for the lock or for a free connection stops at once. However, network I/O
    cannot be interrupted. If the call is waiting for a server that does not respond, it stops only
    when the request times out.

    Example:
        >>> import threading
        >>> holder = fencedlock.Lock("imports")
        >>> holder.acquire()
        True
        >>> shutdown = fencedlock.Cancellation()
        >>> threading.Timer(0.1, shutdown.cancel).start()
        >>> try:
        ...     fencedlock.Lock("imports").acquire(cancel=shutdown)
        ... except fencedlock.AcquireCancelledError:
        ...     print("stopped waiting")
        stopped waiting
        >>> holder.release()
    """

    def __init__(self) -> None:
        # Interrupts: reentrant. There is no mutex.
        self._subscribers: dict[Waker, None] = {}
        self._cancelled = False

    @property
    def cancelled(self) -> bool:
        """True if :meth:`cancel` has been called."""
        return self._cancelled

    def cancel(self) -> None:
        """Interrupt every current and future wait that uses this object.

        You can call this method from any thread and from a signal handler.
        """
        self._cancelled = True
        for subscriber in self._subscribers.copy():
            subscriber.wake()


# These are functions so that users do not see them among the methods of the public class.


def raise_if_cancelled(cancellation: Cancellation, name: str) -> None:
    """Raise AcquireCancelledError for the lock of this name if ``cancel()`` has been called."""
    if cancellation.cancelled:
        raise AcquireCancelledError(f"the acquisition of lock {name!r} was cancelled", lock=name)


def subscribers_of(cancellation: Cancellation) -> dict[Waker, None]:
    """Return what ``cancel()`` wakes. A waiter adds itself, and then checks ``cancelled``."""
    return cancellation._subscribers  # noqa: SLF001 - the class is in this module
