"""How a client begins and ends: when it is closed, when the process forks, and when it exits.

Closing and exiting follow one rule: a hold is never released while its holder may still be running.
Both withdraw all claims, release the holds that are not *in use*, and ask leaders to step down.
They differ in which holds are in use. If any hold remains, the client keeps its threads and
connections, and a closed client ends after the last release.
"""

import atexit
import os
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from fencedlock._core.backend import BackendFactory
from fencedlock._core.claims import Hold, Owner
from fencedlock._core.leases import CLOSED_REASON, EXITING_REASON, FORKED_REASON, LeaseEvent
from fencedlock._platform import log
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.imports import resolve_lazy_imports
from fencedlock._platform.interrupts import Event, wait_without_mutexes
from fencedlock._platform.log import logger
from fencedlock._platform.process import in_child, is_unsafe_child, reset_if_forked
from fencedlock._platform.threads import refuse_new_workers
from fencedlock._platform.waits import sleep
from fencedlock._runtime.callers.owners import TaskOwner, current_owner, running_loop, this_thread
from fencedlock._runtime.claims.withdrawing import displace
from fencedlock._runtime.holds.loss import ask_to_step_down, report_lost
from fencedlock._runtime.holds.releasing import forget, release_in_bulk
from fencedlock._runtime.state.callbacks import Callbacks
from fencedlock._runtime.state.cleanups import Renew, renew_nothing
from fencedlock._runtime.state.client_state import ClientState, all_states
from fencedlock._runtime.state.scheduler import CloseClient, Scheduler
from fencedlock._runtime.upkeep.heartbeat import Heartbeat
from fencedlock.errors import ConfigurationError

if TYPE_CHECKING:
    from multiprocessing.util import Finalize

CLOSE_SECONDS = 5.0
"""How long closing a client waits for a server that does not respond.

At exit, this is the time for all clients together, including their callbacks.
"""

SESSION_SECONDS = 0.5
"""How long closing a client waits for an event loop to close its connections."""

STEP_DOWN_SECONDS = 0.5
"""How long closing a client waits for leaders to stop, because the process may be killed next."""

CLEANUP_SECONDS = 1.0
"""The part of :data:`CLOSE_SECONDS` that the wait for other threads leaves to the last cleanups."""

POLL_SECONDS = 0.002
"""The interval at which closing a client checks whether releases in other threads have finished."""

MAX_LOGGED_NAMES = 20
"""How many of the locks that stay in use are named in the warning."""

_child_hooks: dict[tuple[str, int], Finalize] = {}
"""The hook for the end of a child process, by package and process id."""


def open_client(
    make_backend: BackendFactory,
    *,
    ttl: float,
    outage_timeout: float,
    callbacks: Callbacks,
    takes_over: bool,
) -> ClientState:
    """Return the state of a new client. See :class:`ClientState` for the arguments.

    Raises:
        ConfigurationError: The backend cannot support leases as long as ``ttl``.
    """
    state = ClientState(
        make_backend,
        ttl=ttl,
        outage_timeout=outage_timeout,
        callbacks=callbacks,
        takes_over=takes_over,
        run_heartbeat=_run_heartbeat,
        before_heartbeat=_release_at_end_of_multiprocessing_child,
    )
    try:
        state.raise_if_forgotten(ttl)
    except ConfigurationError:
        drop(state)
        raise
    _release_at_end_of_celery_child()
    resolve_lazy_imports()
    return state


def _run_heartbeat(state: ClientState, scheduler: Scheduler) -> None:
    def end() -> None:
        _end(state, Deadline(CLOSE_SECONDS))

    Heartbeat(state, scheduler, partial(_wind_down, state), end).run()


# --- closing


def close(state: ClientState, others: list[ClientState]) -> None:
    """Close a client, and release only the holds whose owner has ended. This may block.

    Args:
        state: The client. If it was closed before, nothing happens.
        others: The closed clients that still serve some callers of this client.
    """
    reset_if_forked()
    if not (state.closed and (state.is_draining or state.has_ended)):
        _close([state, *others], lambda hold: hold.owner.alive())


