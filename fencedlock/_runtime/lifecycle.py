"""What happens to a client when it is closed, when its process forks, and when that ends."""

from __future__ import annotations

import atexit
import sys
import time
import weakref
from collections import defaultdict
from functools import partial

from fencedlock._core.claims import Hold
from fencedlock._core.leases import CLOSED_REASON, LeaseEvent
from fencedlock._errors import FencedLockError
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.interrupts import wait_without_mutexes
from fencedlock._platform.process import in_child, reset_if_forked
from fencedlock._platform.threads import SharedWeakSet, wait_for_starting_threads
from fencedlock._runtime.callbacks import Calls
from fencedlock._runtime.client_state import ClientState, LockEntry, all_states
from fencedlock._runtime.heartbeat import Heartbeat
from fencedlock._runtime.holding import forget, release_later
from fencedlock._runtime.loss import report_lost
from fencedlock._runtime.owners import Owner, current_owner
from fencedlock._runtime.withdrawing import give_up

SESSION_SECONDS = 0.5
"""How long closing waits for an event loop to close its connections."""

LOOK_SECONDS = 0.002
"""How often closing looks whether releases that had begun are done."""


class LockTable(ClientState):
    """The locks of one client in one process."""

    heartbeat: Heartbeat
    closed: bool
    at_exit: bool

    def _begin(self) -> None:
        super()._begin()
        self.heartbeat = Heartbeat(self, self._starting, self._end_in_background)
        self._ended = False
        self._closer: Owner | None = None
        """The thread or task that closes the client. None if the interpreter ends."""
        self._will_close = False
        """True once a child of multiprocessing has been asked to release everything at its end."""

    def entry(self, name: str, part: str = "") -> LockEntry:
        """Return what all handles of this name share.

        Raises ConfigurationError for what can't be a name.
        """
        self.raise_if_closed()
        key = (name, part) if part else name
        with self.mutex:
            entry: LockEntry | None = self.entries.get(key) if isinstance(name, str) else None
            if entry is None:
                made = LockEntry(self, name)
                # A destructor may have made one meanwhile.
                entry = self.entries.setdefault(key, made)
            return entry

    # --- forks

    def become_child(self) -> None:
        """In a forked child, hold nothing, and be a client of its own."""
        for hold in self.heartbeat.holds():
            hold.happened(LeaseEvent.FORKED, "the process was forked, and the parent holds it")
        if self.statistics is not None:
            self.statistics.begin()
        waiting = list(self.claims.values())
        self.backend.forget_connections()
        self._begin_again()
        # If a signal handler has forked in the middle of a wait, the child's thread claims anew.
        for claim in waiting:
            claim.wake()

    def _begin_again(self) -> None:
        before = self.backend
        self._begin()
        self.backend.inherit(before)
        for entry in list(self.entries.values()):
            entry.holds = {}
            entry.bound = self.backend.bind_lock(entry.name)

    # --- the end

    def close(self) -> None:
        """Release all holds, end all waiting, and stop the threads. Closing twice does nothing.

        If there is anything to do, the heartbeat's thread does it, because no signal handler
        interrupts that thread.
        """
        reset_if_forked()
        self.closed, self._closer = True, current_owner()
        deadline = Deadline(CLOSE_SECONDS)
        for session in list(self.sessions.values()):
            if session.is_here():  # this loop runs no more until everything is closed
                session.close_from_outside(0.0)
        if self.heartbeat.started or self.claims or self.leaving:
            try:
                self.heartbeat.close_client(deadline)
                self.heartbeat.start()
            except RuntimeError:  # no thread can be started
                self._end(deadline)
            wait_without_mutexes(partial(self.heartbeat.wait, deadline))
        else:
            self._end(deadline)

    def begin_exit(self, deadline: Deadline) -> None:
        """Have the heartbeat's thread release everything, because the interpreter ends.

        The threads of all clients do so at the same time.
        """
        if not self.closed:
            self.at_exit = True
            self.heartbeat.close_client(deadline)

    def finish_exit(self, deadline: Deadline) -> None:
        """Wait until everything is released, or release it, and until callbacks have returned.

        Exit handlers that run later may lock, and find the client as it was at its beginning.
        """
        calls = self.calls
        if not self.closed:
            self.at_exit = True
            self.heartbeat.wait(deadline)
            self._end(deadline)
            self._begin_again()
        calls.wait(deadline)

    def drop(self) -> None:
        """Close everything because the client was collected. Waits for nothing, takes no mutex."""
        if self.heartbeat.started:
            self.heartbeat.close_client(Deadline(CLOSE_SECONDS))
        else:  # so nothing is held
            self.closed = True
            for session in list(self.sessions.values()):
                session.close_soon()
            self.backend.close(0.0)

    def _end_in_background(self, deadline: Deadline) -> None:
        """Release everything in the heartbeat's thread.

        The client was dropped or closed, or the interpreter ends.
        """
        if not self.at_exit:
            self.closed = True
        self._end(deadline)

    def _end(self, deadline: Deadline) -> None:  # noqa: C901 - one order of steps
        if self._ended:
            return
        silent = set()
        for claim in [*self.claims.values(), *self.leaving]:
            for hold in self.heartbeat.holds() if claim.has_entered else ():
                if hold.claim is claim:  # it must not be believed in after the withdrawal
                    self._take_away(hold)
            server = self.backend.server_of(claim.bound)
            if give_up(self, claim, reachable=server not in silent):
                deadline.restart()
            else:
                silent.add(server)
            claim.wake()
        by_server = defaultdict(list)
        for hold in self.heartbeat.holds():
            if self._take_away(hold):
                by_server[self.backend.server_of(hold.bound)].append(hold)
                deadline.restart()
        for holds in by_server.values():
            self._release_all(holds, deadline, 1 / (1 + len(by_server)))
        # What is left is being released by its owner just now, who needs a connection.
        while self.heartbeat.holds() and deadline.left() > 0:
            time.sleep(LOOK_SECONDS)
        # What their tasks could not end is ended by the heartbeat, before it stops.
        for session in list(self.sessions.values()):
            session.close_from_outside(min(SESSION_SECONDS, deadline.left()))
        self.heartbeat.stop(deadline)
        self.backend.close(deadline.left())
        self._ended = True

    def _take_away(self, hold: Hold) -> bool:
        """End a hold here, because the client closes. Return False if its owner releases it."""
        holder, closer = hold.acquirer or hold.owner, self._closer
        is_being_released = hold.siblings.get(hold.owner.id) is not hold
        # If the thread that releases it also closes the client, a signal handler does that in the
        # middle of the release, and waits for us.
        if is_being_released and (closer is None or holder.thread is not closer.thread):
            return False
        if is_being_released or closer is None or holder is closer or not holder.alive():
            if hold.owner.is_candidate and closer is not None and not is_being_released:
                hold.give_notice(CLOSED_REASON)  # a signal handler may close while the leader waits
            forget(self, hold)
        else:  # somebody still works under the lock, and has to learn that it is gone
            report_lost(self, hold, LeaseEvent.NOT_OURS, CLOSED_REASON)
        return now_seconds() < hold.deadline

    def _release_all(self, holds: list[Hold], deadline: Deadline, share: float) -> None:
        """Release the holds of one server. If it is silent, that takes this share of the time."""
        try:
            while holds:
                seconds = min(self.request_seconds(holds[0].lease_seconds), share * deadline.left())
                del holds[: self.backend.release_some(holds, seconds)]
                deadline.restart()
        except FencedLockError:
            for hold in holds:
                release_later(self, hold)  # the heartbeat tries them one by one, before it ends

    def _starting(self) -> None:
        """Prepare for the exit when the heartbeat starts: there may be holds to release then."""
        if not self._will_close:
            self._will_close = True
            end_with_multiprocessing_child(self)


