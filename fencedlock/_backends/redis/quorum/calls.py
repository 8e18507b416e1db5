"""Sends a request to all servers of a quorum concurrently, and evaluates the results.

The calling thread sends the requests itself where it can, because waking a thread costs more than
sending a request. Anything that may block on one server continues in the threads of that server.
"""

from __future__ import annotations

import select
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from fencedlock._backends.redis.connections import left_of
from fencedlock._backends.redis.quorum.nodes import Node, RequestPendingError, Steps
from fencedlock._backends.redis.wire import Wire
from fencedlock._errors import BackendUnavailableError, FencedLockError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.wakeup import Wakeup

_T = TypeVar("_T")

MIN_GRACE_SECONDS = 0.001
"""How long the other servers have at least to answer when most of them have."""


UNDECIDED = object()
"""Stands for an answer that has not come."""


class _SentRequest(NamedTuple):
    """A request that the calling thread has sent, and whose reply has not been read yet."""

    server: int
    """The index of the server."""
    steps: Steps[object]
    wire: Wire
    sent_at: float


class _ThreadJob(NamedTuple):
    """The rest of a call, which has to run in a thread of its server."""

    server: int
    run: Callable[[], object]


class _Calls:
    """Calls to the servers of a quorum, which go on until each has a result."""

    def __init__(
        self, nodes: Sequence[Node], results: list[object], timeout_seconds: float
    ) -> None:
        self._nodes = nodes
        self._results = results
        self._timeout_seconds = timeout_seconds
        self._late_at = now_seconds() + timeout_seconds
        self._sent: dict[int, _SentRequest] = {}
        """What the calling thread has asked, by the descriptors of the sockets: the place of the
        server, the call, the connection, and when.
        """
        self._for_threads: list[_ThreadJob] = []
        """What is left of calls that need a thread, with the places of their servers."""
        self._wakeup = Wakeup()

    def advance(self, index: int, steps: Steps[object], reply: bytes | None = None) -> None:
        """Begin or continue a call, until it has asked, has a result or needs a thread."""
        node = self._nodes[index]
        wire = None
        try:
            packed = steps.send(reply)
            now = now_seconds()
            wire = node.connections.take_ready(now) if packed else None
            if wire is None or packed is None:
                make = self._make_in_time if reply is None else finish
                self._for_threads.append(_ThreadJob(index, partial(make, steps, b"")))
                return
            wire.post(packed)
            self._sent[wire.sock.fileno()] = _SentRequest(index, steps, wire, now)
        except StopIteration as end:
            self._results[index] = end.value
        except BaseException as error:
            if wire is not None:
                node.connections.drop(wire)
            if not isinstance(error, FencedLockError):
                raise
            self._failed(index, error)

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
        while self._sent and (responded := poll.poll(1000 * timeout_seconds)):
            for descriptor, _ in responded:
                poll.unregister(descriptor)
                index, steps, wire, asked_at = self._sent.pop(descriptor)
                reply = self._nodes[index].connections.take_line(wire, asked_at)
                if reply:
                    self.advance(index, steps, reply)
                else:
                    self._for_threads.append(_ThreadJob(index, partial(finish, steps, reply)))
            timeout_seconds = 0.0  # whatever else is there is read before anybody decides

    def use_threads(self) -> None:
        """Let threads of the servers go on with all calls that have no result."""
        while self._sent:
            _, sent = self._sent.popitem()
            self._for_threads.append(_ThreadJob(sent.server, partial(self._read_late, sent)))
        while self._for_threads:
            index, call = self._for_threads.pop(0)
            self._nodes[index].begin(partial(self._make, index, call))

    def _read_late(self, sent: _SentRequest) -> object:
        sent.wire.limit(left_of(self._timeout_seconds, sent.sent_at))
        reply = self._nodes[sent.server].connections.take_line(sent.wire, sent.sent_at)
        return finish(sent.steps, reply)

    def _make(self, index: int, call: Callable[[], object]) -> None:
        try:
            self._results[index] = call()
        except Exception as error:
            self._failed(index, error)
        finally:
            self._wakeup.wake()

    def _make_in_time(self, steps: Steps[object], reply: bytes) -> object:
        """Make a call, unless the threads of its server were busy until the timeout."""
        if now_seconds() >= self._late_at:
            error = RequestPendingError("the requests before this one had no response yet")
            error.record_attempt(sent=False)
            steps.throw(error)
        return finish(steps, reply)

    def _failed(self, index: int, error: Exception) -> None:
        # With its traceback, the error would keep these calls alive, and they the error. So a
        # connection that an interrupt has dropped would stay open until the next collection.
        self._results[index] = error.with_traceback(None)
        self._nodes[index].failed(error)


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
    calls: Sequence[Callable[[], object] | Steps[object] | None],
    timeout_seconds: float,
    is_enough: Callable[[Sequence[object]], bool],
    grace_seconds: float | Callable[[], float] = MIN_GRACE_SECONDS,
) -> list[object]:
    """Make a call for each server, all at the same time. Return the results, in the same order.

    An error of a call is its result. Once the results are enough, the other servers have only
    ``grace_seconds`` more, or half of the time so far, and then :data:`UNDECIDED` stands for their
    results. Their calls go on. If the threads of a server are busy until the timeout, its call is
    not made, and fails with :class:`RequestPendingError`.
    """
    results: list[object] = [None if call is None else UNDECIDED for call in calls]
    began_at = now_seconds()
    until = began_at + timeout_seconds
    under_way = _Calls(nodes, results, timeout_seconds)
    try:
        for index, call in enumerate(calls):
            if call is not None:
                under_way.advance(index, call if isinstance(call, Generator) else in_thread(call))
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


