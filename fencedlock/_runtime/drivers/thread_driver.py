"""How a thread acquires and releases a lock. ``task_driver.py`` does the same for a task.

Interrupts: reentrant. Acquiring and releasing both record what they are working on, and a later
acquisition of that lock in the same thread ends that work first. See :func:`_end_interrupted`.
"""

import math
import sys
import threading
from collections.abc import Callable
from functools import partial

from fencedlock._core.claims import KEPT, Claim, Hold, Owner
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import ClaimResponse
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.greenlets import raise_if_patched_too_late
from fencedlock._platform.interrupts import wait_without_mutexes
from fencedlock._platform.process import finalizing_error
from fencedlock._platform.threads import is_service_thread
from fencedlock._platform.waits import is_main_thread, sleep
from fencedlock._platform.wakeup import Wakeup
from fencedlock._runtime.callers.owners import HasClaim, current_owner, this_thread
from fencedlock._runtime.claims.acquiring import Acquisition, log_holder
from fencedlock._runtime.claims.cancellation import Cancellation, raise_if_cancelled, subscribers_of
from fencedlock._runtime.claims.deadlocks import raise_if_deadlocked
from fencedlock._runtime.claims.shutdown import let_callers_leases_expire, must_stop_at_exit
from fencedlock._runtime.claims.withdrawing import displace, give_up
from fencedlock._runtime.holds.executor_jobs import claim_waits, release_after_jobs, running_jobs
from fencedlock._runtime.holds.handle_record import HandleRecord
from fencedlock._runtime.holds.releasing import (
    begin_release,
    finish_release,
    forget,
    raise_unless_none,
    release_lost,
    send_release,
)
from fencedlock._runtime.state.client_state import ClientState
from fencedlock.errors import BackendUnavailableError, WouldDeadlockError

FIRST_SLEEP_SECONDS = 0.1
"""The longest first sleep of a thread. Most waits end in it, so it skips two slow precautions."""

HANDLER_POLL_SECONDS = 0.1
"""The interval at which a waiting signal handler or finalizer polls the server.

Notifications may not reach it, because the call that it has interrupted may hold a mutex inside a
client library, such as gRPC.
"""


def acquire(
    record: HandleRecord,
    owner: Owner,
    timeout_seconds: float,
    cancel: Cancellation | None,
    detached: str = "",
) -> bool:
    """Acquire a lock that ``owner`` does not hold yet. Return False if the time runs out.

    For the arguments, see :class:`Acquisition`.
    """
    state = record.state
    name = record.entry.name
    raise_if_patched_too_late()
    if sys.is_finalizing():
        raise finalizing_error(name)
    if cancel is not None:
        raise_if_cancelled(cancel, name)

    in_progress = this_thread.owner.in_progress
    interrupted = in_progress.get(name)
    if interrupted is not None:
        _end_interrupted(state, interrupted)
    acquisition = ThreadAcquisition(record, owner, timeout_seconds, detached)
    if in_progress:
        acquisition.is_nested = True
    subscribers = None if cancel is None else subscribers_of(cancel)
    try:
        in_progress[name] = acquisition
        if subscribers is not None:
            acquisition.cancel = cancel
            subscribers[acquisition] = None
        acquisition.run().send(None)
    except StopIteration as end:
        is_acquired: bool = end.value
        return is_acquired
    finally:
        if interrupted is not None:
            in_progress[name] = interrupted
        elif name in in_progress:
            del in_progress[name]
        if subscribers and acquisition in subscribers:  # Interrupts: no call.
            del subscribers[acquisition]
    raise AssertionError("the driver for threads never suspends")


