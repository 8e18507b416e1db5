"""The errors as this library raises and catches them.

Each is a subclass of the error of the same name that users know, which is in ``errors.py``.

A signal handler may raise anything in the middle of our code. That exception belongs to the
program, and has to leave the library unchanged, even if it is a ``fencedlock.LockLostError`` of a
watchdog. It does, because it is no instance of the classes that the library catches.

There is one exception: a handler that calls this library, and lets the error of that call pass. The
call that it has interrupted may take the error for its own.
"""

from fencedlock import errors as public_errors
from fencedlock._token import FencingToken

StaleTokenError = public_errors.StaleTokenError
"""This is the public class, because a program's own store raises it too."""


class FencedLockError(public_errors.FencedLockError):
    """The base class of all errors that this library raises."""

    def add_context(
        self,
        *,
        lock: str | None = None,
        token: FencingToken | None = None,
        owner: str | None = None,
    ) -> None:
        """Set the attributes that were not known where the error was created."""
        if lock is not None:
            self.lock = lock
        if token is not None:
            self.token = token
        if owner is not None:
            self.owner = owner


class NotOwnedError(FencedLockError, public_errors.NotOwnedError):
    """The calling thread does not hold the lock."""


class LockLostError(FencedLockError, public_errors.LockLostError):
    """The lease ended before the holder released the lock."""


class AcquireCancelledError(FencedLockError, public_errors.AcquireCancelledError):
    """A Cancellation, or closing the client, ended an acquisition."""


class AcquireTimeoutError(FencedLockError, public_errors.AcquireTimeoutError):
    """The lock was not free in time."""


class WouldDeadlockError(FencedLockError, public_errors.WouldDeadlockError):
    """The caller would wait for a lock that its own thread holds."""


class ConfigurationError(FencedLockError, public_errors.ConfigurationError):
    """A setting is missing or wrong."""


class KindConflictError(ConfigurationError):
    """The name is in use as another kind: a lock, a semaphore or a read-write lock."""


class BackendError(FencedLockError, public_errors.BackendError):
    """The server answered with an error."""


class BackendUnavailableError(BackendError, public_errors.BackendUnavailableError):
    """The server gave no answer in time, or can't serve requests now."""

    def record_attempt(self, *, sent: bool, asked_at: float | None = None) -> None:
        """Record whether the request may have reached the server, and when the call began."""
        self.sent = sent
        if asked_at is not None:
            self.asked_at = asked_at

    def backdate(self, failing_since: float) -> None:
        """Count the outage from this earlier time, at which the caller was already waiting."""
        if self.asked_at:
            self.asked_at = min(self.asked_at, failing_since)


class BackendMisconfiguredError(BackendError, public_errors.BackendMisconfiguredError):
    """The server's settings, or the rights of its user, do not permit what a lock needs."""
