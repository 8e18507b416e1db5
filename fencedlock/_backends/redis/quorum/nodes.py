"""The servers of a quorum, and how all of them are asked at the same time.

The calling thread asks them itself where it can, because waking threads costs more than asking.
Whatever may have to wait for a single server goes on in the threads of that server.
"""

from __future__ import annotations

import itertools
import logging
from collections import deque
from collections.abc import Callable, Generator
from typing import NamedTuple, TypeAlias, TypeVar

from fencedlock._backends.redis.backend import RedisBackend
from fencedlock._backends.redis.connections import left_of
from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.lock import RedisClaimState, RedisLock, mode_of, released_or_not
from fencedlock._backends.redis.scripts import keys_of, lock_key, pack
from fencedlock._core.backend import BackendSettings, Listener
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.responses import ClaimResponse, Gone, NotOurs, ReleaseResponse
from fencedlock._errors import BackendError, BackendUnavailableError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex, raise_if_handlers
from fencedlock._platform.threads import ThreadPool, Worker
from fencedlock._platform.wakeup import Wakeup

logger: logging.Logger = logging.getLogger("fencedlock")

THREADS = 4
"""The number of threads for each server, and so of the questions that it can have at once."""

INFO_TIMEOUT_SECONDS = 0.5
"""How long a server may take to say since when it runs."""

READ_SECONDS = 3600.0
"""The timeout of one wait for notifications. Closing the server ends the wait early."""


_T = TypeVar("_T")

Steps: TypeAlias = Generator[bytes | None, bytes | None, _T]
"""A call to one server that lets others send its question.

It yields the packed command, and receives the answer, which is one line. It receives None instead
if there is no answer, and an empty one if the command was not sent or the server has refused it.
After either, it runs in a thread of the server, where it may wait. To get there, it yields None.
"""


class RequestPendingError(BackendUnavailableError):
    """A server was not asked, because it has not answered an earlier question yet."""


class ServerClaimState(RedisClaimState):
    """Gives a claim the same place in the queues of all servers."""

    joins = "arrival"


class LockAtServer(RedisLock):
    """A lock at one server of a quorum.

    The frequent operations are there once more in :data:`Steps`.
    """

    __slots__ = ()

    begin = ServerClaimState

    @property
    def node(self) -> Node:
        """The server that has this lock."""
        assert isinstance(self._server, Node)
        return self._server

    def ask_for(self, claim: Claim, join: bool, timeout_seconds: float) -> Steps[ClaimResponse]:
        """Do what :meth:`acquire` does."""
        backend_state = claim.backend_state
        asked_at = now_seconds()
        before_us = backend_state.not_after_us
        not_after_us = int((asked_at + timeout_seconds) * 1e6 + self._server.ahead_us)
        backend_state.sending(not_after_us, before_us)
        if claim.closed:
            return Gone()
        reply = yield self.pack_acquire(claim, not_after_us, mode_of(claim, join))
        if reply is not None:
            backend_state.settled(before_us)
        if reply:
            response = self._server.read_claim_response(claim, reply, asked_at)
            if response is not None:
                return response
            yield None
        return self.acquire(claim, join, left_of(timeout_seconds, asked_at))

    def end(self, hold: Hold, timeout_seconds: float, attempts: int) -> Steps[ReleaseResponse]:
        """Do what :meth:`release` does."""
        asked_at = now_seconds()
        reply = yield self.pack_release(hold)
        if reply:
            return released_or_not(reply, 1)
        response = self.release(hold, left_of(timeout_seconds, asked_at), attempts)
        if reply is None and isinstance(response, NotOurs):
            return response._replace(replayed=True)
        return response


class _Run(NamedTuple):
    """The time from a start of a server to its end."""

    id: str
    began_at: float
    """A local time that is no earlier than the start."""


class _Withdrawal(NamedTuple):
    """A claim that ended while its server was unavailable, and still has to be withdrawn."""

    claim: Claim
    expires_at: float
    """The local time by which the server has dropped the claim by itself."""


