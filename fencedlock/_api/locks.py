"""The locks that block their thread: RLock, FairLock and Lock.

``with lock:`` calls :meth:`NamedLock.__enter__`, which acquires, and at its end
:meth:`NamedLock._leave`, which releases. What :class:`ExitOfWith` adds matters only if a signal
handler raises.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, ClassVar

from fencedlock._api.handle import FOR_EVER, OTHER_WORK, Handle, SelfOwned, seconds_to_wait
from fencedlock._core.checks import checked_ttl
from fencedlock._core.claims import Hold
from fencedlock._core.info import LockInfo
from fencedlock._core.leases import LeaseState
from fencedlock._core.owners import Owner
from fencedlock._errors import FencedLockError, NotOwnedError, WouldDeadlockError
from fencedlock._platform.process import initialized, reset_if_forked
from fencedlock._runtime.blocking import acquire, attach
from fencedlock._runtime.cancellation import Cancellation
from fencedlock._runtime.detaching import detach
from fencedlock._runtime.handle_settings import HandleSettings
from fencedlock._runtime.holding import (
    acquire_nested,
    raise_unless_none,
    release,
    release_nested,
    renew,
    set_depth,
    unless_checked,
)
from fencedlock._runtime.loss import lost_error
from fencedlock._runtime.owners import Caller, Dropped, current_owner
from fencedlock._token import FencingToken

_RELEASED = LeaseState.RELEASED
_REFUSED = -1


class ExitOfWith:
    """A descriptor that gives each ``with`` statement an ``__exit__`` of its own.

    The statement looks it up before it enters the lock, keeps it, and drops it at its end, whatever
    happens. If it is dropped without having run, the heartbeat learns of that.

    A function that is written in Python can be interrupted at its very beginning, where it can't
    catch anything yet. If an exception of a signal handler did this to an ordinary ``__exit__``,
    the thread would have left the lock, but the lock would stay held and its beats would go on.
    ``threading.RLock`` does not have this problem, because it is written in C.
    """

    def __get__(self, lock: WithStatement | None, cls: type[WithStatement]) -> Callable[..., None]:
        if lock is None:
            return _exit_of_class  # contextlib.ExitStack looks it up in the class
        exit_: list[Dropped] = []
        leave = partial(lock._leave, exit_)
        dropped = Dropped(leave, lock._settings.state.scheduler.dropped)
        dropped.hold = None
        exit_.append(dropped)
        current_owner().entering = dropped
        return leave


def _exit_of_class(lock: WithStatement, *error: Any) -> None:
    lock._leave([], *error)


class WithStatement:
    """Gives a class the end of its ``with`` statement, which calls ``_leave``."""

    _settings: HandleSettings
    _leave: Callable[..., None]

    if TYPE_CHECKING:

        def __exit__(
            self,
            kind: type[BaseException] | None,
            error: BaseException | None,
            trace: TracebackType | None,
        ) -> None: ...

    else:
        __exit__ = ExitOfWith()


class NamedLock(WithStatement, Handle):
    """A lock that threads, processes and hosts share by its name, and that blocks its thread."""

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Acquire the lock."""
        raise NotImplementedError

    def release(self, *, keep: float = 0.0) -> None:
        """Release the lock."""
        raise NotImplementedError

    def detach(self, *, ttl: float | None = None) -> str:
        """Give a held lock away without releasing it, so that another process can take it over.

        Returns a secret. Whoever passes it to :meth:`attach`, to :meth:`attaching`, or to
        :meth:`fencedlock.Client.attach`, in this process or on another host, holds the lock with
        the same token. This works once. Until then nobody renews the lease. It lasts ``ttl``
        seconds from now on, and without ``ttl`` as long as the lease of this hold. etcd rounds that
        up to whole seconds, and to the least lease of its server. If nobody attaches the hold in
        time, the lock is free, and the next holder finds that it was :attr:`abandoned`. A ``with``
        statement whose body has detached the lock releases nothing, also if the body has attached
        it again.

        Anybody with the secret can take the lock, so keep it out of logs. The server does not know
        it.

        Raises NotOwnedError if this thread does not hold the lock, LockLostError if the lease ended
        before, and ConfigurationError, and changes nothing, if the ttl is not valid, if the lock is
        held more than once, or on a quorum, which can't do this. Raises BackendError if the server
        refuses or does not answer. Then the lock is not held any more, and a background thread
        releases it as soon as it can.
        """
        hold, lease_seconds = self._detachable(ttl)
        return detach(self._settings.state, hold, lease_seconds)

    def attach(self, secret: str) -> None:
        """Take over a detached hold. Its fencing token stays the same.

        The lease is that of this handle. Release the hold like any other one. For a
        ``with`` statement, see :meth:`attaching`.

        Raises NotOwnedError if the secret is that of another lock or was used before, if the lease
        has ended, or if this thread holds the lock. Raises BackendUnavailableError if the server
        does not answer within the ``outage_timeout`` of the client. Then the hold can be attached
        later, until its lease ends. Raises BackendError if the server refuses, ConfigurationError
        or AcquireCancelledError if the client is closed, ConfigurationError on a quorum, and
        TypeError if the secret is no str.
        """
        self._raise_if_not_attachable()
        attach(self._settings, self._attacher(), secret)

    def attaching(self, secret: str, *, or_acquire_within: float | None = None) -> Attaching:
        """Return a context manager that takes over a detached hold, and releases it.

        ``with lock.attaching(secret) as token:`` raises what :meth:`attach` raises, and otherwise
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

    def _attacher(self) -> Owner:
        """Return the owner of a hold that is attached now."""
        return self._owner()

    def within(self, timeout: float) -> Within:
        """Return a context manager that acquires the lock within ``timeout`` seconds.

        ``with lock.within(5) as token:`` raises AcquireTimeoutError if the lock is not free in
        time, and otherwise behaves like ``with lock as token:``. A timeout of 0 makes one attempt.
        Raises ValueError or OverflowError if the timeout is not valid.
        """
        seconds_to_wait(True, timeout)
        return Within(self, timeout)

    def __enter__(self) -> FencingToken:
        self.acquire()
        try:
            return self._entered()
        except BaseException:  # an interrupt, after which there will be no __exit__
            self.release()
            raise

    def _entered(self) -> FencingToken:
        """Note which hold a ``with`` statement has entered, and return its token."""
        owner = self._owner()
        hold = self._settings.entry.holds.get(owner.id) or self._owned()
        caller = owner if isinstance(owner, Caller) else current_owner()
        entering = caller.entering
        caller.entering = None
        if entering is not None and entering() is not None:  # otherwise it is of a past statement
            entering.hold = hold
        return hold.fencing_token

    def _leave(
        self,
        exit_: list[Dropped],
        _kind: type[BaseException] | None,
        error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        """End a ``with`` statement.

        ``exit_`` contains the reference that goes to the heartbeat if ``__exit__`` never runs.
        """
        hold, depth, owner = None, -1, None
        try:
            entered = exit_[0].hold if exit_ else None
            owner = self._owner()
            hold = self._settings.entry.holds.get(owner.id)
            depth = 0 if hold is None else hold.depth
            if hold is None and self._was_detached(entered):
                return
            if entered is not None and entered is not hold:
                if entered.is_detached:
                    return  # the present hold is none of this statement's
                if self._is_others(entered):
                    hold = entered
                    raise_unless_none(unless_checked(entered, lost_error(entered)))
                    return
            self.release()
        except BaseException as ours:
            if depth < 0 or (hold is not None and self._hold() is hold and hold.depth == depth):
                self.release()  # an interrupt came before the release began
            if error is None or not isinstance(ours, FencedLockError):
                raise
            error.add_note(f"besides: {ours}")
        finally:
            if exit_:
                dropped = exit_.pop()
                if dropped.hold is None or dropped.hold.claim.owner is (owner or self._owner()):
                    dropped.hold = None
                else:  # a generator was collected in another thread
                    self._settings.state.scheduler.dropped(dropped)

    def _was_detached(self, entered: Hold | None) -> bool:
        """Return True if the body of a ``with`` statement that has entered this hold detached it.

        An ExitStack does not tell which hold it has entered.
        """
        if entered is None:
            latest = self._settings.latest
            entered = None if latest is None or latest.owner is not self._owner() else latest
        return entered is not None and entered.is_detached

    def locked(self) -> bool:
        """Return True if anybody holds the lock. Asks the server, unless this process holds it.

        Raises BackendError if the server refuses or does not answer.
        """
        return self._held_here() is not None or self.info().locked

    @property
    def lost(self) -> threading.Event:
        """The event that is set when the lease is lost.

        It belongs to this thread's hold. In a thread that does not hold the lock, it belongs to the
        latest hold of this handle, so that a thread that watches over the holder can wait for it.
        Each outermost hold has a new event.
        """
        hold = self._hold_around() or self._settings.latest
        return threading.Event() if hold is None else hold.lost_event()

    def renew(self, ttl: float | None = None) -> None:
        """Renew the lease now, so that it lasts ``ttl`` seconds from now on.

        Without ``ttl``, the lease keeps its length. Leases are renewed in the background anyway.
        Call this if you need a longer lease, because the code that follows stops the whole process
        for a long time.

        Raises NotOwnedError if this thread does not hold the lock, LockLostError if the lease was
        lost, ConfigurationError if the ttl is not valid, and BackendError if the server refuses or
        does not answer.
        """
        hold = self._held()
        renew(self._settings.state, hold, hold.lease_seconds if ttl is None else checked_ttl(ttl))

    def info(self) -> LockInfo:
        """Return the holder and the queue of the lock, as the server knows them.

        Raises BackendError if the server refuses or does not answer.
        """
        return self._client.inspect(self.name)

    # --- methods that threading.Condition calls

    def _release_save(self) -> int:
        try:
            hold = self._owned("cannot release un-acquired lock")
            depth = hold.depth
            release(self._settings, hold)
        except BaseException:
            _leave_condition(sys._getframe(1))
            raise
        return depth

    def _acquire_restore(self, depth: int) -> None:
        settings = self._settings
        try:
            acquire(settings, self._owner(), FOR_EVER, None)
            hold = self._owned()
            settings.entry.entered.set((hold.claim.id, depth))
            set_depth(settings.state, hold, depth)
        except BaseException:
            _leave_condition(sys._getframe(1))
            raise

    def _at_fork_reinit(self) -> None:
        """Do nothing in a forked child, where the client has forgotten the holds of the parent."""


class _Statement(WithStatement):
    """A ``with`` statement that gets a lock in its own way, and releases it as any other."""

    def __init__(self, lock: NamedLock) -> None:
        self._lock = lock
        self._settings = lock._settings
        self._leave = lock._leave

    def _begin(self) -> None:
        """Get the lock."""
        raise NotImplementedError

    def __enter__(self) -> FencingToken:
        self._begin()
        try:
            return self._lock._entered()
        except BaseException:  # as in NamedLock.__enter__
            self._lock.release()
            raise


class Within(_Statement):
    """A ``with`` statement that acquires a lock in limited time: see :meth:`NamedLock.within`."""

    def __init__(self, lock: NamedLock, timeout: float) -> None:
        super().__init__(lock)
        self._timeout = timeout

    def _begin(self) -> None:
        if not self._lock.acquire(timeout=self._timeout):
            raise self._lock._not_in_time(self._timeout)


class Attaching(_Statement):
    """A ``with`` statement that attaches a detached hold: see :meth:`NamedLock.attaching`."""

    def __init__(self, lock: NamedLock, secret: str, fallback: Within | None) -> None:
        super().__init__(lock)
        self._secret = secret
        self._fallback = fallback

    def _begin(self) -> None:
        try:
            self._lock.attach(self._secret)
        except NotOwnedError:
            if self._fallback is None:
                raise
            self._fallback._begin()


def _leave_condition(frame: FrameType) -> None:
    """Remove a thread whose ``Condition.wait()`` raises from the condition's list of waiters.

    ``frame`` is the frame of ``wait()``, which adds the thread to the list before it releases the
    lock. It does not remove the thread if the release raises, or if the lock can't be acquired
    again. The next ``notify()`` would then be spent on that thread.
    """
    condition, waiter = frame.f_locals.get("self"), frame.f_locals.get("waiter")
    if isinstance(condition, threading.Condition) and waiter is not None:
        try:
            condition._waiters.remove(waiter)  # type: ignore[attr-defined]
        except ValueError:
            pass  # the thread was notified


class RLock(NamedLock):
    """A reentrant lock that threads, processes and hosts share by its name.

    It behaves like ``threading.RLock``.

    ``name`` says what the lock protects, for example ``"orders/42"``. ``client`` is the client of
    the server on which the lock is kept. Without it, the lock uses, from its first use on, the
    default client of :func:`fencedlock.configure` or of the environment variable
    ``FENCEDLOCK_URL``. ``ttl`` is the length of the lease in seconds, which is how long others wait
    after this process has died. Without it, the ``ttl`` of the client applies. While the process
    lives, a background thread renews the lease. If the lease is lost nevertheless, ``on_lost(lock,
    reason)`` is called on a separate thread. ``on_at_risk(lock, remaining)`` is called there when
    the server does not answer a beat, and the lease will end after ``remaining`` seconds if it
    answers none. Then begin no new work until ``on_safe(lock)`` is called. Each call of
    ``on_at_risk`` is followed by one of ``on_safe``, also if the lock is released, or of
    ``on_lost``. Callbacks that are not given are those of the client.

    ``max_hold`` is the longest time, in seconds, for which the background thread renews a hold. A
    thread that hangs then loses the lock, and ``on_lost`` says why. If it is as long as the ttl,
    the lease is never renewed. A nested call and :meth:`renew` extend the lease nevertheless,
    because the holder has made them. Without ``max_hold``, a hold is renewed for as long as its
    owner lives.

    All handles of one name and client are one lock, and nesting across them re-enters it. The order
    in which waiters get the lock is not defined. On Redis, the threads of one client hand it to
    each other for up to 5 ms without asking the server. Use :class:`FairLock` if the order matters,
    or if the server has to confirm each turn.

    Raises ConfigurationError, before any I/O, if the name, the ttl or the client is not valid.
    """

    _fair: ClassVar[bool] = False

    _owner = staticmethod(current_owner)

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Acquire the lock, or go one level deeper if this thread already holds it.

        Returns True if the lock is held now, and False if it was not free in time. ``timeout`` is
        in seconds, and -1 means to wait for ever. A timeout of 0 makes one attempt, like
        ``blocking=False``. ``cancel`` lets another thread end the waiting: at
        once, or if the server is silent, when the request under way has waited for long enough.

        Raises AcquireCancelledError if the acquisition is cancelled, or if the client is closed
        meanwhile. Raises BackendUnavailableError if the server does not answer within the timeout
        (without a timeout, within the ``outage_timeout`` of the client), and BackendError if the
        server refuses. Raises LockLostError if this thread still holds a lease that was lost.
        Raises WouldDeadlockError if this thread holds the lock for another request or coroutine.
        Raises ConfigurationError if the client was closed before. For invalid arguments it raises
        what ``threading`` raises: ValueError, OverflowError or TypeError.
        """
        # Without a timeout, no call checks it, because this is on the way of each acquisition.
        timeout_seconds = (
            FOR_EVER if blocking and timeout == -1 else seconds_to_wait(blocking, timeout)
        )
        if not initialized[0]:
            reset_if_forked()
        owner, settings = self._owner(), self._settings
        hold = settings.entry.holds.get(owner.id)
        if hold is not None and hold.state is not _RELEASED:
            if not settings.entry.is_callers(hold):
                return self._refuse_other_work(hold, timeout_seconds)
            settings.entry.entered.set((hold.claim.id, hold.depth + 1))
            acquire_nested(settings.state, hold)
            return True
        return acquire(settings, owner, timeout_seconds, cancel)

    def _refuse_other_work(self, hold: Hold, timeout_seconds: float) -> bool:
        """Return False for a try, and raise for a wait, which would block the holder's thread."""
        entered = self._settings.entry.entered
        if entered.get()[0] != hold.claim.id:
            entered.set((hold.claim.id, _REFUSED))  # so that its "finally" releases nothing
        if timeout_seconds:
            raise WouldDeadlockError(
                f"can't wait for lock {self.name!r}: {OTHER_WORK}", lock=self.name
            )
        return False

    def release(self, *, keep: float = 0.0) -> None:
        """Release one level. The last release frees the lock and hands it to the next waiter.

        With ``keep``, nobody gets the lock in the next ``keep`` seconds, as if it were still held.
        So of two cron jobs whose clocks differ by less than that, only one runs. No process is
        needed to keep it. etcd rounds the time up to whole seconds, and to the least lease of its
        server. If the server does not answer until the lease has ended, the lock is free then. If
        an exception of a signal handler comes before the release begins, the lock is still held.

        Raises NotOwnedError if this thread does not hold the lock, and LockLostError if the lease
        ended before. If the server is down, nothing is raised, and a background thread tries again
        until the lease has ended. Raises ConfigurationError, and changes nothing, if ``keep`` is no
        number of seconds, if this is not the last release, or on a quorum, which has no ``keep``.
        """
        if not initialized[0]:
            reset_if_forked()
        settings, keep_seconds = self._settings, 0.0 if keep == 0 else self._checked_keep(keep)
        hold = settings.entry.holds.get(self._owner().id)
        if hold is None:
            hold = self._owned("cannot release un-acquired lock")
        claim_id, own_depth = settings.entry.entered.get()
        if own_depth == _REFUSED and claim_id == hold.claim.id:
            raise NotOwnedError(f"can't release lock {self.name!r}: {OTHER_WORK}", lock=self.name)
        if hold.depth > 1:
            if keep_seconds:
                raise self._keep_refused(hold.depth)
            depth = hold.depth
            try:
                release_nested(settings.state, hold)
            finally:
                settings.entry.entered.set((claim_id, max(0, own_depth - (depth - hold.depth))))
        else:
            release(settings, hold, keep_seconds)


