"""Releases and withdrawals that are retried in the background."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from fencedlock._errors import BackendUnavailableError, FencedLockError
from fencedlock._platform.clock import now_seconds

logger: logging.Logger = logging.getLogger("fencedlock")


RETRY_SECONDS = 0.25
"""The pause after a cleanup that failed."""


@dataclass(slots=True)
class _Cleanup:
    what: str
    action: Callable[[float], object]
    """Receives the request timeout in seconds."""
    expires_at: Callable[[], float]
    """Returns the local time at which the server has forgotten by itself what is to be undone."""

    def run(self, timeout_seconds: float) -> FencedLockError | None:
        """Try it, unless it has expired. Return the error if it has to be tried again."""
        try:
            if now_seconds() < self.expires_at():
                self.action(timeout_seconds)
        except FencedLockError as error:
            logger.debug("%s failed, trying again until its lease ends: %s", self.what, error)
            return error
        except Exception:
            logger.exception("unexpected error in %s", self.what)
        return None


class Cleanups:
    """The actions that are still to be done, in order, for each server by itself.

    None is dropped before it has expired. Any thread may add one, without a mutex.
    """

    def __init__(self) -> None:
        self._by_server: dict[Hashable, deque[_Cleanup]] = {}
        self._retry_at: dict[Hashable, float] = {}

    def __len__(self) -> int:
        return sum(map(len, list(self._by_server.values())))

    def add(self, cleanup: _Cleanup, server: Hashable) -> None:
        """Add an action that asks this server."""
        self._by_server.setdefault(server, deque()).append(cleanup)

    def take_all(self) -> list[deque[_Cleanup]]:
        """Remove all actions, and return those of each server."""
        by_server, self._by_server = self._by_server, {}
        return list(by_server.values())

    def _times(self) -> dict[Hashable, float]:
        servers = [server for server, cleanups in self._by_server.copy().items() if cleanups]
        return {server: self._retry_at.get(server, 0.0) for server in servers}

    @property
    def due(self) -> float:
        """The local time at which the next one is to be tried, infinity if there is none."""
        return min(self._times().values(), default=float("inf"))

    def take_next(self) -> tuple[Hashable, _Cleanup]:
        """Return the one that is due first. Its server gets no other one until it has run."""
        times = self._times()
        server = min(times, key=times.__getitem__)
        self._retry_at[server] = math.inf
        return server, self._by_server[server].popleft()

    def run(self, server: Hashable, cleanup: _Cleanup, timeout_seconds: float) -> None:
        """Try one that was taken. If it fails, its server gets a pause."""
        error = cleanup.run(timeout_seconds)
        self._retry_at[server] = 0.0
        if error is not None:
            if not isinstance(error, BackendUnavailableError):
                server = "refused"  # the server works, so its other actions need not wait
            self.add(cleanup, server)
            self._retry_at[server] = now_seconds() + RETRY_SECONDS