def responses_in(results: Sequence[object]) -> list[object]:
    """Return the results without errors and without those of silent servers."""
    return [
        result
        for result in results
        if result is not UNDECIDED and not isinstance(result, Exception)
    ]


def majority_responded(results: Sequence[object]) -> bool:
    """Return True if most servers have answered without an error."""
    return len(responses_in(results)) > len(results) // 2


def is_clear(results: Sequence[object], votes: int, needed: int) -> bool:
    """Return True if the servers that are silent can't change whether there are votes enough."""
    return majority_responded(results) and not votes < needed <= votes + results.count(UNDECIDED)


def _never(_results: Sequence[object]) -> bool:
    """Return False, to wait for all servers until the timeout."""
    return False


def raise_if_no_majority(nodes: Sequence[Node], results: Sequence[object]) -> None:
    """Raise an error if the servers that have answered are no majority."""
    error = no_majority_error(nodes, results)
    if error is not None:
        try:
            raise error
        finally:
            # An error in a variable of a frame that it has passed keeps all frames alive.
            del error


def no_majority_error(nodes: Sequence[Node], results: Sequence[object]) -> Exception | None:
    """Return an error if the servers that have answered are no majority.

    It is that of a server, if all of them refuse for a reason that time does not mend.
    """
    errors = [result for result in results if isinstance(result, Exception)]
    silent = sum(result is UNDECIDED for result in results)
    responded = len(nodes) - len(errors) - silent
    if responded > len(nodes) // 2:
        return None
    final = [error for error in errors if not isinstance(error, BackendUnavailableError)]
    if len(final) > len(nodes) // 2:
        return final[0]
    reasons = "; ".join(dict.fromkeys(map(str, errors))) or "the others are silent"
    error = BackendUnavailableError(
        f"{responded} of the {len(nodes)} lock servers can be used, and {len(nodes) // 2 + 1} are "
        f"needed: {reasons}"
    )
    unsent = [
        each for each in errors if isinstance(each, BackendUnavailableError) and not each.sent
    ]
    error.record_attempt(sent=len(unsent) < len(nodes))
    return error
