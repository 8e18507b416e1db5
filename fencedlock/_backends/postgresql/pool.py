"""The few connections that all requests of one client share.

Each connection costs the server a process, so callers queue up here instead of opening more.
psycopg_pool is not used, because it retries a wrong address in the background, keeps threads
running, and does not survive a fork or an exception from a signal handler.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from fencedlock._backends.postgresql import refusals
from fencedlock._backends.postgresql.connection import Connection
from fencedlock._backends.postgresql.settings import IDLE_SECONDS, Target
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.interrupts import Event, make_mutex
from fencedlock._platform.process import reset_if_forked
from fencedlock._platform.threads import Worker, interpreter_ends, run_in_background
from fencedlock._platform.wakeup import Wakeup
from fencedlock.errors import BackendError

RESERVE_AFTER_SECONDS = 0.2
"""How long a request waits for a busy connection before it opens the reserved one.

A healthy request ends sooner than a handshake would, so most clients never need that connection.
The wait is longer if the server is far away.
"""

FULL_SECONDS = 5.0
"""How long the client makes do with its open connections after the server has refused another."""

CHECK_SECONDS = 1.0
"""How often a queued caller looks for a slot that an interrupted thread has not given back."""

CANCEL_SECONDS = 5.0
"""How long the server may take to accept the cancellation of a request."""

LAST_CANCEL_SECONDS = 0.5
"""The same for a client that is being closed, and for a process that is exiting."""


class _Opening:
    """A connection that is being opened in a thread.

    The caller can then stop waiting at its own deadline, which libpq does not allow for the lookup
    of a host name, and a later caller can use the connection. Only that thread sets the outcome.
    """

    def __init__(
        self, open_connection: Callable[[], Connection], afterwards: Callable[[], object]
    ) -> None:
        self.connection: Connection | None = None
        self.error: Exception | None = None
        self.ended: Event = Event()
        self._open_connection = open_connection
        self._afterwards = afterwards

    def start(self) -> None:
        run_in_background(self._run, "fencedlock-connect")

    def _run(self) -> None:
        try:
            self.connection = self._open_connection()
        except Exception as error:
            self.error = error.with_traceback(None)  # The traceback refers to this object.
        finally:
            self.ended.set()
        self._afterwards()  # last, because it may need a mutex that the waiting caller holds


class _Slot:
    """The place of a connection. The pool's mutex guards the loans, and the user owns the rest."""

    def __init__(self) -> None:
        self.user: Loan | None = None
        self.connection: Connection | None = None
        self.opening: _Opening | None = None
        self.used_at = 0.0
        self.stands_in_for: Loan | None = None
        """For an additional slot, the stalled loan until whose end it may be lent."""

    def is_offered(self) -> bool:
        return self.stands_in_for is None or not self.stands_in_for.is_over

    def is_free(self) -> bool:
        user = self.user  # the heartbeat calls this without the mutex
        return user is None or user.is_over

    def has_ordinary_user(self) -> bool:
        user = self.user
        return user is not None and not user.is_over and not user.is_urgent

    def empty(self) -> Connection | None:
        """Give up the connection and return it. Drop a connection that is being opened."""
        connection = self.connection
        self.connection = None
        self.opening = None
        return connection


class Loan:
    """One caller's turn with a connection. Only this module changes fields, except ``is_over``."""

    slot: _Slot | None = None
    wakeup: Wakeup | None = None
    thread: int | None = None
    """The thread that has asked for a connection."""
    is_new: bool = False
    """True if the connection was opened for this loan."""
    is_over: bool = False
    """The caller sets this last, which frees the slot even if its return was interrupted.

    It must be an assignment in a ``finally`` clause, because a signal handler can interrupt a call.
    """

    def __init__(
        self, timeout_seconds: float, *, is_urgent: bool = False, latest: float = math.inf
    ) -> None:
        self._latest = latest
        self.timeout_seconds: float = timeout_seconds
        self.until: float = now_seconds() + timeout_seconds
        """The deadline. Time in the queue does not count while the server serves other callers."""
        self.is_urgent: bool = is_urgent
        """True for a request that keeps a lease or a place from expiring. It skips the queue."""
        self.reserve_at: float = now_seconds() + min(RESERVE_AFTER_SECONDS, timeout_seconds / 10)
        """The time from which the loan may open the reserved connection."""

    def until_on(self, connection: Connection) -> float:
        """Return the deadline of a query that is sent now. It leaves time for the round trip.

        A timeout closes all connections, including the one that the next renewal needs. The
        deadline is not extended beyond the time ``latest``.
        """
        return max(self.until, min(now_seconds() + connection.patience_seconds, self._latest))

    def restart(self) -> None:
        """Count the timeout from now."""
        self.until = now_seconds() + self.timeout_seconds