def _become_children() -> None:
    for state in all_states:
        if state.closed:
            state.calls = Calls()  # the thread of the old ones is not in the child
        elif isinstance(state, LockTable):
            state.become_child()


in_child("clients", _become_children)


CLOSE_SECONDS = 5.0
"""How long closing a client waits for a server that does not answer.

The end of the interpreter waits so long for all clients together, and for their callbacks.
"""


tables: SharedWeakSet[LockTable] = SharedWeakSet()
"""All lock tables that may have something to release.

A table outlives its client while its threads run.
"""


# Exit handlers run in the reverse order, so this one comes after release_all.
atexit.register(wait_for_starting_threads)


@atexit.register
def release_all(**_: object) -> None:
    """Release the holds of all clients at the same time.

    A server that does not answer must not delay the releases at other servers.
    """
    _release(list(tables))


def _release(ending: list[LockTable]) -> None:
    reset_if_forked()
    deadline = Deadline(CLOSE_SECONDS)
    for table in ending:
        table.begin_exit(deadline)
    for table in ending:
        table.finish_exit(deadline)


def end_with_celery_child() -> None:
    """Make a process of Celery's pool release everything when it ends.

    Such a process ends by ``os._exit``, which runs no exit handlers.
    """
    signals = sys.modules.get("celery.signals")
    if signals is not None:
        signals.worker_process_shutdown.connect(release_all, weak=False, dispatch_uid="fencedlock")


def end_with_multiprocessing_child(table: LockTable) -> None:
    """Make a child of multiprocessing release the holds of this table when it ends.

    Such a child runs its finalizers when it ends, but before Python 3.13 no exit handlers.
    """
    for package in ("multiprocessing", "billiard"):  # billiard is Celery's
        processes = sys.modules.get(f"{package}.process")
        util = sys.modules.get(f"{package}.util")
        if processes is None or util is None:
            continue
        if getattr(processes.current_process(), "_parent_pid", None) is not None:
            util.Finalize(None, _release_if_alive, args=(weakref.ref(table),), exitpriority=100)


def _release_if_alive(table: weakref.ref[LockTable]) -> None:
    alive = table()
    if alive is not None:
        _release([alive])