class Node(RedisBackend):
    """One server of a quorum.

    A server that has restarted may have forgotten who holds its locks, and would grant them again.
    So its grants do not count until all leases from before have ended.
    """

    def __init__(self, connector: Connector, settings: BackendSettings, client_id: str) -> None:
        super().__init__(connector, settings, client_id)
        given = settings.quarantine_seconds
        self.quarantine_seconds: float = settings.ttl_seconds if given is None else given
        self.counts_from: float = 0.0
        """The local time from which the server's grants count."""
        self.run_id: str = ""
        """Names the run of the server. It has another one after each restart."""
        self._numbers = itertools.count(1)
        self._newest = 0
        """The number of the newest connection. The server may have restarted before each."""
        self._checked = -1
        """The number of the connection after which the server was asked about its run."""
        self._withdrawals: deque[_Withdrawal] = deque()
        """Claims that ended while the server was away, with the times until which it knows them."""
        self._threads = ThreadPool(THREADS, "fencedlock-quorum")
        self._mutex = make_mutex()
        self._wakeup = Wakeup()
        self._reader = Worker(self._read, "fencedlock-inbox")
        self._closed = False
        self._away_since: float | None = None
        """The local time since which the server does not serve, while the log knows of that."""

    def bind_lock(self, name: str) -> LockAtServer:
        return LockAtServer(self, name, keys_of(lock_key(self._namespace, name)))

    def _connected_anew(self) -> None:
        self.may_have_restarted()
        super()._connected_anew()

    def suspect_failover(self) -> None:
        """Do nothing: no replica replaces this server, and the other servers keep the order."""

    def learn_run(self) -> None:
        """Ask the server since when it runs, if it may have restarted since the last answer."""
        while self._checked < self._newest:
            newest = self._newest
            run_id, began_at = self._ask_run()
            counts_from = began_at + self.quarantine_seconds
            if run_id == self.run_id:
                counts_from = min(counts_from, self.counts_from)
            self.run_id = run_id
            self.counts_from = counts_from
            self._checked = newest

    def may_have_restarted(self) -> None:
        """Ask the server since when it runs before it counts again."""
        self._newest = next(self._numbers)

    def counts(self) -> bool:
        """Return True if the server is known to remember who holds its locks."""
        return self._checked >= self._newest and self.counts_from <= now_seconds()

    def raise_if_quarantined(self) -> None:
        """Raise BackendUnavailableError if the server has restarted a short time ago."""
        self.learn_run()
        left = self.counts_from - now_seconds()
        if left > 0:
            raise BackendUnavailableError(
                f"the lock server at {self.connector.where} has restarted, and may have forgotten "
                f"who holds its locks. It counts again in {left:.0f} s, when all leases from "
                "before have ended (see quarantine= in the documentation)"
            )

    def _ask_run(self) -> _Run:
        """Return the id of the server's run, and the local time at which it began or later."""
        reply = self.connections.ask(pack("INFO", "server"), INFO_TIMEOUT_SECONDS)
        lines = [line.partition(":") for line in reply.decode(errors="replace").splitlines()]
        fields = {name: value for name, _, value in lines}
        if "uptime_in_seconds" not in fields:
            raise BackendError(
                f"the lock server at {self.connector.where} does not say since when it runs (INFO)"
            )
        # It is the difference of two times in whole seconds, so it may be almost one too many.
        min_seconds = max(0, int(fields["uptime_in_seconds"]) - 1)
        return _Run(fields.get("run_id", ""), now_seconds() - min_seconds)

    def failed(self, error: Exception) -> None:
        """Tell the log once that this server does not serve. The others may, so no call fails."""
        if (
            self._away_since is None
            and not self._closed
            and isinstance(error, BackendUnavailableError)
            and not isinstance(error, RequestPendingError)
        ):
            self._away_since = now_seconds()
            logger.warning(
                "a server of the quorum can't be used, so locks depend on the others: %s",
                error,
            )

    def served(self) -> None:
        """Record that the server has answered a question about a lock."""
        since = self._away_since
        self._away_since = None
        if since is not None:
            logger.warning(
                "the lock server at %s serves its quorum again, after %.1f s",
                self.connector.where,
                now_seconds() - since,
            )

    def is_ready(self) -> bool:
        """Return True if nothing has to be done before the server is asked for a lock."""
        return not self._withdrawals and self.counts()

    def withdraw_later(self, claim: Claim) -> None:
        """Withdraw a claim of this server when it is asked for anything again."""
        now = now_seconds()
        with self._mutex:
            while self._withdrawals and self._withdrawals[0].expires_at <= now:
                self._withdrawals.popleft()
            self._withdrawals.append(_Withdrawal(claim, now + claim.lease_seconds))

    def withdraw_pending(self, timeout_seconds: float) -> None:
        """Withdraw the claims that ended while the server was away."""
        while self._withdrawals:
            with self._mutex:
                if not self._withdrawals:  # other threads do this as well
                    return
                pending = self._withdrawals.popleft()
            if now_seconds() < pending.expires_at:
                try:
                    pending.claim.bound.withdraw(pending.claim, timeout_seconds)
                except BackendUnavailableError:
                    with self._mutex:
                        self._withdrawals.appendleft(pending)
                    raise

    # --- threads

    def begin(self, call: Callable[[], object]) -> None:
        """Make a call in a thread, or in this one if no thread can be started any more."""
        try:
            self._threads.begin(call)
        except RuntimeError as error:  # the interpreter ends, or the client is closed
            raise_if_handlers(error)
            call()

    def listen(self, listener: Listener, timeout_seconds: float) -> None:
        super().listen(NodeListener(self, listener), timeout_seconds)
        try:
            self._reader.start()
        except RuntimeError as error:
            raise_if_handlers(error)  # the interpreter ends; waiters ask by themselves

    def _read(self) -> None:
        """Read the messages of this server. A waiting thread can't read those of several."""
        while not self._closed:
            self._subscriber.wait(self._wakeup, READ_SECONDS)

    def close(self, timeout_seconds: float) -> None:
        self._closed = True
        self._wakeup.wake()
        super().close(timeout_seconds)
        self._threads.close()
        self._reader.wait(timeout_seconds)


class NodeListener:
    """Passes on the messages of one server.

    A grant by a server that may have forgotten who holds its locks does not count, so the claim has
    to ask.
    """

    def __init__(self, node: Node, listener: Listener) -> None:
        self._node = node
        self._listener = listener
        self.request_poll: Callable[[str], None] = listener.request_poll
        self.maintain_by: Callable[[float], None] = listener.maintain_by

    def notify(self, claim_id: str, token: int, abandoned: bool, share: object = None) -> None:  # noqa: ARG002
        """See :class:`fencedlock._core.backend.Listener`."""
        if self._node.counts():
            self._listener.notify(claim_id, token, abandoned)
        else:
            self._listener.request_poll(claim_id)

    def reconnected(self) -> None:
        """See :class:`fencedlock._core.backend.Listener`."""
        self._node.may_have_restarted()
        self._listener.reconnected()
