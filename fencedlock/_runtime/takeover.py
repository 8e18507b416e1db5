"""Frees the lock of a process on this host that has ended, without waiting for its lease.

The id of each claim names its process. A waiter asks the server once who is before it, and from
then on only looks whether these processes still exist. Decision 17 has the reasons.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from fencedlock._core.backend import Detail
from fencedlock._core.claims import BoundLock, Claim
from fencedlock._errors import FencedLockError
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.interrupts import raise_if_handlers
from fencedlock._runtime.reporting import logger

if TYPE_CHECKING:
    from fencedlock._runtime.client_state import ClientState

LOOK_SECONDS = 0.05
"""The interval at which the processes before a waiting claim are looked at."""

FEW = 4
MAX_SLOWNESS = 5
"""With more than FEW processes before each claim, the interval grows, up to this factor."""

LOCKS_PER_LOOK = 500
CLAIMS_PER_LOOK = 5000
"""With more awaited locks or waiting claims than these, the interval grows in proportion."""

ASK_SECONDS = 0.5
"""How long the server has to say who holds a lock, and to free it."""


deputy_pid: int = 0
"""The process whose end frees the locks of this one, if that is another: see ``_cli/run.py``."""


def holder_has_ended(state: ClientState, claim: Claim) -> bool:
    """Return True if the server has told the claim of a holder whose process has ended."""
    holders = [neighbour_of(holder_id, state.client_id) for holder_id in claim.holder_id.split(",")]
    return state.takes_over and any(each.has_ended() for each in holders if each is not None)


def take_over(
    state: ClientState, bound: BoundLock, timeout_seconds: float = ASK_SECONDS, claim_id: str = ""
) -> list[Neighbour] | None:
    """Free the lock if the process of its holder has ended.

    Return the processes that may hold it before this claim, the last in the queue first. Return
    None if they are not known.
    """
    has_ended = cache(Neighbour.has_ended)  # one process may hold many permits
    try:
        info = bound.inspect(timeout_seconds, Detail.NO_LEASES)
        found = []
        for held in info.holders:
            holder = neighbour_of(held.owner, state.client_id)
            if holder is None or not has_ended(holder):
                found.append(holder)
            elif (
                info.kind == "lock"
                and bound.inspect(timeout_seconds, Detail.LOCK_HOLDER).owner != held.owner
            ):
                # It has passed the lock on before its end, perhaps with the same token.
                return take_over(state, bound, timeout_seconds, claim_id)
            elif bound.force_release(held.grant, timeout_seconds):
                text = "lock %r was taken from %s, token %d, because that process has ended"
                logger.warning(text, bound.name, held.holder.partition(" ")[0], held.token)
    except FencedLockError:
        return None
    waiters = [waiter.owner for waiter in info.waiters]
    # In a pool, a claim with a larger limit may overtake.
    ahead = waiters.index(claim_id) if claim_id in waiters and info.kind == "lock" else None
    found += [neighbour_of(each, state.client_id) for each in waiters[:ahead]]
    return [each for each in dict.fromkeys(reversed(found)) if each is not None]


class Watch:
    """Looks after the oldest waiting claim of each lock of a client. The heartbeat calls it."""

    def __init__(self, state: ClientState) -> None:
        self._state = state
        self._before: dict[Claim, list[Neighbour] | None] = {}
        """The processes that may get the lock before a claim. None until the server was asked."""
        self._pause_until: dict[object, float] = {}
        self._rest_until: dict[BoundLock, float] = {}
        """Until when a lock with many holders or waiters is read only if a process has ended."""
        self._looks = 0

    def look(self, now: float, spare_seconds: Callable[[], float]) -> float:
        """Free what has to be freed. Return the local time of the next call, or infinity."""
        state, known, turn = self._state, self._before, Deadline(LOOK_SECONDS)
        claims = list(state.claims.values())
        oldest = {claim.bound: claim for claim in reversed(claims) if claim.issued is not None}
        self._before = {claim: known.get(claim) for claim in oldest.values()}
        self._rest_until = {bound: at for bound, at in self._rest_until.items() if at > now}
        ended = self._ended_among([each for each in self._before.values() if each])
        for claim, before in self._before.items():
            if before is None:
                # Most waits are over before their second look, and cost no question.
                is_due = claim in known and claim.bound not in self._rest_until
            else:
                is_due = not ended.isdisjoint(before)
            server = state.backend.server_of(claim.bound)
            may_ask = turn.left() and now >= self._pause_until.get(server, 0.0)
            if may_ask and (is_due or holder_has_ended(state, claim)):
                found = self._ask(claim, min(ASK_SECONDS, spare_seconds() / 2))
                if found is None:
                    self._before[claim] = None
                    self._pause_until[server] = now + 4 * ASK_SECONDS
                else:
                    self._before[claim] = [each for each in found if each not in ended]
        if not claims:
            return float("inf")
        return now + LOOK_SECONDS * self._slowness(len(claims))

    def _slowness(self, claim_count: int) -> float:
        """Return the factor by which looks are rarer, because turns are far or looks are costly."""
        fewest_before = min([len(each or ()) for each in self._before.values()], default=0)
        for_distance = min(fewest_before / FEW, MAX_SLOWNESS)
        for_locks = len(self._before) / LOCKS_PER_LOOK
        for_claims = claim_count / CLAIMS_PER_LOOK
        return max(1, for_distance, for_locks, for_claims)

    def _ask(self, claim: Claim, timeout_seconds: float) -> list[Neighbour] | None:
        claim.holder_id = ""
        began_at = time.thread_time()
        found = take_over(self._state, claim.bound, timeout_seconds, claim.id)
        work_seconds = time.thread_time() - began_at
        if work_seconds > LOOK_SECONDS / 10:
            self._rest_until[claim.bound] = now_seconds() + 100 * work_seconds
        return found

    def _ended_among(self, lists: list[list[Neighbour]]) -> set[Neighbour]:
        """Return the processes that were found to have ended.

        Only ``/proc`` tells of one that its parent has not collected yet, and that is slow to read.
        So it is read for the first two of each list, and for others in turn.
        """
        self._looks += 1
        suspects = {each for each in set().union(*lists) if not each.has_pid()}
        for processes in lists:
            suspects.update(processes[:2])
            suspects.add(processes[self._looks % len(processes)])
        return {each for each in suspects if each.has_ended()}


def identity() -> str:
    """Return by what other processes of this host can see that this one has ended.

    It is ``_place_pid_start``, or empty if the system does not tell that. Only Linux does.
    """
    pid = deputy_pid or os.getpid()
    try:
        return f"_{_place()}_{pid}_{int(_status(pid)[_START])}"
    except (OSError, LookupError, ValueError) as error:
        raise_if_handlers(error)
        return ""


def neighbour_of(claim_id: str, client_id: str) -> Neighbour | None:
    """Return the process of a claim, if it is another one than the client's, in the same place."""
    theirs, ours = _IDENTITY.match(claim_id), _IDENTITY.match(client_id)
    if theirs is None or ours is None or theirs[1] != ours[1] or theirs.groups() == ours.groups():
        return None
    return Neighbour(theirs[1], int(theirs[2]), int(theirs[3]))


