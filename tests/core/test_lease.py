"""``LEASE_TRANSITIONS``, the state machine of a lease."""

import itertools

from fencedlock._core.leases import LEASE_TRANSITIONS, LeaseEvent, LeaseState


def test_lost_and_released_are_final_unless_the_release_is_refused() -> None:
    leaving = {
        pair for pair in LEASE_TRANSITIONS if pair[0] in (LeaseState.LOST, LeaseState.RELEASED)
    }
    assert leaving == {(LeaseState.RELEASED, LeaseEvent.RELEASE_REFUSED)}


def test_a_failed_renewal_never_loses_the_lease() -> None:
    for state in (LeaseState.HELD, LeaseState.UNKNOWN):
        assert LEASE_TRANSITIONS[state, LeaseEvent.RENEWAL_FAILED] is LeaseState.UNKNOWN


def test_a_live_lease_has_a_transition_for_every_event() -> None:
    live = itertools.product(
        (LeaseState.HELD, LeaseState.UNKNOWN), set(LeaseEvent) - {LeaseEvent.RELEASE_REFUSED}
    )
    assert set(live) <= set(LEASE_TRANSITIONS)