class ThreadAcquisition(Acquisition):
    """The driver for threads. Its coroutines block, and never suspend."""

    _has_slept = False
    _look_at = math.inf
    """When to ask the backend whether the holder waits for this thread."""
    _wakeup: Wakeup

    def wake(self) -> None:
        """End the wait for the lock or for a connection, because the caller has been cancelled."""
        claim = self.claim
        if claim is not None and not claim.has_entered:
            claim.close()
            claim.wake()

    def raise_if_ended(self) -> None:
        state = self.state
        if self.cancel is not None:
            raise_if_cancelled(self.cancel, self.record.entry.name)
        if state.at_exit and must_stop_at_exit(self.record.entry.name):
            _block_forever()
        if state.closed:
            self.raise_if_closed()

    def is_listening(self) -> bool:
        return self.state.listening

    def joins_at_once(self, claim: Claim) -> bool:
        return self.state.listening  # a client that never has to wait never subscribes

    async def listen(self, claim: Claim, timeout_seconds: float) -> None:
        self.state.listen(timeout_seconds)

    async def send(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        return claim.bound.acquire(claim, join, timeout_seconds)

    def prepare_to_sleep(self, claim: Claim) -> None:
        entry = self.record.entry
        if is_service_thread():
            raise WouldDeadlockError(
                f"can't wait for lock {entry.name!r} in a background thread of fencedlock, because "
                "that would stop the renewal of leases. The garbage collector may run a finalizer "
                "in any thread: let the finalizer pass its work to a thread of your own",
                lock=entry.name,
            )
        if (entry.holds or claim.shared) and not claim.detached:
            raise_if_deadlocked(entry, claim)
        claim_waits(claim)
        self._wakeup = Wakeup()
        claim.sleeps_on(self._wakeup)

    async def sleep(self, claim: Claim, seconds: float, *, at_server: bool) -> None:
        if self._has_slept and not self.is_nested and _interrupts_backend():
            self.is_nested = True
            if claim.queue is not None:  # its members may need the interrupted call's connection
                claim.queue.admit(claim)
        if at_server and self.state.backend.waiters_share_lease and is_main_thread():
            self._plan_keepalives(claim)
        wakeup = self._wakeup
        if self.is_nested and at_server:
            seconds = min(seconds, HANDLER_POLL_SECONDS)
            claim.request_poll()
        self.raise_if_ended()
        backend = self.state.backend
        until_look = math.inf if self.is_nested else self._look_at - now_seconds()
        if until_look <= 0:
            backend.raise_if_claimant_blocks(claim)
            self._look_at = now_seconds() + backend.deadlock_seconds
        elif self._has_slept:
            wait_without_mutexes(partial(wakeup.wait, min(seconds, until_look)))
        else:
            self._has_slept = True
            if claim.give_up_at == math.inf:
                self._look_at = now_seconds() + backend.deadlock_seconds
            wakeup.wait(min(seconds, FIRST_SLEEP_SECONDS))
        self.raise_if_ended()

    async def pause(self, seconds: float) -> None:
        wait_without_mutexes(partial(sleep, seconds))

    async def stop_at_exit(self) -> None:
        _block_forever()

    def _plan_keepalives(self, claim: Claim) -> None:
        """Schedule the keepalives now, because a signal handler may block this thread later.

        Other callers would keep the claim in its queue. Only a keepalive finds that it is stuck.
        """
        if self._kept_alive is not claim:
            self._kept_alive = claim
            self.state.scheduler.add(claim, max(0.0, claim.first_keepalive_at - now_seconds()))

    def keep_alive(self, claim: Claim) -> None:
        self.state.scheduler.add(claim, 0.0)

    def log_holder(self, claim: Claim, inherited: list[Hold]) -> None:
        log_holder(self.state, claim, current_owner(), inherited)

    async def call(self, function: Callable[..., object], claim: Claim) -> None:
        function(self.state, claim.bound)

    async def withdraw(self, claim: Claim) -> None:
        give_up(self.state, claim)

    def withdraw_after_error(self, claim: Claim, error: BaseException) -> None:
        give_up(self.state, claim, reachable=not isinstance(error, BackendUnavailableError))


def _block_forever() -> None:
    let_callers_leases_expire()
    threading.Event().wait()


def _interrupts_backend() -> bool:
    """Return True in a signal handler or finalizer that has interrupted a request of any kind."""
    frame = sys._getframe().f_back  # noqa: SLF001 - documented in spite of its underscore
    while frame is not None:
        if str(frame.f_globals.get("__name__")).startswith("fencedlock._backends."):
            return True
        frame = frame.f_back
    return False


def release(record: HandleRecord, hold: Hold, keep_seconds: float = 0.0) -> None:  # noqa: C901 - every release runs it
    """End a hold at its outermost release.

    If the server does not respond, the heartbeat retries the release and no error is raised.

    Args:
        record: The lock.
        hold: The hold to end.
        keep_seconds: How long the lock stays closed to everybody afterwards.

    Raises:
        LockLostError: The lease had already ended.
    """
    state = record.state
    name = record.entry.name
    is_doubtful = hold.state is not LeaseState.HELD or now_seconds() >= hold.deadline
    if is_doubtful and release_lost(state, hold):
        raise_unless_none(record.error_of_release(hold))
        return
    if state.at_exit and sys.is_finalizing():  # No request can be sent, so the lease has to expire.
        hold.state = LeaseState.RELEASED
        return
    if running_jobs and release_after_jobs(state, hold, keep_seconds):
        return
    in_progress = this_thread.owner.in_progress
    # Interrupts: no call.
    interrupted = in_progress[name] if name in in_progress else None
    try:
        if keep_seconds:
            hold.leave_to(KEPT, keep_seconds, now_seconds())
        in_progress[name] = hold
        if begin_release(state, hold):
            finish_release(state, hold, send_release(state, hold))
    except BaseException:  # Interrupts: finish later.
        if hold.state is not LeaseState.LOST:
            hold.state = LeaseState.RELEASED
        state.scheduler.dropped(hold)
        raise
    finally:
        if interrupted is not None:
            in_progress[name] = interrupted
        elif name in in_progress:
            del in_progress[name]
    if hold.state is LeaseState.LOST:
        raise_unless_none(record.error_of_release(hold))


def _end_interrupted(state: ClientState, interrupted: HasClaim) -> None:
    """End the acquisition or release that the caller, a signal handler or finalizer, interrupts.

    An interrupted acquisition starts over when the handler returns. An interrupted release finds
    its work done.
    """
    claim = interrupted.claim
    if claim is None or not claim.id.startswith(state.client_id):
        return  # it has not begun yet, or another client has a lock of the same name
    if not isinstance(interrupted, Hold):
        displace(state, claim)
        return
    hold = interrupted
    claim.close()  # the interrupted release must not pass the lock on any more
    forget(state, hold)
    if not hold.is_settled:
        finish_release(state, hold, send_release(state, hold))
