"""Decides which code may use a hold.

**A hold covers the code that acquired it, and the work that inherits that code's context, until the
hold ends. Covered code gets the token, and never that of a later hold. Only the owner reenters.**
A ``Lock`` object also gives its token to code that it was handed to. :func:`usable_holds` decides
that for every method and function that asks, and :func:`may_reenter` decides who is the owner.
A task's hold does not cover the finalizers that interrupt the task. See ``finalizers.py``.

Only this module touches what a context knows:

- Its *record* names the holds that it has acquired or inherited, and not their locks. It is a
  linked list in a context variable, so it needs no mutex, and costs the same to extend however long
  it is. A release removes its hold only from the releasing context. Work that was started earlier
  keeps its link, and is *stale* from then on.
- ``LockEntry.entered`` counts its levels, because one thread may interleave several requests.
"""

import math
import sys
import threading
import weakref
from collections.abc import Callable, Container, Coroutine, Sequence
from contextlib import AbstractContextManager
from contextvars import Context, ContextVar
from typing import Any, Protocol

from fencedlock._core.claims import Hold, Owner
from fencedlock._platform.greenlets import current_greenlet_id
from fencedlock._runtime.callers.finalizers import collected_at
from fencedlock._runtime.callers.owners import JobsOwner, current_owner, running_task, this_thread
from fencedlock._runtime.callers.pool_jobs import is_running
from fencedlock._runtime.state.client_state import LockEntry, entries_named

MIN_ROOM = 32
"""The fewest links that are added before those of ended holds are removed."""

MAX_ENCLOSING = 32
"""How many of its latest holds a context searches for one that encloses the caller."""

_REFUSED = -1
"""The depth of a context whose thread holds the lock for other work."""

type Slot = list[Any]
"""A weak reference to a hold, one to its handle, and the id of the thread or task that acquired it.

Until the grant, the only item is a weak reference to the coroutine that acquires the hold. A slot
whose id is None marks a release, and cancels the slot of its hold.
"""

type Record = tuple[Slot, Record, int] | None
"""A slot, the earlier links, and the room for further links. A named tuple would be slower."""

_latest: ContextVar[Record] = ContextVar("fencedlock", default=None)


class RunningJob(Protocol):
    """A call of ``run_in_executor()``. See ``executor_jobs.py``."""

    caller: Owner
    made_at: float


class _ThisThread(threading.local):
    job: Any = None


in_executor = _ThisThread()
"""``in_executor.job`` is the :class:`RunningJob` of the calling thread, or None."""


# --- the rule


def usable_holds(
    entries: Sequence[LockEntry], of_object: Hold | None = None
) -> list[tuple[LockEntry, Hold]]:
    """Return the holds whose tokens the caller gets: its own, or else the latest that covers it.

    Args:
        entries: The lock in each client and mode that may have such a hold.
        of_object: If the caller asks a lock object, what it could release through that object.
    """
    if of_object is not None:
        if of_object.owner.kind == "handle":
            return [] if is_stale(of_object) else [(entries[0], of_object)]
        if is_callers(entries[0], of_object) and not _is_of_interrupted_code(of_object):
            return [(entries[0], of_object)]
    caller = current_owner()
    if own := [(entry, hold) for entry in entries if (hold := _own_hold(entry, caller))]:
        return own
    record = current_record()
    while record is not None:
        slot, record, _room = record
        hold = _hold_in(slot)
        for entry in entries:
            if hold and entry.holds.get(hold.owner.id) is hold and _covers(hold, caller):
                return [(entry, hold)]
    return []


def usable_holds_named(name: str) -> list[Hold]:
    """Like :func:`usable_holds`, for all clients of the process."""
    return [hold for _, hold in usable_holds(entries_named(name))]


def _own_hold(entry: LockEntry, caller: Owner) -> Hold | None:
    """Return the hold that the caller owns, or that is lent to it or to its thread."""
    hold = entry.holds.get(caller.id)
    if hold is None and caller.thread is not None:
        of_thread = entry.holds.get(caller.thread.id)
        hold = of_thread if of_thread and of_thread.owner is not caller.thread else None
    if hold is None or _is_of_interrupted_code(hold):
        return None
    return hold if may_reenter(entry, hold) else None


def _is_of_interrupted_code(hold: Hold) -> bool:
    """Return True if the caller is a finalizer, and a task had this hold before the collection.

    A blocking lock's hold may be the finalizer's own, as in an abandoned generator's ``with``.
    """
    if hold.claim.loop is None or hold.claim.first_sent_at >= collected_at.get():
        return False
    handle = hold.handle()
    return not (
        handle is not None and handle.serves_stream and handle.lent_at >= collected_at.get()
    )


def note_reentered(hold: Hold) -> None:
    """Let a finalizer that reenters a hold count as the code that it has interrupted."""
    if _is_of_interrupted_code(hold):
        collected_at.set(-math.inf)


