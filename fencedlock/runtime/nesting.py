"""Keeps a holder of a semaphore or a read-write lock from waiting for its own work for ever.

A holder may wait for a task, a thread or a nested call that needs the same name. If that work waits
in the queue, nothing moves on any host, because the holder's lease is renewed. So such work skips
the queue if it only reads, and gets WouldDeadlockError otherwise. Decision 21 has the reasons.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar

from fencedlock.clock import now_seconds
from fencedlock.core.claims import Claim, Hold
from fencedlock.core.pools import READ, Demand, is_deadlocked
from fencedlock.errors import ConfigurationError, WouldDeadlockError
from fencedlock.runtime.client_state import Resource
from fencedlock.runtime.takeover import ASK_SECONDS

MAX_ENCLOSING = 32
"""How many of its latest holds a context remembers, which bounds the cost of an acquisition."""

_enclosing: ContextVar[tuple[weakref.ref[Hold], ...]] = ContextVar("fencedlock", default=())
"""The holds inside which the calling code runs. Tasks and ``asyncio.to_thread`` inherit them."""


def enclose(hold: Hold) -> None:
    """Record that the calling code, and the tasks that it starts, run inside this hold."""
    holds = [*_valid_holds(), hold]
    _enclosing.set(tuple(map(weakref.ref, holds[-MAX_ENCLOSING:])))


def enclosing_holds(name: str) -> list[Hold]:
    """Return the holds of this name inside which the calling code runs, the outermost first."""
    return [hold for hold in _valid_holds() if hold.bound.name == name]


def _valid_holds() -> list[Hold]:
    holds = [reference() for reference in _enclosing.get()]
    return [hold for hold in holds if hold is not None and hold.wants_beats()]


def prepare(resource: Resource, claim: Claim, demand: Demand, *, is_endless: bool) -> None:
    """Give a new claim its demand. ``is_endless`` is True if it waits without a timeout.

    Raises ConfigurationError if it asks for more permits than its limit, unless the limit is 0.
    """
    if demand.permits > demand.limit.value > 0:
        raise ConfigurationError(
            f"semaphore {resource.name!r} has a limit of {demand.limit.value}, so {demand.permits} "
            "permits would never be free: ask for fewer",
            lock=resource.name,
        )
    enclosing = enclosing_holds(resource.name)
    if enclosing and is_endless:
        demand = demand._replace(parents=tuple([hold.claim_id for hold in enclosing]))
    claim.ask_for(demand)
    if demand.permits == READ:
        writers = resource.state.resources.get((resource.name, "write"))
        own_write = None if writers is None else writers.holds.get(claim.owner.id)
        readers = [hold for hold in enclosing if hold.permits == READ]
        if own_write is not None:
            claim.sponsor_by(own_write)
        elif readers:
            claim.sponsor_by(readers[-1])


def join_older_reader(resource: Resource, claim: Claim, waiting_since: float) -> None:
    """Let a stalled reader skip the queue if a reader of its client may be waiting for it.

    A thread pool does not tell whose work it runs, so that may be any hold that is older than the
    wait. The delay doubles with each generation of sponsored readers, or long readers could starve
    a writer.
    """
    waited_seconds = now_seconds() - waiting_since
    for hold in list(resource.holds.values()):
        is_older = hold.permits == READ and hold.wants_beats() and hold.began_at <= waiting_since
        if is_older and waited_seconds / claim.stall_seconds >= 2**hold.claim.generation:
            claim.sponsor_by(hold)
            enclose(hold)  # so that the next job of this thread does not stall too
            resource.state.look_again(claim.id)
            return


def raise_if_parents_wait(resource: Resource, claim: Claim) -> None:
    """Raise WouldDeadlockError if all holders wait for their own work. Asks the server."""
    assert claim.demand is not None
    info = resource.recent_info(ASK_SECONDS)
    if info is None or claim.grant is not None or claim.must_ask or not is_deadlocked(info):
        return
    if any(each.owner in claim.demand.parents for each in info.holders):
        raise WouldDeadlockError(
            f"this call runs inside a hold of {claim.demand.kind} {resource.name!r}, and waits for "
            "it again while every holder has such a call waiting: release the outer hold first. "
            "If the holder does not wait for this call, pass a timeout",
            lock=resource.name,
            owner=claim.id,
        )
