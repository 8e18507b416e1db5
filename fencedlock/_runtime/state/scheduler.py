"""Records what the heartbeat thread of a client has to do, and when it has to wake up.

Any thread adds work to the :class:`Scheduler`. The thread in ``heartbeat.py`` takes the work and
does it. This module sends no requests, except for the last cleanups when a client is closed.
"""

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from queue import SimpleQueue
from typing import NamedTuple

from fencedlock._core.backend import Backend
from fencedlock._core.claims import BoundLock, Claim, Hold, Owner
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.greenlets import may_have_greenlets
from fencedlock._platform.interrupts import Event
from fencedlock._platform.log import logger
from fencedlock._platform.threads import Worker, interpreter_ends
from fencedlock._platform.wakeup import Wakeup
from fencedlock._runtime.callers.owners import Dropped
from fencedlock._runtime.state.cleanups import Cleanup, Cleanups
from fencedlock._runtime.state.due_times import DueTimes
from fencedlock._transport.stalls import Pause, Stalls

MAILBOX_SECONDS = 0.2
"""The interval at which the sleeping heartbeat thread checks for mail that has not woken it."""

CONNECTION_CHECK_SECONDS = 0.2
"""The interval at which a client that holds locks checks whether a connection has broken."""

SYNC_SECONDS = 0.03
"""The delay before a new depth is sent. A nested acquisition that ends sooner costs no request."""

MAX_RESTARTS = 3
"""How often a heartbeat thread that has ended is replaced. After that, acquisitions fail."""


class CloseClient(NamedTuple):
    """Tells the heartbeat that the client is closed or the process exits. See ``lifecycle.py``."""

    deadline: Deadline
    is_in_use: Callable[[Hold], bool]
    """Returns True for a hold that must stay, because its holder may still be running."""
    closer: Owner | None
    """The thread or task that blocks until the request is done, if there is one."""
    done: Event
    may_end: bool = True
    """False if the client has to keep its threads and connections even if it holds nothing."""
    blocked_loop: object = None
    """The event loop that can't run until the request is done, if there is one."""


type Unwanted = Claim | Hold | Dropped
"""Something that its owner can no longer clean up, so that the heartbeat has to.

It is the claim of an interrupted acquisition, the hold of an interrupted release, or a ``with``
statement whose ``__exit__`` has not run.
"""

type Mail = Unwanted | CloseClient
"""A message for the heartbeat thread."""