def _covers(hold: Hold, caller: Owner) -> bool:
    """Return False if the hold serves other work, even if it is in the caller's context."""
    if _is_of_interrupted_code(hold):
        return False
    job: RunningJob | None = in_executor.job
    if isinstance(hold.owner, JobsOwner):
        return job in hold.owner.jobs
    handle = hold.handle()
    if handle is not None and handle.serves_stream:  # It shares its consumer's context.
        return job is not None and job.caller is handle.borrower and job.made_at >= handle.lent_at
    acquirer = hold.acquirer or hold.owner
    pool_job = hold.pool_job
    if pool_job is not None and acquirer is caller.thread and _shares_context_of_worker():
        return is_running(pool_job)
    return hold.covers_others or acquirer is caller or (job is not None and acquirer is job.caller)


def is_stale(latest: Hold) -> bool:
    """Return True if the caller was started under an earlier hold of this object."""
    caller = current_owner()
    is_acquirer = (latest.acquirer or latest.owner) is caller  # It may hold thousands of locks.
    slots = _slots(current_record(), MAX_ENCLOSING if is_acquirer else sys.maxsize)
    for slot in _unreleased(slots):
        if len(slot) > 1 and slot[1] is latest.handle:
            takes_turns = slot[2] == caller.id and not is_acquirer  # with another thread or task
            return slot[0]() is not latest and not takes_turns
    return False


def is_callers(entry: LockEntry, hold: Hold) -> bool:
    """Return False if the calling thread has this hold, but on behalf of another context."""
    if hold.claim.owner.kind != "thread":
        is_lent_here = hold.greenlet_id and hold.acquirer is current_owner()
        return not is_lent_here or hold.greenlet_id == current_greenlet_id()
    claim_id, depth = entry.entered.get()
    if claim_id == hold.claim.id and depth >= hold.depth:
        return True
    # A thread that runs an event loop holds its locks on behalf of all tasks.
    return current_owner().kind == "task"


def may_reenter(entry: LockEntry, hold: Hold) -> bool:
    """Like :func:`is_callers`, but also False if an earlier job of a pool has left the hold.

    A later job may use that hold's lock object and release it, as in a pool of one thread.
    """
    job = hold.pool_job
    return (job is None or is_running(job)) and is_callers(entry, hold)


# --- the levels of the calling context


def note_entered(entry: LockEntry, hold: Hold) -> None:
    """Record that the calling context has all levels of this hold."""
    entry.entered.set((hold.claim.id, len(hold.levels)))


def note_nested(entry: LockEntry, hold: Hold) -> None:
    """Record that the calling context is about to add a level to this hold."""
    claim_id, depth = entry.entered.get()
    # The context is one level ahead if the caller has interrupted a nested acquisition.
    if claim_id != hold.claim.id or depth < len(hold.levels):
        depth = hold.depth
    entry.entered.set((hold.claim.id, depth + 1))
    note_reentered(hold)


def note_left(entry: LockEntry) -> None:
    """Record that the calling context has released a nested level."""
    claim_id, depth = entry.entered.get()
    entry.entered.set((claim_id, max(0, depth - 1)))


def note_refused(entry: LockEntry, hold: Hold) -> None:
    """Record a refused acquisition, so that the ``finally`` block of its caller can't release."""
    if entry.entered.get()[0] != hold.claim.id:
        entry.entered.set((hold.claim.id, _REFUSED))


def was_refused(entry: LockEntry, hold: Hold) -> bool:
    """Return True if the calling context has failed to reenter the hold, and can't release it."""
    claim_id, depth = entry.entered.get()
    return depth == _REFUSED and claim_id == hold.claim.id


# --- the record


def add_hold(hold: Hold, slot: Slot | None = None) -> None:
    """Add a hold to the record of the calling context, or to the slot that awaits it."""
    items = [weakref.ref(hold), hold.handle, (hold.acquirer or hold.owner).id]
    if slot is None:
        _add(items)
    else:
        slot[:] = items


def remove_hold(hold: Hold) -> None:
    """Record a release, so that the work which the calling context starts later is not stale."""
    if hold.owner.kind == "handle" and hold.acquirer is not current_owner():
        return  # Work that has released the hold which it was handed is stale, too.
    record = _latest.get()
    if record is None or record[0][0]() is not hold:
        _add([weakref.ref(hold), hold.handle, None])
        return
    _slot, earlier, room = record
    # The link is copied, because the original may have no room, or be a worker's inheritance.
    _latest.set(earlier and (earlier[0], earlier[1], max(earlier[2], room + 1)))


