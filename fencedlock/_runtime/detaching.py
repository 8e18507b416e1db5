"""How a hold is detached from its owner."""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from fencedlock._core.claims import Hold
from fencedlock._core.info import DETACHED
from fencedlock._errors import (
    LockLostError,
    NotOwnedError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.client_state import ClientState
from fencedlock._runtime.holding import (
    _HELD,
    _clean_up,
    end_here,
    error_of_response,
    forget,
    raise_unless_none,
    release_lost,
)


def detach(state: ClientState, hold: Hold, lease_seconds: float) -> str:
    """End the hold here, but not on the server, where it lasts for this time. Return its secret."""
    with detaching(state, hold, lease_seconds) as secret:
        response = hold.bound.release(hold, state.request_seconds(hold.lease_seconds), 2)
        raise_unless_none(error_of_response(state, hold, response))
    return secret


@contextmanager
def detaching(state: ClientState, hold: Hold, lease_seconds: float) -> Iterator[str]:
    """End the hold here, and have the body of the statement detach it on the server.

    After any exception the background releases the lock, because nobody knows the secret.
    """
    if hold.state is not _HELD or now_seconds() >= hold.deadline:
        try:
            raise_unless_none(release_lost(state, hold))
        except LockLostError:
            hold.is_detached = True  # so that a statement around this call releases nothing
            raise
    try:
        if not end_here(hold):
            name = hold.bound.name
            raise NotOwnedError(f"somebody else releases lock {name!r} just now", lock=name)
        hold.is_detached, secret = True, secrets.token_urlsafe(32)
        hold.leave_to(detached_by(secret), lease_seconds, now_seconds())
        forget(state, hold)
        yield secret
    except NotOwnedError:
        raise
    except BaseException:
        forget(state, hold)
        for token in sorted({hold.granted, hold.token}):  # it has the second one once detached
            _clean_up(state, hold, partial(hold.bound.force_release, token))
        raise


def is_secret(text: str) -> bool:
    """Return True if this may be what :func:`detach` returns."""
    return isinstance(text, str) and re.fullmatch(r"[\w-]{43}", text, re.ASCII) is not None


def detached_by(secret: str) -> str:
    """Return the owner on the server of the hold that was detached with this secret."""
    if not isinstance(secret, str):
        raise TypeError(f"the secret of a detached lock is a str, not {type(secret).__name__}")
    return DETACHED + hashlib.sha256(secret.encode(errors="surrogatepass")).hexdigest()
