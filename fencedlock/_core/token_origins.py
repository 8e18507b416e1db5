"""Links the token objects that a hold hands out to what this process knows about that hold.

A token may outlive its hold, and must not keep the hold's client alive, so both refer to a small
shared record. A token that was parsed, copied or unpickled has no such link.

Each change is one assignment, so there is no mutex. Every acquisition creates a record, so the
class has no ``__init__``, and its defaults are class attributes.
"""

import math

from fencedlock._core.web_requests import WebRequest
from fencedlock._token import FencingToken

_new_object = object.__new__
_set_lock, _set_value, _set_origin = [
    getattr(FencingToken, slot).__set__ for slot in ("lock", "value", "_origin")
]


class TokenOrigin:
    """The facts about one hold that ``fence.transaction()`` needs when it gets only a token."""

    has_ended: bool = False
    """True once this process has released the hold."""
    request: WebRequest | None = None
    """The web request in which the hold was acquired."""
    check_timeout_seconds: float = math.inf
    """How long a check of the token may wait for another transaction."""
    _first_commit: object = None
    """The mark of the first ``transaction()`` that has committed with the token."""

    def issue(self, lock: str, value: int) -> FencingToken:
        """Return a token that leads to this record. ``lock`` must be a plain ``str``.

        This sets the slots itself, which saves the call of ``FencingToken.__init__``.
        """
        token = _new_object(FencingToken)
        _set_lock(token, lock)
        _set_value(token, value)
        _set_origin(token, self)
        return token

    def end(self) -> None:
        """Record that this process has released the hold."""
        self.has_ended = True

    def acquired_in(self, request: WebRequest | None) -> None:
        """Record the web request that has acquired the hold, if there is one."""
        self.request = request

    def limit_checks(self, timeout_seconds: float) -> None:
        """Limit how long each check of the token waits for another transaction."""
        self.check_timeout_seconds = timeout_seconds

    def record_commit(self, mark: object) -> None:
        """Record that a ``transaction()`` has committed with the token."""
        if self._first_commit is None:
            self._first_commit = mark

    def undo_commit(self, mark: object) -> None:
        """Record that the commit was only a savepoint, which has been rolled back."""
        if self._first_commit is mark:
            self._first_commit = None

    @property
    def has_committed_in_open_request(self) -> bool:
        """True if the token has committed, and the client of a web request has yet to learn so."""
        request = self.request
        return self._first_commit is not None and request is not None and request.is_open


def origin_of(token: FencingToken) -> TokenOrigin | None:
    """Return the record behind a token, or None if no hold of this process has made the object."""
    return getattr(token, "_origin", None)
