"""Releases and withdrawals that got no response, and are retried in the background."""

import math
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.log import logger
from fencedlock._transport.failures import has_reason
from fencedlock.errors import BackendUnavailableError, FencedLockError

RETRY_SECONDS = 0.25
"""The pause after a cleanup has failed."""

MIN_REQUEST_SECONDS = 0.02
"""The shortest timeout that a request of the heartbeat gets, however little time there is."""

_REFUSED = "refused"
"""The key of the queue for cleanups that a working server has refused.

They wait there so that they do not delay the other cleanups of that server.
"""

type Renew = Callable[[], float]
"""Sends the renewals that are due, while the heartbeat is busy with closing its client.

It returns for how many seconds the next request may block the heartbeat.
"""


def renew_nothing() -> float:
    """The :data:`Renew` of a client that holds nothing, or has no heartbeat."""
    return math.inf


@dataclass(slots=True)
class Cleanup:
    """A request that removes a claim or a hold from the server."""

    what: str
    """Describes the cleanup in the log."""
    action: Callable[[float], object]
    """Sends the request. Its argument is the timeout in seconds."""
    expires_at: Callable[[], float]
    """Returns the time at which the server will have removed the claim or hold by itself."""
    on_end: Callable[[], object] | None = None
    """Called when the cleanup will not be retried any more."""
    _has_logged: bool = False

    def run(self, timeout_seconds: float) -> Exception | None:
        """Try the action unless it has expired. Return the error if it should be retried."""
        try:
            if now_seconds() < self.expires_at():
                self.action(timeout_seconds)
        except FencedLockError as error:
            if has_reason(error, "newer format"):
                logger.debug("%s failed for good: %s", self.what, error)
                return None
            logger.debug("%s failed; retrying until the lease expires: %s", self.what, error)
            return error
        except Exception as error:  # for example, a certificate that is being replaced on disk
            if not self._has_logged:
                self._has_logged = True
                logger.exception("unexpected error in %s; retrying", self.what)
            return error
        return None


class Cleanups:
    """The pending cleanups, in one queue for each server. Each is retried until it has expired.

    There is no mutex. Any thread may call :meth:`add`, which is a single append. Only the heartbeat
    takes cleanups and changes their retry times. With several servers it does so through one helper
    thread for each queue at a time. The exception is :meth:`finish`, which the closing thread calls
    if the heartbeat never started.
    """

    def __init__(self) -> None:
        self._by_server: dict[Hashable, deque[Cleanup]] = {}
        self._retry_at: dict[Hashable, float] = {}

    def __len__(self) -> int:
        return sum(map(len, list(self._by_server.values())))

    def add(self, cleanup: Cleanup, server: Hashable) -> None:
        """Add a cleanup whose request goes to this server."""
        self._by_server.setdefault(server, deque()).append(cleanup)

    @property
    def are_pending(self) -> bool:
        """True while a cleanup is running or queued. Only the heartbeat may ask."""
        return math.inf in list(self._retry_at.values()) or len(self) > 0

    @property
    def due(self) -> float:
        """When the next cleanup should be tried, or infinity if there is none."""
        return min(self._due_by_server().values(), default=math.inf)

    def take_next(self) -> tuple[Hashable, Cleanup]:
        """Return the server that is due first, and its first cleanup.

        That server gets no other cleanup until this one has been passed to :meth:`run`.
        """
        due = self._due_by_server()
        server = min(due, key=due.__getitem__)
        self._retry_at[server] = math.inf
        return server, self._by_server[server].popleft()

    def run(self, server: Hashable, cleanup: Cleanup, timeout_seconds: float) -> None:
        """Try a cleanup from :meth:`take_next`. If it fails, queue it again after a pause."""
        error = cleanup.run(timeout_seconds)
        key = server if isinstance(error, BackendUnavailableError) else _REFUSED
        if error is not None:
            self.add(cleanup, key)  # first, so that it is pending at every moment
        elif cleanup.on_end is not None:
            cleanup.on_end()
        self._retry_at[server] = 0.0
        if error is not None:
            self._retry_at[key] = now_seconds() + RETRY_SECONDS

    def finish(
        self, deadline: Deadline, request_timeout_seconds: float, renew: Renew = renew_nothing
    ) -> None:
        """Try each cleanup one last time, as long as its server responds, and log what is left."""
        queues = self._by_server
        self._by_server = {}
        failed: list[Cleanup] = []
        for queue in list(queues.values()):
            while queue:
                seconds = min(renew(), deadline.left() / 2, request_timeout_seconds)
                error = queue[0].run(max(MIN_REQUEST_SECONDS, seconds))
                if isinstance(error, BackendUnavailableError):
                    failed += queue.copy()  # another thread may still be adding to it
                    break
                cleanup = queue.popleft()
                if error is not None:
                    failed.append(cleanup)
                deadline.restart()
        if failed:
            text = (
                "the client was closed before it could finish %s (and %d more); the leases will "
                "expire on the server"
            )
            logger.warning(text, failed[0].what, len(failed) - 1)

    def _due_by_server(self) -> dict[Hashable, float]:
        servers = [server for server, queue in self._by_server.copy().items() if queue]
        return {server: self._retry_at.get(server, 0.0) for server in servers}
