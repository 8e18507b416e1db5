"""The locks that block their thread: RLock, FairLock and Lock.

These classes check arguments and document the behaviour. The work is done by their handles
(``handle.py``), and the ``with`` statement is in ``statement.py``.
"""

from __future__ import annotations

import threading

from fencedlock._api.arguments import FOR_EVER, seconds_to_wait
from fencedlock._api.base_lock import BaseLock
from fencedlock._api.handle import CallerOwned, ObjectOwned
from fencedlock._api.spec import LockKind
from fencedlock._api.statement import (
    Attaching,
    ExitWatch,
    Within,
    WithStatement,
    leave,
    leave_condition,
)
from fencedlock._core.info import LockInfo
from fencedlock._runtime.blocking import attach
from fencedlock._runtime.cancellation import Cancellation
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.detaching import detach
from fencedlock._runtime.holding import renew
from fencedlock._token import FencingToken


class BlockingLock(WithStatement, BaseLock):
    """The base class of the locks that block their thread."""

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Acquire the lock."""
        raise NotImplementedError

    def release(self, *, keep: float = 0.0) -> None:
        """Release the lock."""
        raise NotImplementedError

    def __enter__(self) -> FencingToken:
        self.acquire()
        try:
            return self._handle.enter_thread()
        except BaseException:  # an interrupt, after which Python does not call __exit__
            self.release()
            raise

    _leave = leave

    def _client_state(self) -> ClientState:
        return self._handle.settings.state

    def within(self, timeout: float) -> Within:
        """Return a context manager that waits a limited time for the lock.

        ``with lock.within(5) as token:`` raises AcquireTimeoutError if the lock is not free in
        time. Otherwise it behaves like ``with lock as token:``.

        Args:
            timeout: The longest wait in seconds. 0 makes one attempt.

        Raises:
            ValueError: The timeout is negative or NaN.
            OverflowError: The timeout is too large.
        """
        seconds_to_wait(True, timeout)
        return Within(self, timeout)

    def locked(self) -> bool:
        """Return True if anybody holds the lock. Asks the server, unless this process holds it.

        Raises:
            BackendError: The server refuses or does not respond.
        """
        return self._handle.hold_in_process() is not None or self.info().locked

    def info(self) -> LockInfo:
        """Ask the server for the holder and the queue of the lock.

        Raises:
            BackendError: The server refuses or does not respond.
        """
        return self._handle.client.inspect(self.name)

    @property
    def lost(self) -> threading.Event:
        """The event that is set when the lease is lost.

        Each outermost hold has a new event. A thread that holds the lock gets the event of its own
        hold. Any other thread gets the event of the latest hold of this lock object, so that a
        thread that supervises the holder can wait for it.
        """
        hold = self._handle.hold_around() or self._handle.settings.latest
        return threading.Event() if hold is None else hold.lost_event()

    def renew(self, ttl: float | None = None) -> None:
        """Renew the lease now.

        Leases are renewed in the background anyway. Call this method if you need a longer lease,
        because the code that follows stops the whole process for a long time.

        Args:
            ttl: How many seconds the lease lasts from now on. By default it keeps its length.

        Raises:
            NotOwnedError: The caller does not hold the lock.
            LockLostError: The lease was lost.
            ConfigurationError: The ttl is not valid.
            BackendError: The server refuses or does not respond.
        """
        lease = self._handle.to_renew(ttl)
        renew(self._handle.settings.state, lease.hold, lease.seconds)

    def detach(self, *, ttl: float | None = None) -> str:
        """Give a held lock away without releasing it, so that another process can take it over.

        Nobody renews the lease while the hold is detached. If nobody attaches the hold in time, the
        lock becomes free, and the next holder finds that it was :attr:`abandoned`. A ``with``
        statement whose body has detached the lock releases nothing, even if the body has attached
        the hold again.

        Args:
            ttl: How many seconds the detached hold lasts. By default, as long as its lease. etcd
                rounds the time up to whole seconds, and to the minimum lease of its server.

        Returns:
            A secret. Whoever passes it to :meth:`attach`, :meth:`attaching` or
            :meth:`fencedlock.Client.attach`, in any process, holds the lock with the same token.
            The secret works once, and the server does not know it. Anybody who has it can take the
            lock, so keep it out of logs.

        Raises:
            NotOwnedError: The caller does not hold the lock.
            LockLostError: The lease had already ended.
            ConfigurationError: The ttl is not valid, the lock is held more than once, or the
                servers are a quorum. Nothing has changed.
            BackendError: The server refuses or does not respond. The lock is no longer held, and a
                background thread releases it as soon as it can.
        """
        lease = self._handle.to_detach(ttl)
        return detach(self._handle.settings.state, lease.hold, lease.seconds)

    def attach(self, secret: str) -> None:
        """Take over a detached hold. Its fencing token stays the same.

        The hold gets the lease of this lock object. Release it like any other hold, or use
        :meth:`attaching` in a ``with`` statement.

        Args:
            secret: The result of :meth:`detach`.

        Raises:
            NotOwnedError: The secret belongs to another lock or was used before, the lease has
                ended, or the caller already holds the lock.
            BackendUnavailableError: The server does not respond within the ``outage_timeout`` of
                the client. The hold can be attached later, until its lease ends.
            BackendError: The server refuses.
            ConfigurationError: The client was closed before, or the servers are a quorum.
            AcquireCancelledError: The client is closed during the call.
            TypeError: The secret is not a str.
        """
        handle = self._handle
        handle.raise_if_not_attachable()
        attach(handle.settings, handle.acquiring_owner(), secret)

    def attaching(self, secret: str, *, or_acquire_within: float | None = None) -> Attaching:
        """Return a context manager that takes over a detached hold, and releases it.

        ``with lock.attaching(secret) as token:`` raises what :meth:`attach` raises. Otherwise it
        behaves like ``with lock as token:``.

        Args:
            secret: The result of :meth:`detach`.
            or_acquire_within: If the secret was used before or its lease has ended, as when a queue
                delivers a job again, wait up to this many seconds for the lock instead, as
                :meth:`within` does. The token is a new one then, and others may have held the lock
                meanwhile. By default, the statement raises NotOwnedError.

        Raises:
            ValueError: ``or_acquire_within`` is not a valid timeout.
        """
        fallback = None if or_acquire_within is None else self.within(or_acquire_within)
        return Attaching(self, secret, fallback)

    # --- private methods of threading.RLock that the standard library calls

    def _release_save(self) -> int:
        try:
            return self._handle.release_all_levels()
        except BaseException:
            leave_condition()
            raise

    def _acquire_restore(self, depth: int) -> None:
        try:
            self._handle.restore_levels(depth)
        except BaseException:
            leave_condition()
            raise

    def _at_fork_reinit(self) -> None:
        """Do nothing. In a forked child, the client has already forgotten the parent's holds."""