class Pool:
    """Lends connections in the order in which callers ask for them.

    ``_mutex`` guards the queue, the slots' loans and changes of ``_slots`` and ``_abandoned``, and
    is never held during I/O. The other fields are hints, which any thread assigns.

    Args:
        target: The database, for messages.
        size: The most connections. One of them is always left for renewals and keepalives.
        open_connection: Opens a connection, or raises BackendError.
    """

    def __init__(
        self, target: Target, size: int, open_connection: Callable[[], Connection]
    ) -> None:
        self._target = target
        self._open_connection = open_connection
        self._mutex = make_mutex()
        self._slots = [_Slot() for _ in range(size)]
        self._reserve = self._slots[-1]
        self._queue: deque[Loan] = deque()
        self._abandoned: dict[Connection, Worker] = {}
        """The connections that have left their slots, until their requests are cancelled."""
        self.responded_at: float = 0.0
        self._patience_seconds = 0.0
        self._heartbeat_thread: int | None = None
        """The thread that calls :meth:`trim`. No lease is renewed while it waits in the queue."""
        self._watched_at = -math.inf
        """The time of the last call of :meth:`was_disconnected`."""
        self._full_until = 0.0
        self._has_lost_one = False
        self._is_closing = False
        self._is_closed = False
        self._trim_by: Callable[[float], object] = lambda _at: None

    def schedule_trimming_with(self, trim_by: Callable[[float], object]) -> None:
        """Set the function that has :meth:`trim` called by a given time."""
        self._trim_by = trim_by

    def take(self, loan: Loan) -> Connection:
        """Return a connection. Call :meth:`give_back` afterwards, even if this raises an error.

        Raises:
            BackendError: There is no connection by the deadline of the loan.
        """
        while True:
            slot = self._take_slot(loan)
            if slot.connection is not None:
                if slot.connection.is_alive():
                    return slot.connection
                self._lose(slot)
            try:
                return self._connect(slot, loan)
            except BackendError:
                has_others = any([each.connection for each in self._slots])  # noqa: C419
                if not has_others or now_seconds() >= loan.until:
                    raise
            # The server may have reached max_connections.
            self._full_until = now_seconds() + FULL_SECONDS
            self.give_back(loan)

    def give_back(self, loan: Loan) -> None:
        """End a loan, and pass its slot to the next caller."""
        slot = loan.slot
        if slot is not None and slot.connection is not None:
            if slot.connection.is_usable and not self._is_closed:
                slot.used_at = now_seconds()
                self.responded_at = slot.used_at
                self._patience_seconds = slot.connection.patience_seconds
            else:
                self._lose(slot)
        with self._mutex:
            if loan.slot is not None:
                loan.slot.user = None
                loan.slot = None
            if self._queue:
                if loan in self._queue:
                    self._queue.remove(loan)
                self._serve_queue()

    def _take_slot(self, loan: Loan) -> _Slot:
        reset_if_forked()
        loan.thread = threading.get_ident()
        is_heartbeat = loan.thread == self._heartbeat_thread
        loan.is_urgent = loan.is_urgent or is_heartbeat
        patience_seconds = min(self._patience_seconds, loan.timeout_seconds * 2 / 3)
        loan.reserve_at = max(loan.reserve_at, now_seconds() + patience_seconds)
        if self._is_closing:
            loan.is_urgent = True
            loan.reserve_at = 0.0
        with self._mutex:
            if self._is_closed:
                raise refusals.unavailable(self._target, "the client is closed", sent=False)
            if (loan.is_urgent or not self._queue) and self._assign(loan):
                assert loan.slot is not None
                return loan.slot
            wakeup = Wakeup()
            loan.wakeup = wakeup
            if is_heartbeat:
                self._queue.appendleft(loan)
            elif loan.is_urgent:
                self._queue.insert(sum([each.is_urgent for each in list(self._queue)]), loan)
            else:
                self._queue.append(loan)
            self._stand_in_for_stalled(loan, self._queue)
            self._serve_queue()
        return self._wait_for_slot(loan, wakeup)

    def _wait_for_slot(self, loan: Loan, wakeup: Wakeup) -> _Slot:
        check_at = min(loan.reserve_at, now_seconds() + CHECK_SECONDS)
        while True:
            if loan.slot is None:
                wakeup.wait(min(loan.until, check_at) - now_seconds())
            if not loan.is_urgent:
                seconds = max(loan.timeout_seconds, self._patience_seconds)
                loan.until = max(loan.until, self.responded_at + seconds)
            if self._is_closed or now_seconds() >= loan.until:
                why = "it has not responded to earlier requests"
                raise refusals.unavailable(self._target, why, sent=False)
            if loan.slot is not None:
                return loan.slot
            now = now_seconds()
            check_at = loan.reserve_at if now < loan.reserve_at else now + CHECK_SECONDS
            with self._mutex:
                self._stand_in_for_stalled(loan)
                self._serve_queue()

    def _stand_in_for_stalled(self, waiting: Loan, queued: Iterable[Loan] = ()) -> None:
        """Add a slot for each loan whose thread is running a signal handler or a destructor.

        That code may need a connection itself, or wait for a thread that does. Such a loan belongs
        to the thread that is waiting now, or has not ended by its deadline. A caller passes
        ``queued`` only once, because a crowd that kept searching its queue would never move.
        """
        users = [user for slot in self._slots if (user := slot.user) is not None]
        overdue_at = now_seconds() - CHECK_SECONDS
        stalled = [each for each in users if each.until < overdue_at]
        stalled += [each for each in [*users, *queued] if each.thread == waiting.thread]
        for loan in stalled:
            has_stand_in = loan in [slot.stands_in_for for slot in self._slots]
            if loan is waiting or loan.is_over or has_stand_in:
                continue
            unused = [slot for slot in self._slots if not slot.is_offered()]
            stand_in = unused[0] if unused else _Slot()
            stand_in.stands_in_for = loan
            if not unused:
                self._slots = [*self._slots, stand_in]

    def _serve_queue(self) -> None:
        while self._queue:
            loan = self._queue[0]
            if loan.slot is None and not self._assign(loan):
                return
            assert loan.wakeup is not None
            loan.wakeup.wake()
            if self._queue and self._queue[0] is loan:  # A signal handler may have served it.
                self._queue.popleft()

    def _assign(self, loan: Loan) -> bool:
        """Give the loan a free slot, preferably a connected one. Return False if there is none."""
        is_full = now_seconds() < self._full_until
        # While the server refuses new connections, the reserved one may be the only one.
        slots = [slot for slot in self._slots if slot.is_offered()]
        ordinary = [slot for slot in slots if slot.has_ordinary_user()]
        if not (is_full or loan.is_urgent) and len(ordinary) >= len(slots) - 1:
            return False
        if not (is_full or self._may_use_reserve(loan, slots)):
            slots.remove(self._reserve)
        free = [slot for slot in slots if slot.is_free()]
        best = [slot for slot in free if slot.connection is not None]
        if not best:
            if not free or (is_full and [slot for slot in slots if slot.connection is not None]):
                return False
            # A handshake that hangs must not hold up the retries.
            best = [slot for slot in free if not slot.opening or slot.opening.connection] or free
        best[0].user = loan
        loan.slot = best[0]
        return True

    def _may_use_reserve(self, loan: Loan, slots: list[_Slot]) -> bool:
        """Return True unless the loan should first wait for another connection.

        An ordinary loan needs the reserved connection only if a renewal occupies another one.
        """
        is_open = self._reserve.connection is not None
        are_all_busy = not [slot for slot in slots if slot is not self._reserve and slot.is_free()]
        has_waited = now_seconds() >= loan.reserve_at
        if loan.is_urgent:
            return is_open or not are_all_busy or has_waited
        return are_all_busy and (is_open or has_waited)

    def _connect(self, slot: _Slot, loan: Loan) -> Connection:
        opening = slot.opening
        if opening is None or opening.error is not None:
            # The heartbeat, which trims the pool, has not started if no lock was ever held.
            opening = _Opening(self._open_connection, partial(self._trim_by, 0.0))
            opening.start()
            slot.opening = opening
            slot.used_at = now_seconds()  # Otherwise trim() would close it before its first use.
        if not opening.ended.wait(loan.until - now_seconds()):
            raise refusals.no_connection(self._target)
        connection = opening.connection
        error = opening.error
        opening.error = None  # avoids a reference cycle through the traceback
        slot.opening = None
        if error is not None:
            try:
                raise error
            finally:
                del error
        assert connection is not None
        slot.connection = connection
        loan.is_new = True
        return connection

    def _lose(self, slot: _Slot) -> None:
        self._has_lost_one = True
        self._discard(slot)

    def _discard(self, slot: _Slot) -> None:
        """Close the connection of a slot. If a request is running on it, cancel that first."""
        connection = slot.empty()
        if connection is None:
            return
        if not connection.is_running:
            connection.close()
            return
        end = partial(self._cancel_and_close, connection)
        worker = run_in_background(end, "fencedlock-cancel")
        with self._mutex:
            self._abandoned[connection] = worker
        if connection.is_closed:  # the worker may have been faster
            with self._mutex:
                self._abandoned.pop(connection, None)

    def _cancel_and_close(self, connection: Connection) -> None:
        try:
            connection.cancel(LAST_CANCEL_SECONDS if interpreter_ends() else CANCEL_SECONDS)
        finally:
            connection.close()
            with self._mutex:
                self._abandoned.pop(connection, None)

    def _for_each_idle(self, action: Callable[[_Slot], object]) -> None:
        """Call the function with each free slot, while no other thread can take that slot."""
        for slot in self._slots:
            loan = Loan(CHECK_SECONDS)
            loan.thread = threading.get_ident()
            try:
                with self._mutex:
                    if not slot.is_free():
                        continue
                    slot.user = loan
                action(slot)
            finally:
                loan.is_over = True
            with self._mutex:
                self._serve_queue()

    def discard_idle(self) -> None:
        """Close the connections that are not in use. They may have the same fault as another."""

        def discard(slot: _Slot) -> None:
            # A handshake can't be stopped, so its slot must not start another one.
            if slot.opening is None or slot.opening.ended.is_set():
                self._discard(slot)

        self._for_each_idle(discard)

    def leave_hosts_except(self, host: Target) -> None:
        """Break the connections to all other hosts, so that their requests are sent again."""
        for connection in self._connections():
            if connection.target is not host:
                connection.interrupt()

    def was_disconnected(self) -> bool:
        """Return True if a connection has broken since the last call.

        The heartbeat calls this regularly while the client holds a lock. :meth:`trim` then leaves
        one connection open, whose end reveals a restart of the server.
        """
        self._watched_at = now_seconds()

        def check(slot: _Slot) -> None:
            if slot.connection is not None and not slot.connection.is_alive():
                self._lose(slot)

        self._for_each_idle(check)
        if not self._has_lost_one:
            return False
        self._has_lost_one = False
        return True

    def trim(self, now: float) -> float | None:
        """Close the connections that are idle. Return when to call again, if at all."""
        self._heartbeat_thread = threading.get_ident()
        kept = 1 if now - self._watched_at < IDLE_SECONDS else 0

        def count() -> int:
            return len([slot for slot in self._slots if slot.connection or slot.opening])

        def trim(slot: _Slot) -> None:
            if slot.opening is None or slot.opening.ended.is_set():  # noqa: SIM102
                if count() > kept and now - slot.used_at >= IDLE_SECONDS:
                    self._discard(slot)

        if count() > kept:
            self._for_each_idle(trim)
        is_in_use = [slot for slot in self._slots if not slot.is_free()] or count()
        return now + IDLE_SECONDS / 10 if is_in_use else None

    def prepare_to_close(self) -> None:
        """Treat all further requests as urgent, so that no slow request holds up the releases."""
        self._is_closing = True

    def close(self, timeout_seconds: float) -> None:
        """Close all connections, and cancel the requests that are in progress."""
        with self._mutex:
            self._is_closed = True
            for loan in self._queue:
                assert loan.wakeup is not None
                loan.wakeup.wake()
        self._for_each_idle(self._discard)
        deadline = Deadline(min(timeout_seconds, LAST_CANCEL_SECONDS))
        for connection in self._connections():
            connection.cancel(deadline.left())
        for worker in list(self._abandoned.values()):
            worker.wait(deadline.left())
        for connection in self._connections():
            connection.interrupt()

    def forget(self) -> None:
        """In a forked child, drop the parent's connections."""
        self._mutex = make_mutex()
        self._is_closed = True
        for connection in [*self._connections(), *self._abandoned]:
            connection.forget()

    def _connections(self) -> list[Connection]:
        found = [slot.connection for slot in self._slots]
        found += [opening.connection for slot in self._slots if (opening := slot.opening)]
        return [connection for connection in found if connection is not None]