class FairLock(RLock):
    """A reentrant lock that serves waiters that can be reached in the order in which they came.

    The arguments are those of :class:`fencedlock.RLock`.

    Beats keep the place of a waiter in the queue. A waiter whose process has died, or is cut off,
    is passed over at once (on etcd, after a quarter of a second, and so again every ten seconds
    until its lease ends). An ``RLock`` of the same name, which is not fair, may overtake only for
    the 5 ms in which threads hand it to each other, if a lease has ended without a release, when
    the time of ``release(keep=...)`` is over, or between the reconnection of a waiter that was cut
    off and its next beat.
    """

    _fair = True


class Lock(SelfOwned, NamedLock):
    """A lock that belongs to its handle, and behaves like ``threading.Lock``.

    Any thread or task that has the handle may release the lock. So it fits where a framework runs
    parts of one request in several threads or tasks. It is not reentrant: an acquire through a
    handle that holds the lock waits until somebody releases it. Two handles of one name exclude
    each other, also in one thread. Waiters that can be reached get the lock in the order in which
    they came.

    The lock is held until it is released, or until its handle is collected, its client is closed,
    or its process ends. The arguments are those of :class:`fencedlock.RLock`.

    Raises ConfigurationError, before any I/O, if the name, the ttl or the client is not valid.
    """

    _fair = True

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Acquire the lock. Returns True if it is held now, False if it was not free in time.

        ``timeout`` is in seconds, and -1 means to wait for ever. A timeout of 0 makes one attempt,
        like ``blocking=False``. ``cancel`` lets another thread end the waiting: at
        once, or if the server is silent, when the request under way has waited for long enough.

        Raises AcquireCancelledError if the acquisition is cancelled, or if the client is closed
        meanwhile. Raises BackendUnavailableError if the server does not answer within the timeout
        (without a timeout, within the ``outage_timeout`` of the client), and BackendError if the
        server refuses. Raises ConfigurationError if the client was closed before. For invalid
        arguments it raises what ``threading`` raises: ValueError, OverflowError or TypeError.
        """
        timeout_seconds = seconds_to_wait(blocking, timeout)
        if not initialized[0]:
            reset_if_forked()
        return acquire(self._settings, self._handle_owner.here(), timeout_seconds, cancel)

    def release(self, *, keep: float = 0.0) -> None:
        """Free the lock and hand it to the next waiter. Any thread or task may call this.

        With ``keep``, nobody gets the lock in the next ``keep`` seconds, as if it were still held.
        So of two cron jobs whose clocks differ by less than that, only one runs. No process is
        needed to keep it. etcd rounds the time up to whole seconds, and to the least lease of its
        server. If the server does not answer until the lease has ended, the lock is free then. If
        an exception of a signal handler comes before the release begins, the lock is still held.

        Raises NotOwnedError if this handle does not hold the lock, and LockLostError if the lease
        ended before. If the server is down, nothing is raised, and a background thread tries again
        until the lease has ended. Raises ConfigurationError, and changes nothing, if ``keep`` is no
        number of seconds, or on a quorum, which has no ``keep``.
        """
        keep_seconds = 0.0 if keep == 0 else self._checked_keep(keep)
        release(self._settings, self._to_release(), keep_seconds)

    def _leave(self, exit_: list[Dropped], *error: Any) -> None:
        self._take_over(exit_[0].hold if exit_ else None)
        super()._leave(exit_, *error)

    def _attacher(self) -> Owner:
        return self._handle_owner.here()

    def _at_fork_reinit(self) -> None:
        """Be free. In a forked child it is free already."""
        if self._is_owned():
            self.release()