class RLock(BlockingLock):
    """A reentrant lock that threads, processes and hosts share by its name.

    It behaves like ``threading.RLock``. All lock objects with the same name and client are one
    lock, so a thread that holds one of them can re-enter through any other.

    The order in which waiters get the lock is not defined. On Redis, the threads of one client hand
    the lock to each other for up to 5 ms without a request to the server. Use :class:`FairLock` if
    the order matters, or if the server has to confirm each turn.

    Callbacks run on a separate thread. For a callback that is not given, the lock uses the callback
    of its client. Each call of ``on_at_risk`` is followed by a call of ``on_lost`` or of
    ``on_safe``, even if the lock is released in the meantime.

    Args:
        name: What the lock protects, for example ``"orders/42"``.
        client: The client of the lock server. By default, the lock uses the client of
            :func:`fencedlock.configure` or of the environment variable ``FENCEDLOCK_URL``, which
            it looks up at its first use.
        ttl: The length of the lease in seconds, which is how long others wait after this process
            has died. A background thread renews the lease while the process lives. The default is
            the ``ttl`` of the client.
        max_hold: The longest time, in seconds, for which the background thread renews a hold. A
            thread that hangs then loses the lock, and ``on_lost`` says why. If ``max_hold`` equals
            the ttl, the lease is never renewed in the background. A nested acquire and
            :meth:`renew` still extend the lease, because the holder makes those calls. By default,
            a hold is renewed for as long as its owner lives.
        on_lost: Called as ``on_lost(lock, reason)`` if the lease is lost.
        on_at_risk: Called as ``on_at_risk(lock, remaining)`` when a renewal fails. Unless a later
            renewal succeeds, the lease ends after ``remaining`` seconds, so begin no new work until
            ``on_safe`` is called.
        on_safe: Called as ``on_safe(lock)`` when the lease is no longer at risk.

    Raises:
        ConfigurationError: An argument is not valid. The constructor does no I/O.
    """

    _kind = LockKind(fair=False)
    _handle_class = CallerOwned
    _handle: CallerOwned

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Acquire the lock, or go one level deeper if this thread already holds it.

        Args:
            blocking: If False, make one attempt and do not wait.
            timeout: The longest wait in seconds. 0 makes one attempt, and -1 waits for ever.
            cancel: Lets another thread end the wait. The wait ends at once, unless a request is
                waiting for a server that does not respond. Then it ends with that request.

        Returns:
            True if the lock is now held, and False if it was not free in time.

        Raises:
            AcquireCancelledError: The wait was cancelled, or the client was closed meanwhile.
            BackendUnavailableError: The server does not respond within the timeout. Without a
                timeout, the ``outage_timeout`` of the client applies.
            BackendError: The server refuses.
            LockLostError: This thread still holds a lease that was lost.
            WouldDeadlockError: This thread holds the lock for another request or coroutine.
            ConfigurationError: The client was closed before the call.
            ValueError, OverflowError, TypeError: An argument is not valid, as in ``threading``.
        """
        # The common case skips a call, because every acquisition passes through here.
        seconds = FOR_EVER if blocking and timeout == -1 else seconds_to_wait(blocking, timeout)
        return self._handle.acquire(seconds, cancel)

    def release(self, *, keep: float = 0.0) -> None:
        """Release one level. The last release frees the lock and hands it to the next waiter.

        If the server is down, no error is raised, and a background thread retries until the lease
        has ended. If a signal handler raises an exception before the release begins, the lock is
        still held.

        Args:
            keep: Keep the lock closed for this many seconds, as if it were still held. Of two cron
                jobs whose clocks differ by less than that, only one runs. No process has to stay
                alive for it. etcd rounds the time up to whole seconds, and to the minimum lease of
                its server. If the server does not respond before the lease ends, the lock becomes
                free with the lease.

        Raises:
            NotOwnedError: This thread does not hold the lock.
            LockLostError: The lease had already ended.
            ConfigurationError: ``keep`` is not a number of seconds, this is not the last release,
                or the servers are a quorum, which does not support ``keep``. Nothing has changed.
        """
        self._handle.release(keep)


class FairLock(RLock):
    """A reentrant lock that serves reachable waiters in the order in which they came.

    The arguments are those of :class:`fencedlock.RLock`.

    A waiter sends keepalives to keep its place in the queue. If its process has died or is cut off,
    it is skipped at once. On etcd, it is skipped after a quarter of a second, and that delay
    repeats every ten seconds until its lease ends.

    An ``RLock`` of the same name is not fair, but it can overtake the queue only in these cases:

    - during the 5 ms in which the threads of one client hand the lock to each other,
    - after a lease has ended without a release,
    - when the time of ``release(keep=...)`` is over,
    - between the reconnection of a waiter that was cut off and its next keepalive.
    """

    _kind = LockKind(fair=True)


class Lock(BlockingLock):
    """A lock that belongs to the lock object, and behaves like ``threading.Lock``.

    Any thread or task that has the object may release the lock, so it fits where a framework runs
    the parts of one request in several threads or tasks. The lock is not reentrant: an acquire
    through an object that holds the lock waits until somebody releases it. Two objects with the
    same name exclude each other, even in one thread. Reachable waiters get the lock in the order in
    which they came.

    The lock is held until it is released, the object is garbage-collected, its client is closed, or
    its process ends. The arguments are those of :class:`fencedlock.RLock`.

    Raises:
        ConfigurationError: An argument is not valid. The constructor does no I/O.
    """

    _kind = LockKind(fair=True)
    _handle_class = ObjectOwned
    _handle: ObjectOwned

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Acquire the lock.

        Args:
            blocking: If False, make one attempt and do not wait.
            timeout: The longest wait in seconds. 0 makes one attempt, and -1 waits for ever.
            cancel: Lets another thread end the wait. The wait ends at once, unless a request is
                waiting for a server that does not respond. Then it ends with that request.

        Returns:
            True if the lock is now held, and False if it was not free in time.

        Raises:
            AcquireCancelledError: The wait was cancelled, or the client was closed meanwhile.
            BackendUnavailableError: The server does not respond within the timeout. Without a
                timeout, the ``outage_timeout`` of the client applies.
            BackendError: The server refuses.
            ConfigurationError: The client was closed before the call.
            ValueError, OverflowError, TypeError: An argument is not valid, as in ``threading``.
        """
        return self._handle.acquire(seconds_to_wait(blocking, timeout), cancel)

    def release(self, *, keep: float = 0.0) -> None:
        """Free the lock and hand it to the next waiter. Any thread or task may call this.

        If the server is down, no error is raised, and a background thread retries until the lease
        has ended. If a signal handler raises an exception before the release begins, the lock is
        still held.

        Args:
            keep: Keep the lock closed for this many seconds. See :meth:`RLock.release`.

        Raises:
            NotOwnedError: This object does not hold the lock.
            LockLostError: The lease had already ended.
            ConfigurationError: ``keep`` is not a number of seconds, or the servers are a quorum,
                which does not support ``keep``. Nothing has changed.
        """
        self._handle.release(keep)

    def _leave(
        self, watches: list[ExitWatch], _kind: object, error: BaseException | None, _trace: object
    ) -> None:
        self._handle.take_over(watches[0].hold if watches else None)
        leave(self, watches, _kind, error, _trace)

    def _at_fork_reinit(self) -> None:
        """Make the lock free. In a forked child it is already free."""
        if self._is_owned():
            self.release()
