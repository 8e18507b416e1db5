"""Bugs that are planted into the library's code for etcd, for the simulation to find."""

from __future__ import annotations

from typing import Any

from fencedlock._backends.etcd.claim_state import claim_state_of
from fencedlock._backends.etcd.connections import Connections, Renewal
from fencedlock._backends.etcd.lock import EtcdLock
from fencedlock._backends.etcd.messages import GREATER, VERSION, messages
from fencedlock._backends.etcd.transactions import LockTransactions
from fencedlock._core.claims import Claim
from fencedlock._platform.clock import now_seconds
from tests.faults.plants import Plant, child_keeps_holds


def release_of_any_hold() -> None:
    """A release frees the lock whoever holds it."""
    made = LockTransactions.of

    def wrong(keys: Any) -> LockTransactions:
        right = made(keys)
        request = messages().TxnRequest.FromString(right.release)
        request.compare[0].result, request.compare[0].target = GREATER, VERSION
        return right._replace(release=request.SerializeToString())

    LockTransactions.of = staticmethod(wrong)  # type: ignore[method-assign, assignment]


def no_tombstones() -> None:
    """A claim that is over leaves no tombstone, although a request of it may still arrive."""
    end_claim = EtcdLock._end_claim

    def wrong(self: EtcdLock, claim: Claim, *arguments: Any, **options: Any) -> Any:
        claim_state_of(claim).unanswered = False
        return end_claim(self, claim, *arguments, **options)

    EtcdLock._end_claim = wrong  # type: ignore[method-assign]


def renewal_from_the_answer() -> None:
    """A lease is counted from the answer to its renewal instead of from the request."""
    keep_alive = Connections.keep_alive

    def wrong(self: Connections, *arguments: Any) -> Renewal:
        return keep_alive(self, *arguments)._replace(asked_at=now_seconds())

    Connections.keep_alive = wrong  # type: ignore[method-assign, assignment]


PLANTS: dict[str, Plant] = {
    "release of any hold": Plant(release_of_any_hold, ("late-packets",), ("exclusion",)),
    "child keeps holds": Plant(child_keeps_holds, ("fork-client",), ("contenders",)),
    "no tombstones": Plant(no_tombstones, ("late-packets",), ("recovery", "progress", "counts")),
    # A waiter whose place has ended with its lease loses its turn.
    "renewal from the answer": Plant(
        renewal_from_the_answer,
        ("delay", "freeze-client"),
        ("deadlines", "exclusion", "fairness"),
    ),
}
