"""The servers of a quorum, and how all of them are asked at the same time.

The calling thread asks them itself where it can, because waking threads costs more than asking.
Whatever may have to wait for a single server goes on in the threads of that server.
"""

from __future__ import annotations

import itertools
import logging
import select
from collections import deque
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, TypeAlias, TypeVar

from fencedlock._backends.redis.backend import RedisBackend
from fencedlock._backends.redis.connections import left_of
from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.lock import RedisClaimState, RedisLock, mode_of, released_or_not
from fencedlock._backends.redis.scripts import keys_of, lock_key, pack
from fencedlock._backends.redis.wire import Wire
from fencedlock._core.backend import BackendSettings, Listener
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.responses import ClaimResponse, Gone, NotOurs, ReleaseResponse
from fencedlock._errors import BackendError, BackendUnavailableError, FencedLockError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex, raise_if_handlers
from fencedlock._platform.threads import ThreadPool, Worker
from fencedlock._platform.wakeup import Wakeup

logger: logging.Logger = logging.getLogger("fencedlock")

THREADS = 4
"""The number of threads for each server, and so of the questions that it can have at once."""

UPTIME_SECONDS = 0.5
"""How long a server may take to say since when it runs."""

READ_SECONDS = 3600.0


_T = TypeVar("_T")

Steps: TypeAlias = Generator[bytes | None, bytes | None, _T]
"""A call to one server that lets others send its question.

It yields the packed command, and receives the answer, which is one line. It receives None instead
if there is no answer, and an empty one if the command was not sent or the server has refused it.
After either, it runs in a thread of the server, where it may wait. To get there, it yields None.
"""


class StillAskingError(BackendUnavailableError):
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
        backend_state, asked_at = claim.backend_state, now_seconds()
        before_us = backend_state.not_after_us
        not_after_us = int((asked_at + timeout_seconds) * 1e6 + self._server.ahead_us)
        backend_state.sending(not_after_us, before_us)
        if claim.closed:
            return Gone()
        reply = yield self.pack_acquire(claim, not_after_us, mode_of(claim, join))
        if reply is not None:
            backend_state.settled(before_us)
        if reply:
            answer = self._server.read_claim_response(claim, reply, asked_at)
            if answer is not None:
                return answer
            yield None
        return self.acquire(claim, join, left_of(timeout_seconds, asked_at))

    def end(self, hold: Hold, timeout_seconds: float, attempts: int) -> Steps[ReleaseResponse]:
        """Do what :meth:`release` does."""
        asked_at = now_seconds()
        reply = yield self.pack_release(hold)
        if reply:
            return released_or_not(reply, 1)
        answer = self.release(hold, left_of(timeout_seconds, asked_at), attempts)
        if reply is None and isinstance(answer, NotOurs):
            return answer._replace(replayed=True)
        return answer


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
        self._left: deque[tuple[float, Claim]] = deque()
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
            self.run_id, self.counts_from, self._checked = run_id, counts_from, newest

    def may_have_restarted(self) -> None:
        """Ask the server since when it runs before it counts again."""
        self._newest = next(self._numbers)

    def counts(self) -> bool:
        """Return True if the server is known to remember who holds its locks."""
        return self._checked >= self._newest and self.counts_from <= now_seconds()

    def raise_if_young(self) -> None:
        """Raise BackendUnavailableError if the server has restarted a short time ago."""
        self.learn_run()
        left = self.counts_from - now_seconds()
        if left > 0:
            raise BackendUnavailableError(
                f"the lock server at {self.connector.where} has restarted, and may have forgotten "
                f"who holds its locks. It counts again in {left:.0f} s, when all leases from "
                "before have ended (see quarantine= in the documentation)"
            )

    def _ask_run(self) -> tuple[str, float]:
        """Return the id of the server's run, and the local time at which it began or later."""
        reply = self.connections.ask(pack("INFO", "server"), UPTIME_SECONDS)
        lines = [line.partition(":") for line in reply.decode(errors="replace").splitlines()]
        told = {name: value for name, _, value in lines}
        if "uptime_in_seconds" not in told:
            raise BackendError(
                f"the lock server at {self.connector.where} does not say since when it runs (INFO)"
            )
        # It is the difference of two times in whole seconds, so it may be almost one too many.
        min_seconds = max(0, int(told["uptime_in_seconds"]) - 1)
        return told.get("run_id", ""), now_seconds() - min_seconds

    def failed(self, error: Exception) -> None:
        """Tell the log once that this server does not serve. The others may, so no call fails."""
        if (
            self._away_since is None
            and not self._closed
            and isinstance(error, BackendUnavailableError)
            and not isinstance(error, StillAskingError)
        ):
            self._away_since = now_seconds()
            logger.warning(
                "a server of the quorum can't be used, so locks depend on the others: %s",
                error,
            )

    def served(self) -> None:
        """Record that the server has answered a question about a lock."""
        since, self._away_since = self._away_since, None
        if since is not None:
            logger.warning(
                "the lock server at %s serves its quorum again, after %.1f s",
                self.connector.where,
                now_seconds() - since,
            )

    def is_ready(self) -> bool:
        """Return True if nothing has to be done before the server is asked for a lock."""
        return not self._left and self.counts()

    def withdraw_later(self, claim: Claim) -> None:
        """Withdraw a claim of this server when it is asked for anything again."""
        now = now_seconds()
        with self._mutex:
            while self._left and self._left[0][0] <= now:
                self._left.popleft()
            self._left.append((now + claim.lease_seconds, claim))

    def withdraw_left(self, timeout_seconds: float) -> None:
        """Withdraw the claims that ended while the server was away."""
        while self._left:
            with self._mutex:
                if not self._left:  # other threads do this as well
                    return
                until, claim = self._left.popleft()
            if now_seconds() < until:
                try:
                    claim.bound.withdraw(claim, timeout_seconds)
                except BackendUnavailableError:
                    with self._mutex:
                        self._left.appendleft((until, claim))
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
        super().listen(Messages(self, listener), timeout_seconds)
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


