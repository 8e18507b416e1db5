"""How a claim ends without a hold."""

from __future__ import annotations

from functools import partial

from fencedlock._core.claims import Claim
from fencedlock._errors import (
    FencedLockError,
)
from fencedlock._runtime.client_state import (
    ClientState,
)
from fencedlock._runtime.holding import release_unused
from fencedlock._runtime.reporting import log_end_of_wait

WITHDRAW_SECONDS = 0.25
"""How long a caller that gives up waits for the withdrawal. It goes on in the background then."""


def give_up(state: ClientState, claim: Claim, *, reachable: bool = True) -> bool:
    """Remove a claim that nobody waits for any more from the server. False if that had no answer.

    Without ``reachable``, or if the server does not answer at once, the background does it.
    """
    seconds = state.request_seconds(claim.lease_seconds)
    try:
        stop_waiting(state, claim)
        if not claim.may_exist:
            return reachable
        if reachable:
            claim.bound.withdraw(claim, min(WITHDRAW_SECONDS, seconds))
            return True
        withdraw_later(state, claim)
    except FencedLockError:
        withdraw_later(state, claim)
    except BaseException:
        claim.closed = True
        state.claims.pop(claim.id, None)
        leave_line(state, claim)
        withdraw_later(state, claim)
        raise
    finally:
        state.leaving.discard(claim)
    return False


def stop_waiting(state: ClientState, claim: Claim) -> None:
    """End a claim here. The caller withdraws it, and then removes it from ``state.leaving``."""
    with state.mutex:
        claim.closed = True
        state.leaving.add(claim)
        state.claims.pop(claim.id, None)
    state.heartbeat.discard(claim)
    leave_line(state, claim)
    log_end_of_wait(claim, "has stopped waiting for")


def leave_line(state: ClientState, claim: Claim) -> None:
    """Take a claim that was given up out of its line, and release what was passed to it."""
    if claim.window is not None:
        claim.window.leave(claim)
    if claim.lines is not None:
        claim.lines.leave(claim)
        before = claim.predecessor
        if before is not None and before.passed_to == claim.id:
            release_unused(state, before)


def withdraw_later(state: ClientState, claim: Claim) -> None:
    """Have the background remove the claim from the server."""
    action = partial(claim.bound.withdraw, claim)
    state.heartbeat.clean_up(
        f"the withdrawal of a claim on lock {claim.bound.name!r}",
        action,
        state.expires_at(claim),
        claim.bound,
    )