def close_by_force(state: ClientState) -> None:
    """Close a client now, and take all locks from their holders. This is only for test runs."""
    reset_if_forked()
    state.ending()
    _close([state], _is_never_in_use)


def _close(states: list[ClientState], is_in_use: Callable[[Hold], bool]) -> None:
    """Close the clients, and wait until only the holds in use are left."""
    deadline = Deadline(CLOSE_SECONDS)
    for state in states:
        state.closing()
        # A finalizing interpreter has stopped the heartbeat for good.
        if not (sys.is_finalizing() and state.scheduler.started):
            # The heartbeat ends a client that was closed before, once its releases are complete.
            may_end = state.is_ending or not state.is_draining
            closer = current_owner()
            request = CloseClient(deadline, is_in_use, closer, Event(), may_end, running_loop())
            _send_close(state, request)
    log.flush()


def _send_close(state: ClientState, request: CloseClient) -> None:
    """Carry out the request, and wait for that.

    Interrupts: finish later. If there is anything to release, the heartbeat thread does it.
    """
    state.scheduler.close_client(request)
    if state.is_busy():
        with suppress(RuntimeError):  # the system cannot start another thread
            state.scheduler.start()
    if state.scheduler.started:
        wait_without_mutexes(partial(state.scheduler.wait_for, request))
    else:
        _wind_down(state, request)
    if state.is_ending and (session := state.sessions.get(request.blocked_loop)):
        session.close_from_outside(0.0)


def drop(state: ClientState) -> None:
    """Close a client that has been garbage-collected, without waiting or taking a mutex."""
    if state.at_exit or state.has_ended or state.is_draining:  # A draining client ends by itself.
        return
    state.ending()
    if state.scheduler.started:
        request = CloseClient(Deadline(CLOSE_SECONDS), _is_never_in_use, None, Event())
        state.scheduler.close_client(request)
        return
    for session in state.all_sessions():  # without a heartbeat thread, nothing is held
        session.close_soon()
    state.backend.close(0.0)


def _is_never_in_use(_hold: Hold) -> bool:
    return False


def _wind_down(state: ClientState, request: CloseClient, renew: Renew = renew_nothing) -> None:
    """Withdraw all claims, release the holds that are not in use, and end the client if it is idle.

    The deadline restarts whenever the server responds, so only a silent server runs into it. The
    heartbeat passes ``renew``, because its own loop stands still during this call.
    """
    if not (state.has_ended or request.done.is_set()):
        state.backend.prepare_to_close()
        _withdraw_claims(state, request.deadline, renew)
        _end_holds(state, request, renew)
        if request.may_end and state.try_ending():
            _end(state, request.deadline, request.blocked_loop)
        else:
            _go_on(state, request.deadline, renew)
    request.done.set()


def _withdraw_claims(state: ClientState, deadline: Deadline, renew: Renew) -> None:
    silent: set[Hashable] = set()
    for claim in list(state.claims.values()):
        renew()
        server = state.backend.server_of(claim.bound)
        if displace(state, claim, reachable=server not in silent):
            deadline.restart()
        else:
            silent.add(server)


def _end_holds(state: ClientState, request: CloseClient, renew: Renew) -> None:
    """Release the holds that are not in use, and wait for those that their owners are releasing."""
    with state.mutex:
        holds = state.scheduler.holds()
    awaited: list[Hold] = []
    by_server: dict[Hashable, list[Hold]] = defaultdict(list)
    for hold in holds:
        is_being_released = not hold.is_with_owner()  # Read it once, because it can change.
        if is_being_released and not _is_blocked_by_closer(hold, request):
            awaited.append(hold)  # Its owner still needs the connections.
        elif not is_being_released and request.is_in_use(hold):
            if hold.owner.is_candidate and ask_to_step_down(state, hold, _reason(state)):
                awaited.append(hold)
        elif _take_away(state, hold, request.closer):
            by_server[state.backend.server_of(hold.bound)].append(hold)
            request.deadline.restart()
    fraction = 1 / (1 + len(by_server))  # a silent server must leave time for the others
    for released in by_server.values():
        release_in_bulk(state, released, request.deadline, fraction, renew)
    _wait_for_releases(state, awaited, request.deadline, renew)