class Neighbour(NamedTuple):
    """A process whose id means the same to it and to us."""

    place: str
    pid: int
    start: int
    """When it began, in ticks since the boot. A later process may get the same id."""

    def has_ended(self) -> bool:
        """Return True only if that is certain."""
        try:
            # The place is read again, because this machine may be a resumed copy by now.
            return not self._exists() and _place() == self.place
        except (OSError, LookupError, ValueError) as error:
            raise_if_handlers(error)
            return False

    def has_pid(self) -> bool:
        """Return True if any process has this id, even if it is another one or has ended."""
        try:
            os.kill(self.pid, 0)  # /proc may hide the processes of other users
        except OSError as error:
            raise_if_handlers(error)
            return not isinstance(error, ProcessLookupError)
        return True

    def _exists(self) -> bool:
        if not self.has_pid():
            return False
        status = _status(self.pid)
        is_zombie = status[_STATE] == b"Z" and int(status[_THREADS]) <= 1
        return int(status[_START]) == self.start and not is_zombie


_IDENTITY = re.compile(r"[0-9a-f]+_([0-9a-f]+)_(\d{1,9})_(\d+)")
_STATE, _THREADS, _START = 0, 17, 19
"""Fields of ``/proc/PID/stat`` after the name of the program: see proc(5)."""


def _read(path: str) -> bytes:
    descriptor = os.open(path, os.O_RDONLY)  # a file object would warn after an interrupt
    try:
        return os.read(descriptor, 1 << 18)
    finally:
        os.close(descriptor)


def _status(pid: int) -> list[bytes]:
    return _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()


def _place() -> str:
    """Return a digest of the host, its boot, and the namespaces of process ids and of time."""
    if int(Path("/proc/self").readlink().name) != os.getpid():
        raise LookupError("/proc is that of another namespace")
    time_namespace = Path("/proc/self/ns/time")
    parts = (
        os.uname().nodename,
        _read("/proc/sys/kernel/random/boot_id"),
        _read("/proc/stat").partition(b"btime")[2].split()[0],
        Path("/proc/self/ns/pid").stat().st_ino,
        time_namespace.exists() and time_namespace.stat().st_ino,
    )
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:16]
