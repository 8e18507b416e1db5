"""Ends a hold in this process while it lives on at the server, so that others can attach it."""

import hashlib
import secrets

from fencedlock._core.claims import Hold
from fencedlock._core.info import DETACHED
from fencedlock._core.leases import LeaseState
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.ids import text_of
from fencedlock._runtime.holds.loss import lost_error
from fencedlock._runtime.holds.releasing import (
    Outcome,
    end_here,
    forget,
    read_response,
    release_lost,
    send_release,
)
from fencedlock._runtime.state.client_state import ClientState
from fencedlock.errors import NotOwnedError

_SECRET_BYTES = 32


def detach(state: ClientState, hold: Hold, lease_seconds: float) -> str:
    """Detach a hold, which the server then keeps for ``lease_seconds``. Return its secret.

    After any exception the heartbeat releases the lock, because nobody has received the secret.
    """
    raise_if_not_detachable(state, hold)
    try:
        secret = begin_detaching(state, hold, lease_seconds)
        finish_detaching(state, hold, send_detachment(state, hold))
    except NotOwnedError:
        raise
    except BaseException:  # Interrupts: finish later. Other errors need the same cleanup.
        if hold.state is not LeaseState.LOST:
            hold.state = LeaseState.RELEASED
        state.scheduler.dropped(hold)
        raise
    return secret


def raise_if_not_detachable(state: ClientState, hold: Hold) -> None:
    """Raise LockLostError or NotOwnedError if the hold has ended."""
    is_doubtful = hold.state is not LeaseState.HELD or now_seconds() >= hold.deadline
    if is_doubtful and release_lost(state, hold):
        hold.detaching()
        raise lost_error(hold)


def begin_detaching(state: ClientState, hold: Hold, lease_seconds: float) -> str:
    """End a hold in this process, and return its secret. The caller sends the request."""
    hold.leave_tokens_valid()
    if not end_here(state, hold):
        name = hold.bound.name
        raise NotOwnedError(f"can't detach lock {name!r}: it is being released", lock=name)
    secret = secrets.token_urlsafe(_SECRET_BYTES)
    hold.detaching()
    hold.leave_to(detached_by(secret), lease_seconds, now_seconds())
    return secret


def send_detachment(state: ClientState, hold: Hold) -> Outcome:
    """Send the release, and then end the renewals. A task that waits for this may never resume."""
    outcome = send_release(state, hold)
    forget(state, hold)
    return outcome


def finish_detaching(state: ClientState, hold: Hold, outcome: Outcome) -> None:
    """Record the outcome of the release that detaches a hold.

    Raises:
        LockLostError: The lock had been lost.
        BackendError: The server has refused the request, or has not responded.
    """
    assert outcome is not None, "a detached hold always gets its attempts"
    if isinstance(outcome, BaseException):
        try:
            raise outcome
        finally:
            del outcome  # avoids a reference cycle through the traceback
    read_response(state, hold, outcome)
    if hold.state is LeaseState.LOST:
        raise lost_error(hold)


def detached_by(secret: str) -> str:
    """Return the server's name for the hold with this secret. It does not reveal the secret."""
    if not isinstance(secret, str):
        raise TypeError(f"the secret of a detached lock must be a str, not {type(secret).__name__}")
    return DETACHED + text_of(hashlib.sha256(secret.encode(errors="surrogatepass")).digest())