def _is_blocked_by_closer(hold: Hold, request: CloseClient) -> bool:
    """Return True if a release can't finish, because its own thread is closing the client.

    That happens in a signal handler, and in a task that blocks its event loop.
    """
    holder = hold.acquirer or hold.owner
    return request.closer is not None and holder.thread is request.closer.thread


def _take_away(state: ClientState, hold: Hold, closer: Owner | None) -> bool:
    """End a hold in this process. Return True if the caller must release it on the server."""
    holder = hold.acquirer or hold.owner
    if not hold.is_with_owner():
        hold.claim.close()  # the interrupted release must not pass the lock on any more
        forget(state, hold)
    elif state.is_ending and closer not in (None, holder) and holder.alive():  # closed by force
        report_lost(state, hold, LeaseEvent.NOT_OURS, CLOSED_REASON)
    else:
        if hold.owner.is_candidate:
            hold.ask_to_step_down(_reason(state))
        forget(state, hold)
        # Many programs hold a lock for as long as they run.
        report = logger.info if state.at_exit else logger.warning
        report("lock %r is being released, because %s", hold.bound.name, _reason(state))
    return now_seconds() < hold.deadline and not hold.is_settled


def _reason(state: ClientState) -> str:
    return EXITING_REASON if state.at_exit else CLOSED_REASON


def _wait_for_releases(
    state: ClientState, holds: list[Hold], deadline: Deadline, renew: Renew
) -> None:
    """Wait until these holds are released. A release has to begin within the time for leaders."""
    step_down = Deadline(STEP_DOWN_SECONDS)

    def is_awaited(hold: Hold) -> bool:
        if not hold.is_with_owner():
            return state.scheduler.has(hold)
        return hold.must_step_down and step_down.left() > 0

    while (holds := list(filter(is_awaited, holds))) and deadline.left() > CLEANUP_SECONDS:
        unanswered = [hold for hold in holds if not hold.is_settled]
        renew()
        sleep(POLL_SECONDS)
        if True in [hold.is_settled for hold in unanswered]:
            deadline.restart()


def _go_on(state: ClientState, deadline: Deadline, renew: Renew) -> None:
    """Leave the client running for the holds that are in use, and name them in the log."""
    if state.at_exit:
        state.scheduler.cleanups.finish(deadline, state.backend.request_timeout_seconds, renew)
        text = (
            "the process is exiting, but other threads have not released these locks, so their "
            "leases are left to expire: %s"
        )
    else:
        text = "the client was closed, but these locks stay held until they are released: %s"
    names = sorted({repr(hold.bound.name) for hold in state.active_holds()})
    if len(names) > MAX_LOGGED_NAMES:
        names[MAX_LOGGED_NAMES:] = [f"and {len(names) - MAX_LOGGED_NAMES} more"]
    if names and not state.is_draining:
        logger.warning(text, ", ".join(names))
    state.backend.resume()
    state.draining()


def _end(state: ClientState, deadline: Deadline, blocked_loop: object = None) -> None:
    """Stop the threads and close the connections of a client that holds nothing."""
    state.backend.prepare_to_close()
    # The sessions are closed first, because they leave their unfinished work to the heartbeat.
    for loop, session in state.sessions.copy().items():
        seconds = 0.0 if loop is blocked_loop else min(SESSION_SECONDS, deadline.left())
        session.close_from_outside(seconds)
    state.scheduler.stop(deadline)
    state.backend.close(deadline.left())
    state.ended()


# --- forking


def become_child(state: ClientState) -> None:
    """Turn the copy of a client in a forked child into a separate client that holds nothing.

    Greenlets and event loops go on running in the child, so every hold is lost and every claim is
    closed, and their owners are told. The parent's backend and heartbeat send nothing any more.
    """
    state.backend.forget_connections()
    state.scheduler.forget()
    for session in state.all_sessions():
        session.close_soon()
    for hold in state.scheduler.holds():
        hold.happened(LeaseEvent.FORKED, FORKED_REASON)
        hold.leave_tokens_valid()
    for claim in state.registered_claims():
        claim.close()
        claim.wake()
    if state.closed:
        state.ending()
        state.ended()
        return
    state.reset_after_fork()