class Messages:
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


MIN_GRACE_SECONDS = 0.001
"""How long the other servers have at least to answer when most of them have."""

UNDECIDED = object()
"""Stands for an answer that has not come."""


class _Calls:
    """Calls to the servers of a quorum, which go on until each has a result."""

    def __init__(self, nodes: Sequence[Node], results: list[Any], timeout_seconds: float) -> None:
        self._nodes = nodes
        self._results = results
        self._timeout_seconds = timeout_seconds
        self._late_at = now_seconds() + timeout_seconds
        self._sent: dict[int, tuple[int, Steps[Any], Wire, float]] = {}
        """What the calling thread has asked, by the descriptors of the sockets: the place of the
        server, the call, the connection, and when.
        """
        self._for_threads: list[tuple[int, Callable[[], Any]]] = []
        """What is left of calls that need a thread, with the places of their servers."""
        self._wakeup = Wakeup()

    def go_on(self, place: int, steps: Steps[Any], reply: bytes | None = None) -> None:
        """Begin or continue a call, until it has asked, has a result or needs a thread."""
        node, wire = self._nodes[place], None
        try:
            packed, now = steps.send(reply), now_seconds()
            wire = node.connections.take_ready(now) if packed else None
            if wire is None or packed is None:
                make = self._make_in_time if reply is None else finish
                self._for_threads.append((place, partial(make, steps, b"")))
                return
            wire.post(packed)
            self._sent[wire.sock.fileno()] = place, steps, wire, now
        except StopIteration as end:
            self._results[place] = end.value
        except BaseException as error:
            if wire is not None:
                node.connections.drop(wire)
            if not isinstance(error, FencedLockError):
                raise
            self._failed(place, error)

    def wait(self, timeout_seconds: float) -> None:
        """Wait until a call may have a result, or until the timeout."""
        if self._for_threads:
            self.use_threads()  # for all calls, because nobody can wait for both
        if not self._sent:
            self._wakeup.wait(timeout_seconds)
            return
        # It is made while the questions are under way, when that takes nobody's time.
        poll = select.poll()
        for descriptor in self._sent:
            poll.register(descriptor, select.POLLIN)
        while self._sent and (answered := poll.poll(1000 * timeout_seconds)):
            for descriptor, _ in answered:
                poll.unregister(descriptor)
                place, steps, wire, asked_at = self._sent.pop(descriptor)
                reply = self._nodes[place].connections.take_line(wire, asked_at)
                if reply:
                    self.go_on(place, steps, reply)
                else:
                    self._for_threads.append((place, partial(finish, steps, reply)))
            timeout_seconds = 0.0  # whatever else is there is read before anybody decides

    def use_threads(self) -> None:
        """Let threads of the servers go on with all calls that have no result."""
        while self._sent:
            _, (place, steps, wire, asked_at) = self._sent.popitem()
            read_late = partial(self._read_late, place, steps, wire, asked_at)
            self._for_threads.append((place, read_late))
        while self._for_threads:
            place, call = self._for_threads.pop(0)
            self._nodes[place].begin(partial(self._make, place, call))

    def _read_late(self, place: int, steps: Steps[Any], wire: Wire, asked_at: float) -> Any:
        wire.limit(left_of(self._timeout_seconds, asked_at))
        return finish(steps, self._nodes[place].connections.take_line(wire, asked_at))

    def _make(self, place: int, call: Callable[[], Any]) -> None:
        try:
            self._results[place] = call()
        except Exception as error:
            self._failed(place, error)
        finally:
            self._wakeup.wake()

    def _make_in_time(self, steps: Steps[Any], reply: bytes) -> Any:
        """Make a call, unless the threads of its server were busy until the timeout."""
        if now_seconds() >= self._late_at:
            error = StillAskingError("the questions before this one had no answer yet")
            error.sent = False
            steps.throw(error)
        return finish(steps, reply)

    def _failed(self, place: int, error: Exception) -> None:
        # With its traceback, the error would keep these calls alive, and they the error. So a
        # connection that an interrupt has dropped would stay open until the next collection.
        self._results[place] = error.with_traceback(None)
        self._nodes[place].failed(error)