class Scheduler:
    """The renewals, keepalives, cleanups and mail that wait for the heartbeat thread.

    Much of this class runs during every acquisition, or in destructors, so most fields have no
    mutex:

    - ``_due_times``: any thread, under the client's mutex, which must be reentrant. Only
      :meth:`begin` and :meth:`discard` first try a single dictionary operation without it.
    - ``_wake_at``: any thread lowers it, with or without the mutex, and then sends mail. Only the
      heartbeat raises it, under the mutex. A lost update is harmless, because the mail makes the
      heartbeat recalculate the time from the schedules.
    - ``_connection_check_at``: any thread sets it if it is unset. The heartbeat unsets it before
      each check and sets it afterwards. No mutex. :meth:`begin` may write back a time that it has
      just read, which only causes an early check.
    - ``_unsynced``, ``_mailbox``: any thread adds and the heartbeat removes, in single operations
      without a mutex.
    - ``_worker``, ``_failures``: changed only by the heartbeat thread, if an exception ends it.
    - ``cleanups`` and ``stalls`` are never replaced. Their classes say who changes their contents.
    - ``stop_by``: set by the thread that closes the client, which may be the heartbeat.
      ``is_from_parent``: set by the reset after a fork, together with ``stop_by``.
      ``_is_exiting``: set by the thread that runs the exit handlers or the reset after a fork.
      ``_before_start``, ``dropped``: replaced by whichever thread starts the heartbeat. None of
      these ever returns to its first value, so they need no mutex.

    Args:
        backend: The backend of the client.
        mutex: The mutex of the client.
        run: The body of the heartbeat thread, which starts when it is first needed.
        before_start: Called before the thread starts. Two threads that start it at the same moment
            may both call it.
    """

    def __init__(
        self,
        backend: Backend,
        mutex: AbstractContextManager[bool],
        run: Callable[[Scheduler], object],
        before_start: Callable[[], object],
    ) -> None:
        self._backend = backend
        self._mutex = mutex
        self._before_start: Callable[[], object] | None = before_start
        self._worker = self._new_worker(run)
        self._failures = 0
        """How many threads an exception has ended."""
        self._due_times: DueTimes[Hold | Claim] = DueTimes()
        self._unsynced: dict[Hold, float] = {}
        """The holds whose depth has changed, each with the time at which to send it."""
        self.cleanups: Cleanups = Cleanups()
        self._mailbox: SimpleQueue[Mail | None] = SimpleQueue()
        """None only ends the thread's sleep."""
        self._wakeup = Wakeup()
        self._post = self._mailbox.put
        self.dropped: Callable[[Unwanted], None] = self._post_and_start
        """Has the thread clean up something. It takes no mutex, so destructors may call it.

        Interrupts: no call. Once the thread has been started, this is ``SimpleQueue.put`` itself,
        which is C code. It wakes only a thread that has nothing planned. Any other finds the
        message within :data:`MAILBOX_SECONDS`.
        """
        self._wake_at = math.inf
        """When the thread plans to wake. Whoever needs it earlier must also send it mail."""
        self._requested_at = math.inf
        """The earliest time for :meth:`wake_by` that has not come yet. It changes under the mutex.

        The thread may be in the middle of a round, and past the work for which it is requested.
        """
        self.stalls: Stalls = Stalls()
        self._connection_check_at: float | None = None
        """None while no lease is held."""
        self._is_exiting = False
        self.stop_by: Deadline | None = None
        """The deadline for the end of the thread. None until :meth:`stop` is called."""
        self.is_from_parent: bool = False
        """True in a forked child, where the work is that of the parent. See :meth:`forget`."""

    # --- adding work: called by any thread

    def begin(self, hold: Hold, interval_seconds: float, due: float) -> None:
        """Schedule the renewals of a new hold. Every acquisition calls this, so it must be fast."""
        self._due_times.announce(hold, interval_seconds, due)
        check_at = self._connection_check_at
        must_wake = due < self._wake_at or check_at is None or not self._worker.running
        if must_wake and hold.deadline != math.inf:
            check_at = check_at or now_seconds() + CONNECTION_CHECK_SECONDS
            self._expect(min(due, check_at))
            # Interrupts: finish later. Until this assignment, the next hold wakes the thread.
            self._connection_check_at = check_at
            self._expect(check_at)  # the thread may have planned its sleep between the two steps

    def add(self, target: Hold | Claim, interval_seconds: float) -> None:
        """Schedule a renewal or keepalive after this interval, replacing any earlier plan.

        A hold that has been discarded is not added again. A hold that is being released stays.
        """
        due = now_seconds() + interval_seconds
        with self._mutex:
            is_hold = isinstance(target, Hold)
            if not (self._due_times.has(target) if is_hold else target.is_active()):
                self.discard(target)
                return
            self._due_times.plan(target, interval_seconds, due)
            self._expect(due)

    def repeat(self, target: Hold | Claim, interval_seconds: float) -> None:
        """Like :meth:`add`, but do nothing if the target already repeats at this interval."""
        if self._due_times.interval_of(target) != interval_seconds:
            self.add(target, interval_seconds)

    def discard(self, target: Hold | Claim) -> None:
        """Stop the renewals or keepalives of the target."""
        if not self._due_times.retract(target):
            with self._mutex:
                self._due_times.drop(target)

    def has(self, hold: Hold) -> bool:
        """Return False once the hold has been discarded."""
        with self._mutex:
            return self._due_times.has(hold)

    def holds(self) -> list[Hold]:
        """Return all scheduled holds. See ``DueTimes.targets`` for calls without the mutex."""
        return [target for target in self._due_times.targets() if isinstance(target, Hold)]

    def sync_soon(self, hold: Hold) -> None:
        """Send the depth of the hold soon, unless it has returned to its old value by then."""
        if hold not in self._unsynced and hold.deadline != math.inf:
            due = now_seconds() + SYNC_SECONDS
            self._unsynced[hold] = due
            self._expect(due)

    def wake_by(self, at: float) -> None:
        """Make the thread wake no later than this time, if it can be started."""
        if at >= self._requested_at and at >= self._wake_at:
            return
        with self._mutex:
            self._requested_at = min(self._requested_at, at)
            is_earlier = at < self._wake_at
            if is_earlier:
                self._wake_at = at
        if is_earlier:
            self.wake()
        if not self._worker.running:
            with suppress(RuntimeError):  # the system cannot start another thread
                self.start()

    def wake(self) -> None:
        """Wake the thread now."""
        self._mailbox.put(None)
        self._wakeup.wake()

    def clean_up(
        self,
        what: str,
        action: Callable[[float], object],
        expires_at: Callable[[], float],
        bound: BoundLock | None = None,
        on_end: Callable[[], object] | None = None,
    ) -> None:
        """Retry an action in the background until it succeeds or expires.

        ``bound`` is the lock whose server gets the request. For the other arguments, see
        :class:`Cleanup`.
        """
        server = None if bound is None else self._backend.server_of(bound)
        self.cleanups.add(Cleanup(what, action, expires_at, on_end), server)
        if not self._worker.running:
            self.start()
        self.wake()

    def close_client(self, request: CloseClient) -> None:
        """Pass the request to the thread, without starting it. Destructors may call this."""
        self._mailbox.put(request)
        self.wake()

    def _post_and_start(self, mail: Unwanted) -> None:
        """Post mail while the thread has not been started yet."""
        self._mailbox.put(mail)
        is_empty = isinstance(mail, Dropped) and mail.hold is None
        if not (is_empty or self._is_exiting):
            with suppress(RuntimeError):  # the system cannot start another thread
                self.start()

    def _expect(self, due: float) -> None:
        """Make sure that the thread runs and wakes no later than this time.

        Unlike :meth:`wake_by`, this takes no mutex, because every acquisition may call it. It also
        raises RuntimeError if no thread can be started, because a lease would not be renewed.
        """
        if due < self._wake_at:
            self._wake_at = due
            self.wake()
        if not self._worker.running:
            self.start()

    # --- starting and stopping the thread

    def _new_worker(self, run: Callable[[Scheduler], object]) -> Worker:
        return Worker(partial(self._work, run), "fencedlock-heartbeat", is_heartbeat=True)

    def _work(self, run: Callable[[Scheduler], object]) -> None:
        """Run the heartbeat, and start another thread if an exception ends this one.

        The heartbeat survives errors, so that takes a second error in its handler, such as a
        MemoryError. If no thread can be started then, the next acquisition tries again or fails.
        """
        try:
            run(self)
        except BaseException:
            self._failures += 1
            self._worker = self._new_worker(run)
            with suppress(RuntimeError):  # no thread can be started, or too many have failed
                self.start()
            raise

    @property
    def started(self) -> bool:
        """True once the thread runs or is about to run."""
        return self._worker.started

    def start(self) -> None:
        """Start the thread, unless it runs or has been stopped.

        Raises:
            RuntimeError: No thread can be started. After our exit handlers that is not an error: a
                lock acquired then is simply held until its first lease ends.
        """
        if self.stop_by is not None:
            return
        if self._failures > MAX_RESTARTS:
            raise RuntimeError(
                "the thread that renews this client's leases has failed repeatedly: see the "
                "standard error for the cause, and call connect() to create a new client"
            )
        before_start = self._before_start
        if before_start is not None:
            self._before_start = None
            before_start()
        try:
            self._worker.start()
        except RuntimeError:
            if not interpreter_ends():
                raise
        self.dropped = self._post

    def interpreter_exits(self) -> None:
        """Record that the interpreter is exiting, so destructors no longer start the thread."""
        self._is_exiting = True

    def stop(self, deadline: Deadline) -> None:
        """End the thread, after a last attempt at each cleanup.

        The caller makes these attempts itself if it is the heartbeat thread, or if that thread was
        never started.
        """
        self.stop_by = deadline
        if self._worker.started and not self._worker.is_current():
            self.wake()
            self.wait(deadline)
        else:
            self.cleanups.finish(deadline, self._backend.request_timeout_seconds)

    def forget(self) -> None:
        """In a forked child, make the thread end without doing its work, if it is a greenlet."""
        self.is_from_parent = True
        self.stop_by = Deadline(0.0)
        self.wake()

    def wait(self, deadline: Deadline) -> None:
        """Wait until the thread has ended or the deadline has passed."""
        while not self._worker.wait(deadline.left()) and deadline.left():
            pass  # the deadline has moved, because the thread is making progress

    def wait_for(self, request: CloseClient) -> None:
        """Wait until the thread has done the request or has ended, or until the deadline."""
        deadline = request.deadline
        while deadline.left() and not self._worker.wait(0.0):
            if request.done.wait(min(deadline.left(), MAILBOX_SECONDS)):
                break
        if self.stop_by is not None:
            self.wait(deadline)

    # --- taking work: called by the heartbeat thread

    def plan_wakeup(self, at_the_latest: float) -> None:
        """Decide when the thread wakes next."""
        with self._mutex:
            # A hold that begins during this calculation may be missed by it. The infinite time
            # makes that hold send mail.
            planned_at = self._wake_at
            self._wake_at = math.inf
            due = min(
                at_the_latest,
                self._requested_at,
                self._due_times.next_due(),
                self.cleanups.due,
                min(list(self._unsynced.values()), default=math.inf),
                self._connection_check_at or math.inf,
            )
            # An earlier plan is kept even if its hold is gone. Otherwise a lock that is acquired
            # and released in a loop would wake the thread every time.
            if planned_at > now_seconds():
                due = min(due, planned_at)
            self._wake_at = due

    def sleep(self, receive: Callable[[Mail], object]) -> None:
        """Sleep until the planned time or until mail arrives, and pass all mail to ``receive``.

        A wait in the mailbox would block all greenlets, so timed waits use the wakeup.
        """
        while self._mailbox.empty() and (seconds := self._wake_at - now_seconds()) > 0:
            if seconds == math.inf and not may_have_greenlets():
                mail = self._mailbox.get()
                if mail is not None:
                    receive(mail)
                break
            seconds = min(seconds, MAILBOX_SECONDS)
            self.stalls.heartbeat_sleeps(seconds)
            self._wakeup.wait(seconds)
            pause = self.stalls.heartbeat_woke()
            if pause is not None:
                self._log_if_harmless(pause)
        with self._mutex:
            if self._requested_at <= now_seconds():
                self._requested_at = math.inf
        while not self._mailbox.empty():
            mail = self._mailbox.get_nowait()
            if mail is not None:
                receive(mail)

    def _log_if_harmless(self, pause: Pause) -> None:
        """Log a pause, unless a lease has expired in it. The report of that loss describes it."""
        holds = self.holds()
        # An idle client may be frozen without harm, as serverless platforms do between requests.
        is_in_use = holds or self.next_due() != math.inf
        if is_in_use and all(hold.deadline > pause.ended_at for hold in holds):
            logger.warning("no lease could be renewed, because %s", str(pause))

    def take_due(self, now: float) -> list[Hold | Claim]:
        """Return the holds to renew and the claims to keep alive now."""
        with self._mutex:
            due = dict.fromkeys(self._due_times.take_due(now))
        for hold, sync_at in self._unsynced.copy().items():
            if sync_at <= now:
                # The hold is removed before it is checked, because its depth may change just now.
                self._unsynced.pop(hold, None)
                if hold.is_active() and not hold.is_synced:
                    due[hold] = None
        return list(due)

    def take_connection_check(self, now: float) -> bool:
        """Return True if it is time to check for broken connections, and plan the next check."""
        check_at = self._connection_check_at
        if check_at is not None and now < check_at:
            return False
        self._connection_check_at = None  # first, so that a hold that begins now sets it again
        if not self.next_holds():
            return False
        self._connection_check_at = now + CONNECTION_CHECK_SECONDS
        return True

    def next_due(self) -> float:
        """Return when the next renewal or keepalive is due, or infinity if none is scheduled."""
        with self._mutex:
            return self._due_times.next_due()

    def next_holds(self) -> list[Hold]:
        """Return the hold that is due next for each interval, ignoring those that never expire."""
        with self._mutex:
            return self._due_times.next_expiring_holds()
