"""The locks and tokens that one ``fence.transaction()`` was given."""

import math
from contextlib import nullcontext
from typing import Any

from fencedlock._base.statements import HasTimeout, timeout_of
from fencedlock._core.token_origins import origin_of
from fencedlock._runtime.holds.context_holds import usable_holds
from fencedlock._runtime.holds.loss import raise_before_commit
from fencedlock._runtime.state.client_state import entries_named, holds_named
from fencedlock._token import FencingToken, split_slot
from fencedlock.fencing._checks import holds_with, released_token, require_token


class Locks:
    """The arguments ``lock`` and ``under``.

    Raises:
        TypeError: ``lock`` is a list of locks, or ``under`` provides no token.
    """

    def __init__(self, lock: Any, under: Any) -> None:
        self.under: list[FencingToken] = [] if under is None else tokens_in(under)
        self.manager: Any = lock
        """The context manager that acquires and releases."""
        self.given_tokens: list[FencingToken] = self.under
        """The tokens that are known before the acquisition."""
        self.names_to_acquire: list[str] = []
        self.timeout_seconds: float = math.inf
        """The limit for the acquisition and the checks together. It may be infinite."""
        if isinstance(lock, FencingToken | tuple | list):
            _refuse_list_of_locks(lock)
            tokens = tokens_in(lock)
            self.manager = nullcontext(lock)
            self.given_tokens = [*tokens, *self.under]
            self.timeout_seconds = min(map(_check_timeout_of, tokens))
        else:
            inner = getattr(lock, "_lock", lock)  # The result of within() wraps its lock.
            members = getattr(inner, "locks", (inner,))
            self.names_to_acquire = [getattr(each, "name", "") for each in members]
            if isinstance(lock, HasTimeout) and timeout_of(lock) >= 0:
                self.timeout_seconds = timeout_of(lock)

    def all_tokens(self, entered: Any) -> list[FencingToken]:
        """Return the tokens to check, given the value that :attr:`manager` has provided.

        They are sorted, so that no two statements lock the fence's rows in opposite orders.
        """
        return sorted([*tokens_in(entered), *self.under], key=lambda token: token.lock)


def tokens_in(entered: Any) -> list[FencingToken]:
    """Return the tokens in the value of a lock's ``with`` statement."""
    for name in ("fencing_token", "tokens", "token"):  # of a drop-in, of permits, and of a term
        entered = getattr(entered, name, entered)
    tokens = list(entered) if isinstance(entered, tuple | list) and entered else [entered]
    for token in tokens:
        require_token(token)
    return tokens


def _refuse_list_of_locks(lock: object) -> None:
    items = lock if isinstance(lock, tuple | list) else ()
    if [each for each in items if hasattr(each, "__enter__") or hasattr(each, "__aenter__")]:
        raise TypeError(
            f"transaction() takes one lock, not a {type(lock).__name__} of locks: pass "
            "MultiLock(locks), which acquires them in a safe order"
        )


def _check_timeout_of(token: FencingToken) -> float:
    origin = origin_of(token)
    return math.inf if origin is None else origin.check_timeout_seconds


def raise_if_released(token: FencingToken) -> None:
    """Raise StaleTokenError if this process has released the hold that the token came from."""
    origin = origin_of(token)
    # Readers that overlap share one token, which is valid while any of them holds the lock.
    if origin is not None and origin.has_ended and not holds_with(token):
        raise released_token(token)


def raise_if_lost(token: FencingToken) -> None:
    """Raise LockLostError if this process has a hold with the token, and that hold is lost."""
    name = split_slot(token.lock).name
    found = [(entry, hold) for entry, hold in holds_named(name) if token in hold.fencing_tokens]
    for entry, hold in found:  # Other readers may have the same token.
        if len(found) == 1 or (entry, hold) in usable_holds(entries_named(name)):
            raise_before_commit(entry.state, hold)
