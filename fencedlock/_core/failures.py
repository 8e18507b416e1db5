"""What the library records on its own errors, in order to decide on a retry or a withdrawal.

These are functions and not methods, so that they do not become part of the public exceptions.
"""

from __future__ import annotations

from typing import TypeVar

from fencedlock._token import FencingToken
from fencedlock.errors import (
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
    FencedLockError,
)

_Error = TypeVar("_Error", bound=BackendError)


def kind_conflict(message: str, lock: str) -> ConfigurationError:
    """Return the error for a name that is in use as another kind of lock."""
    error = ConfigurationError(message, lock=lock)
    error._is_kind_conflict = True
    return error


def is_kind_conflict(error: object) -> bool:
    """Return True for an error from :func:`kind_conflict`."""
    return isinstance(error, ConfigurationError) and error._is_kind_conflict


def add_context(
    error: FencedLockError,
    *,
    lock: str | None = None,
    token: FencingToken | None = None,
    owner: str | None = None,
) -> None:
    """Set the attributes that were not known where the error was created."""
    if lock is not None:
        error.lock = lock
    if token is not None:
        error.token = token
    if owner is not None:
        error.owner = owner


def record_attempt(error: FencedLockError, *, sent: bool, asked_at: float | None = None) -> None:
    """Record whether the request may have reached the server, and when the call began."""
    error._sent = sent
    if asked_at is not None:
        error._asked_at = asked_at


def was_sent(error: FencedLockError) -> bool:
    """Return False if the request has reached no server, so that there is nothing to withdraw."""
    return error._sent


def began_at(error: BackendUnavailableError) -> float | None:
    """Return the local time at which the failed call began, or None if it is unknown."""
    return error._asked_at


def backdate(error: BackendUnavailableError, failing_since: float) -> None:
    """Count the outage from this earlier time, at which the caller was already waiting."""
    if error._asked_at:
        error._asked_at = min(error._asked_at, failing_since)


def as_final(error: _Error) -> _Error:
    """Record that a first connection has failed other than by a timeout. Return the error."""
    error._is_final = True
    error._sent = False
    return error


def is_final(error: object) -> bool:
    """Return True if the client has never reached a server, and the address is probably wrong.

    An acquisition raises such an error without a retry, even if it is a BackendUnavailableError.
    """
    return isinstance(error, BackendError) and error._is_final