def with_slot[R](
    acquire: Callable[..., Coroutine[Any, Any, R]], *arguments: object
) -> Coroutine[Any, Any, R]:
    """Return ``acquire(slot, *arguments)``, where ``slot`` is a new one in the caller's record.

    ``asyncio.gather()`` runs a coroutine in a copy of the context, so the caller would not see a
    link that the coroutine adds.
    """
    slot: Slot = []
    coroutine = acquire(slot, *arguments)
    slot.append(weakref.ref(coroutine))
    _add(slot)
    return coroutine


def _add(slot: Slot) -> None:
    earlier = current_record()
    room = MIN_ROOM if earlier is None else earlier[2]
    if not room:
        kept = _needed(_slots(earlier))
        room = max(MIN_ROOM, len(kept))  # enough to pay for the next removal
        earlier = None
        for each in reversed(kept):
            earlier = (each, earlier, 0)
    _latest.set((slot, earlier, room - 1))


def _needed(slots: list[Slot]) -> list[Slot]:
    """Return the slots of holds and acquisitions in progress, and those that make code stale."""
    needed = []
    seen = set()
    for slot in _unreleased(slots):
        target = slot[0]()
        if len(slot) == 1:
            is_needed = target is not None
        else:
            is_held = target is not None and (target.is_active() or target.is_with_owner())
            is_latest = id(slot[1]) not in seen and slot[1]() is not None
            is_needed = is_held or is_latest
            seen.add(id(slot[1]))
        if is_needed:
            needed.append(slot)
    return needed


def _unreleased(slots: list[Slot]) -> list[Slot]:
    """Leave out the marks of releases, and the slots that share their weak reference."""
    released = {id(slot[0]) for slot in slots if len(slot) > 1 and slot[2] is None}
    return [slot for slot in slots if id(slot[0]) not in released] if released else slots


def _slots(record: Record, count: int = sys.maxsize) -> list[Slot]:
    slots = []
    while record is not None and count:
        slot, record, _room = record
        slots.append(slot)
        count -= 1
    return slots


def holds_of(record: Record) -> list[Hold]:
    """Return the holds of a record, latest first. Some may have ended."""
    return [hold for slot in _slots(record) if (hold := _hold_in(slot))]


def _hold_in(slot: Slot) -> Hold | None:
    return slot[0]() if len(slot) > 1 and slot[2] is not None else None


def holds_of_context() -> list[Hold]:
    """Return the holds of the calling context, latest first. Some may have ended."""
    return holds_of(current_record())


def latest_hold_among(holds: Container[Hold | None]) -> Hold | None:
    """Return the one of these holds that is latest in the record of the calling context."""
    record = current_record()
    while record is not None:
        slot, record, _room = record
        hold = _hold_in(slot)
        if hold is not None and hold in holds:
            return hold
    return None


def may_have_holds(record: Record) -> bool:
    """Return False if a short record says nothing any more. The cost of this is bounded."""
    slots = _slots(record, MIN_ROOM + 1)
    return len(slots) > MIN_ROOM or bool(_needed(slots))


def enclosing_holds(name: str) -> list[Hold]:
    """Return the shared holds of this name inside which the calling code runs, outermost first."""
    found = []
    left = MAX_ENCLOSING
    record = current_record()
    while record is not None and left:
        slot, record, _room = record
        hold = _hold_in(slot)
        if hold is not None and hold.claim.shared is not None and hold.is_active():
            left -= 1
            if hold.claim.bound.name == name and hold.covers_others:
                found.append(hold)
    return found[::-1]


def using(record: Record) -> AbstractContextManager[object]:
    """Give the calling context this record for the duration of a ``with`` statement."""
    current_record()  # A worker first has to note what it has inherited.
    return _latest.set(record and (record[0], record[1], record[2]))  # a copy, unlike that one


# --- the workers of pools

_THREADS_INHERIT = bool(sys.flags.thread_inherit_context)
"""True if a thread starts with a copy of its starter's context, as on free-threaded Python."""

_probe: ContextVar[None] = ContextVar("fencedlock")


class _Worker(threading.local):
    """The context of a pool's thread, and what it has inherited from whoever started it.

    This is the adapter for the private ``Thread._context``.
    """

    def __init__(self) -> None:
        thread = threading.current_thread()
        is_of_multiprocessing = type(thread).__module__.endswith(".dummy")  # its ThreadPool
        is_worker = is_of_multiprocessing or this_thread.owner.is_in_pool
        self.context: Context = vars(thread)["_context"] if is_worker else Context()
        self.inherited: Record = self.context.get(_latest)


_worker = _Worker()


def _shares_context_of_worker() -> bool:
    """Return False if the running job of a pool has brought a context of its own."""
    with _probe.set(None):
        # The context of a task does not show which one it was copied from.
        return _probe in _worker.context or running_task() is not None


def current_record() -> Record:
    """Return the record of the calling context, without what a pool's worker has inherited."""
    record = _latest.get()
    if _THREADS_INHERIT and record is _worker.inherited and _shares_context_of_worker():
        return None
    return record
