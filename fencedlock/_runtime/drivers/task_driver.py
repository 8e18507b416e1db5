"""How a task acquires and releases a lock. ``thread_driver.py`` does the same for a thread."""

import asyncio
import math
import sys
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any, NoReturn

from fencedlock._core.claims import KEPT, Claim, Hold, Owner
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import ClaimResponse
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.process import finalizing_error
from fencedlock._runtime.callers.owners import current_owner, raise_if_no_task
from fencedlock._runtime.claims.acquiring import Acquisition, log_holder
from fencedlock._runtime.claims.deadlocks import raise_if_held_by_thread_of_loop
from fencedlock._runtime.claims.shutdown import (
    exit_error,
    let_callers_leases_expire,
    raise_if_client_closed,
)
from fencedlock._runtime.claims.withdrawing import (
    WITHDRAW_SECONDS,
    give_up,
    stop_waiting,
    withdraw_later,
    withdraw_seconds,
)
from fencedlock._runtime.drivers.loop_session import (
    Session,
    TaskWakeup,
    retrieve_exception,
    session_of,
)
from fencedlock._runtime.holds.context_holds import Slot
from fencedlock._runtime.holds.detaching import (
    begin_detaching,
    finish_detaching,
    raise_if_not_detachable,
    send_detachment,
)
from fencedlock._runtime.holds.executor_jobs import release_after_jobs, running_jobs
from fencedlock._runtime.holds.handle_record import HandleRecord
from fencedlock._runtime.holds.loss import lock_for_on_lost
from fencedlock._runtime.holds.releasing import (
    Outcome,
    begin_release,
    finish_release,
    release_in_background,
    release_lost,
    send_release_in_loop,
)
from fencedlock._runtime.state.client_state import ClientState
from fencedlock._runtime.state.endings import Ending
from fencedlock.errors import ConfigurationError, NotOwnedError


def acquire(
    record: HandleRecord, owner: Owner, slot: Slot, timeout_seconds: float, detached: str = ""
) -> Coroutine[Any, Any, bool]:
    """Acquire a lock that ``owner`` does not hold yet. The result is False if the time runs out.

    For the arguments, see :class:`Acquisition`.
    """
    if sys.is_finalizing():
        raise finalizing_error(record.entry.name)
    raise_if_no_task(record.entry.name)
    return TaskAcquisition(record, owner, slot, timeout_seconds, detached).run()


class TaskAcquisition(Acquisition):
    """The driver for tasks."""

    blocks_thread = False
    _wakeup: TaskWakeup

    def __init__(
        self, record: HandleRecord, owner: Owner, slot: Slot, timeout_seconds: float, detached: str
    ) -> None:
        super().__init__(record, owner, timeout_seconds, detached)
        try:
            self._session = session_of(record.state)
        except ConfigurationError:  # The client has ended during this call.
            raise_if_client_closed(record.state, record.entry.name)
            raise
        self.slot = slot
        self.session_id = self._session.client_id
        self.loop = self._session.loop_reference

    def raise_if_ended(self) -> None:
        if self.state.closed:
            self.raise_if_closed()

    def is_listening(self) -> bool:
        return self._session.listening

    def joins_at_once(self, claim: Claim) -> bool:
        # A fair claim always does, so that tasks are queued in the order in which they called.
        return claim.fair or self._session.listening

    async def listen(self, claim: Claim, timeout_seconds: float) -> None:
        await self._session.listen(timeout_seconds, claim.give_up_at)

    def send(self, claim: Claim, join: bool, timeout_seconds: float) -> Awaitable[ClaimResponse]:
        return self._session.calls.acquire(claim, join, timeout_seconds)

    def prepare_to_sleep(self, claim: Claim) -> None:
        entry = self.record.entry
        if (entry.holds or claim.shared) and not claim.detached:
            raise_if_held_by_thread_of_loop(entry, claim)
        self._wakeup = TaskWakeup(self._session)
        claim.sleeps_on(self._wakeup)

    async def sleep(self, claim: Claim, seconds: float, *, at_server: bool) -> None:
        await self._wakeup.wait(seconds)
        self.raise_if_ended()

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def stop_at_exit(self) -> None:
        if self._previous is None and not self._owner.is_candidate:
            raise exit_error(self.record.entry.name)  # An exit handler may wait for this new call.
        let_callers_leases_expire()
        await asyncio.sleep(math.inf)

    def keep_alive(self, claim: Claim) -> None:
        self._session.keep_alive(claim)

    def log_holder(self, claim: Claim, inherited: list[Hold]) -> None:
        session = self._session
        log = partial(log_holder, self.state, claim, current_owner(), inherited)
        logging = session.in_thread(claim.bound, log)
        session.start(logging).add_done_callback(retrieve_exception)

    async def call(self, function: Callable[..., object], claim: Claim) -> None:
        await self._session.in_thread(claim.bound, function, self.state, claim.bound)

    async def withdraw(self, claim: Claim) -> None:
        withdrawn = self._begin_withdrawal(claim)
        if withdrawn is not None:
            await asyncio.wait((withdrawn,), timeout=WITHDRAW_SECONDS)

    def withdraw_after_error(self, claim: Claim, error: BaseException) -> None:
        self._begin_withdrawal(claim)  # a cancelled task must not wait for the server

    def _begin_withdrawal(self, claim: Claim) -> asyncio.Future[None] | None:
        """End a claim, and begin to withdraw it without waiting for the server.

        Returns:
            A future that is done when the withdrawal has ended, or None if the loop sends nothing.
        """
        state = self.state
        session = self._session
        is_loop_gone = session.closed or session.loop.is_closed() or state.is_from_parent(claim)
        if not claim.may_exist or is_loop_gone:
            give_up(state, claim, reachable=False)
            return None
        stop_waiting(state, claim)
        ended: asyncio.Future[None] = session.loop.create_future()
        ending = state.endings.begin(claim, session.loop)

        def on_end(succeeded: bool) -> None:
            if not succeeded:
                withdraw_later(state, claim)
            state.endings.finish(ending)
            state.unregister(claim)
            session.finish(ended)

        session.calls.withdraw(claim, withdraw_seconds(state, claim), on_end)
        return ended


