"""Tells the web requests that a ``fence.transaction()`` works for whether it has committed."""

from fencedlock._core.token_origins import TokenOrigin, origin_of
from fencedlock._core.web_requests import current_request
from fencedlock._token import FencingToken
from fencedlock.fencing._drivers.base import Driver


class Outcome:
    """Reports one statement, which counts as running from the creation of this object.

    The statement works for the request of its context, and for those that acquired its tokens,
    because a thread of a pool may have the token without the context.
    """

    def __init__(self, given_tokens: list[FencingToken]) -> None:
        found = {current_request.get(), *[each.request for each in _origins_of(given_tokens)]}
        self._requests = [each for each in found if each is not None and each.is_open]
        self._mark = object()
        self._committed_with: list[TokenOrigin] = []
        for request in self._requests:
            request.begin(self._mark)

    def committed(self, tokens: list[FencingToken], driver: Driver) -> None:
        """Report that the statement has ended normally."""
        if not self._requests:
            return
        self._committed_with = _origins_of(tokens)
        for origin in self._committed_with:
            origin.record_commit(self._mark)
        if not driver.follow_outer_transaction(on_rollback=self.rolled_back):
            self._settle(may_have_committed=True)

    def in_doubt(self) -> None:
        """Report that the statement has failed, but that its writes may have been committed."""
        self._settle(may_have_committed=True)

    def rolled_back(self) -> None:
        """Report that nothing was committed."""
        for origin in self._committed_with:
            origin.undo_commit(self._mark)
        self._settle(may_have_committed=False)

    def _settle(self, *, may_have_committed: bool) -> None:
        for request in self._requests:
            request.settle(self._mark, may_have_committed=may_have_committed)


def _origins_of(tokens: list[FencingToken]) -> list[TokenOrigin]:
    return [origin for origin in map(origin_of, tokens) if origin is not None]
