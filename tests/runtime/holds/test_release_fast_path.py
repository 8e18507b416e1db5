"""The fast path ``Hold.take_from_owner`` has the same effect as the general state transition."""

import itertools
import weakref
from types import SimpleNamespace
from typing import cast

import pytest

from fencedlock._core.claims import BoundLock, Claim, Hold, Owner
from fencedlock._core.leases import LeaseEvent, LeaseState

STATES = (LeaseState.HELD, LeaseState.UNKNOWN)
"""A release of a lost or released hold raises before it reaches either path."""

SIBLINGS = ("itself", "itself and others")


def a_hold(state: LeaseState, siblings: str) -> Hold:
    bound = SimpleNamespace(
        name="x",
        begin=lambda: SimpleNamespace(unanswered=False),
    )
    owner = cast("Owner", SimpleNamespace(id=1, thread=object(), locks={}))
    claim = Claim("c/1/1", cast("BoundLock", bound), owner, 30.0, fair=True, blocking=True)
    hold = Hold(claim, 7, float("inf"), abandoned=False, handle=weakref.ref(claim), siblings={})
    hold.state = state
    hold.siblings[1] = hold
    if siblings != "itself":
        hold.siblings[2] = cast("Hold", object())
    return hold


@pytest.mark.parametrize(
    ("state", "siblings", "depth"), list(itertools.product(STATES, SIBLINGS, (1, 2)))
)
def test_take_from_owner_matches_the_released_transition(
    state: LeaseState, siblings: str, depth: int
) -> None:
    released, unwound = a_hold(state, siblings), a_hold(state, siblings)
    for _ in range(depth - 1):
        released.add_level()
        unwound.add_level()
    assert released.take_from_owner()
    unwound.happened(LeaseEvent.RELEASED)
    del unwound.siblings[1]
    assert (released.state, released.reason, released.depth, set(released.siblings)) == (
        unwound.state,
        unwound.reason,
        unwound.depth,
        set(unwound.siblings),
    )