def _become_children() -> None:
    for state in all_states:
        state.forget_callback_threads()
        if state.statistics is not None:  # The next default client continues a closed one's.
            state.statistics.reset()
        if not state.has_ended:
            become_child(state)


in_child("clients", _become_children)


# --- exiting

# Exit handlers run in reverse order, so this one runs after release_all.
atexit.register(refuse_new_workers)


@atexit.register
def release_all(**_: object) -> None:
    """Release the calling thread's holds in all clients, because the process is exiting."""
    release_at_exit(list(all_states))


def release_at_exit(states: list[ClientState]) -> None:
    """Release the holds of the exiting thread, and wait for callbacks and log messages.

    The heartbeat threads work concurrently, so that a silent server does not delay the releases at
    other servers. A client that has ended is reset, because later exit handlers may still use it.
    Any other client renews its leases until the process is gone.
    """
    if is_unsafe_child():
        return  # All holds are those of the parent.
    reset_if_forked()
    exiting = this_thread.owner
    deadline = Deadline(CLOSE_SECONDS)
    is_in_use = partial(_is_in_use_at_exit, exiting)
    may_end = not _other_threads()  # Unlike daemon threads, they may acquire a lock at any moment.
    requests = {
        state: CloseClient(deadline, is_in_use, exiting, Event(), may_end)
        for state in states
        if _needs_exit(state, is_in_use)
    }
    for state, request in requests.items():
        state.exiting()
        state.scheduler.close_client(request)
    for state in states:
        callback_threads = state.callback_threads
        if state in requests:
            state.scheduler.wait_for(requests[state])
            _wind_down(state, requests[state])  # in case there is no heartbeat, or it is stuck
        if state.has_ended and not state.closed:
            state.reset()
        callback_threads.wait(deadline)
    log.flush()


def _needs_exit(state: ClientState, is_in_use: Callable[[Hold], bool]) -> bool:
    """Return False if there is nothing to do. A worker process runs several of our hooks."""
    if state.at_exit and state.is_draining:
        return not all(map(is_in_use, state.active_holds()))
    return not state.has_ended


def _is_in_use_at_exit(exiting: Owner, hold: Hold) -> bool:
    """Return True if a hold was acquired in another thread, and its owner has not ended."""
    holder = hold.acquirer or hold.owner
    has_moved = isinstance(holder, TaskOwner) and holder.is_running_elsewhere()
    return (holder.thread is not exiting or has_moved) and hold.owner.alive()


def _other_threads() -> list[threading.Thread]:
    """Return the running threads that are not daemons, except the caller."""
    running = [each for each in threading.enumerate() if not each.daemon and each.is_alive()]
    caller = threading.get_ident()
    return [each for each in running if each.ident != caller]


def _release_at_end_of_celery_child() -> None:
    """Hook into the end of a Celery worker, which calls ``os._exit`` and no exit handler."""
    signals = sys.modules.get("celery.signals")
    if signals is not None:
        signals.worker_process_shutdown.connect(release_all, weak=False, dispatch_uid="fencedlock")


def _release_at_end_of_multiprocessing_child() -> None:
    """Hook into the end of a multiprocessing child, which runs none of its parent's exit handlers.

    billiard is Celery's fork of multiprocessing. Its children do not wait for their threads.
    """
    for package in ("multiprocessing", "billiard"):
        processes = sys.modules.get(f"{package}.process")
        util = sys.modules.get(f"{package}.util")
        if processes is None or util is None:
            continue
        key = (package, os.getpid())
        is_hooked = key in _child_hooks and _child_hooks[key].still_active()
        if not is_hooked and _is_child_process(processes.current_process()):
            _child_hooks[key] = util.Finalize(None, release_all, exitpriority=100)


def _is_child_process(process: object) -> bool:
    """Return True if multiprocessing or billiard may have started this process.

    This is the adapter for their private ``_parent_pid``; billiard has no ``parent_process()``. If
    the attribute is missing, every process counts as a child. A main process then releases its
    locks from multiprocessing's exit handler, which may run earlier than our own.
    """
    return getattr(process, "_parent_pid", "unknown") is not None