class Release:
    """A release that has already begun. Await it to learn whether the lock had been lost.

    There is no mutex. Any thread may set ``_error`` and then ``_done`` through :meth:`end`. A task
    appends to ``_waiters`` and then checks ``_done`` again, so it cannot miss the end.
    """

    __slots__ = ("_done", "_error", "_session", "_waiters")

    def __init__(self, session: Session | None) -> None:
        self._session = session
        self._done = False
        self._error: BaseException | None = None
        self._waiters: list[asyncio.Future[None]] = []

    @classmethod
    def ended(cls, error: BaseException | None) -> Release:
        """Return a release that has already ended, with this error if there is one."""
        release = cls(None)
        release.end(error)
        return release

    def end(self, error: BaseException | None) -> None:
        """Record that the release has ended, and wake whoever awaits it. Any thread may call it."""
        self._error = error
        self._done = True
        for waiter in self._waiters:
            assert self._session is not None
            self._session.finish(waiter)

    def __await__(self) -> Generator[Any]:
        if not self._done:
            assert self._session is not None
            waiter = self._session.loop.create_future()
            self._waiters.append(waiter)
            if not self._done:  # another thread may have ended the release in the meantime
                yield from waiter
        error = self._error
        try:
            if error is not None:
                raise error
        finally:
            del error  # avoids a reference cycle through the traceback

    def __bool__(self) -> NoReturn:
        raise TypeError("release() has no result to test as true or false: await it")


def release(
    record: HandleRecord, session: Session | None, hold: Hold, keep_seconds: float
) -> Release:
    """End a hold at its outermost release, and begin to send the request.

    Without a ``session``, the heartbeat sends the request. The lock stays closed to everybody for
    ``keep_seconds`` afterwards.
    """
    state = record.state
    is_doubtful = hold.state is not LeaseState.HELD or now_seconds() >= hold.deadline
    if is_doubtful and release_lost(state, hold):
        return Release.ended(record.error_of_release(hold))
    if running_jobs and release_after_jobs(state, hold, keep_seconds):
        return Release.ended(None)
    pending = Release(session)
    try:
        if keep_seconds:
            hold.leave_to(KEPT, keep_seconds, now_seconds())
        if not begin_release(state, hold):
            pending.end(None)
        elif session is None:
            release_in_background(state, hold)
            pending.end(None)
        else:
            lock = lock_for_on_lost(state, hold)
            ending = state.endings.begin(hold.claim, session.loop)
            on_end = partial(_finish_release, record, hold, pending, ending, lock)
            send_release_in_loop(state, hold, session.calls, on_end)
    except BaseException:  # Interrupts: finish later.
        if hold.state is not LeaseState.LOST:
            hold.state = LeaseState.RELEASED
        state.scheduler.dropped(hold)
        raise
    return pending


def _finish_release(
    record: HandleRecord,
    hold: Hold,
    pending: Release,
    ending: Ending,
    _kept_alive: object,
    outcome: Outcome,
) -> None:
    try:
        finish_release(record.state, hold, outcome)
        record.state.endings.finish(ending)
    finally:  # The task must go on even after an interrupt.
        pending.end(record.error_of_release(hold) if hold.state is LeaseState.LOST else None)


async def detach(state: ClientState, hold: Hold, lease_seconds: float) -> str:
    """Detach a hold, which the server then keeps for ``lease_seconds``. Return its secret."""
    session = session_of(state)
    raise_if_not_detachable(state, hold)
    try:
        secret = begin_detaching(state, hold, lease_seconds)
        finish_detaching(
            state, hold, await session.in_thread(hold.bound, send_detachment, state, hold)
        )
    except NotOwnedError:
        raise
    except BaseException:  # nobody has received the secret
        release_in_background(state, hold)
        raise
    return secret