def finish(steps: Steps[_T], reply: bytes | None = None) -> _T:
    """Make the steps that are left of a call, in a thread that may wait. Return its result."""
    try:
        while True:
            steps.send(reply)
            reply = b""
    except StopIteration as end:
        result: _T = end.value
        return result


def in_thread(call: Callable[[], _T]) -> Steps[_T]:
    """Return the steps of a call that a thread has to make."""
    yield None
    return call()


def ask_all(
    nodes: Sequence[Node],
    calls: Sequence[Callable[[], Any] | Steps[Any] | None],
    timeout_seconds: float,
    is_enough: Callable[[Sequence[Any]], bool],
    grace_seconds: float | Callable[[], float] = MIN_GRACE_SECONDS,
) -> list[Any]:
    """Make a call for each server, all at the same time. Return the results, in the same order.

    An error of a call is its result. Once the results are enough, the other servers have only
    ``grace_seconds`` more, or half of the time so far, and then :data:`UNDECIDED` stands for their
    results. Their calls go on. If the threads of a server are busy until the timeout, its call is
    not made, and fails with :class:`StillAskingError`.
    """
    results: list[Any] = [None if call is None else UNDECIDED for call in calls]
    began_at = now_seconds()
    until = began_at + timeout_seconds
    under_way = _Calls(nodes, results, timeout_seconds)
    try:
        for place, call in enumerate(calls):
            if call is not None:
                under_way.go_on(place, call if isinstance(call, Generator) else in_thread(call))
        while UNDECIDED in results and (left := until - now_seconds()) > 0:
            if is_enough(results):
                now = now_seconds()
                least = grace_seconds() if callable(grace_seconds) else grace_seconds
                until = min(until, now + max(least, (now - began_at) / 2))
                is_enough = _never
            else:
                under_way.wait(left)
    finally:
        under_way.use_threads()
    return results[:]  # because late answers still change the list


def have_most_answered(results: Sequence[Any]) -> bool:
    """Return True if most servers have answered without an error."""
    answered = [
        result
        for result in results
        if result is not UNDECIDED and not isinstance(result, Exception)
    ]
    return len(answered) > len(results) // 2


def is_clear(results: Sequence[Any], votes: int, needed: int) -> bool:
    """Return True if the servers that are silent can't change whether there are votes enough."""
    return have_most_answered(results) and not votes < needed <= votes + results.count(UNDECIDED)


def _never(_results: Sequence[Any]) -> bool:
    """Return False, to wait for all servers until the timeout."""
    return False
