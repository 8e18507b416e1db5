"""The subscriber: the pub/sub connection on which a client receives notifications."""

from __future__ import annotations

import itertools
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

import pytest

import fencedlock
from fencedlock._backends.redis.subscriber import _Stream
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import is_owned
from fencedlock._platform.sockets import make_poll
from fencedlock._platform.wakeup import Wakeup
from tests.backends.redis.redis_helpers import nodes_of
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewContender, NewProxy
from tests.support.interrupts import Handler, Interrupt, TimeLimit
from tests.support.proxy import HOLD, HOLD_AND_CUT
from tests.support.servers import RedisServer, any_redis_server
from tests.support.waiting import eventually, queue_up


@pytest.mark.slow
@pytest.mark.crowd
def test_a_thousand_waiters_need_two_threads_and_two_connections(
    server: RedisServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    crowd = connect(f"{server.url}?client_name=crowd", ttl=30)
    # The leases are long, because a busy machine may leave too little CPU time to renew them.
    holds = [fencedlock.RLock(f"{name}/{number}", ttl=600, client=client) for number in range(1000)]
    for hold in holds:
        hold.acquire()
    with server.client() as raw:
        threads_before = threading.active_count()
        waiters = [
            threading.Thread(target=visit, args=(fencedlock.FairLock(hold.name, client=crowd),))
            for hold in holds
        ]
        for waiter in waiters:
            waiter.start()
        eventually(lambda: all(client.inspect(hold.name).waiters for hold in holds), 60)
        eventually(lambda: threading.active_count() - len(waiters) - threads_before <= 2)
        eventually(lambda: [each["name"] for each in raw.client_list()].count("crowd") == 2)
    for hold in holds:
        hold.release()
    for waiter in waiters:
        waiter.join(30)
        assert not waiter.is_alive()


@pytest.mark.slow
def test_the_subscriber_is_drained_while_there_are_no_waiters(
    server: RedisServer,
    client: fencedlock.Client,
    connect: Connect,
    contender: NewContender,
    name: str,
) -> None:
    """A node of a cluster also sends each message to the client's subscribers at other nodes."""
    idle = connect(server.url)
    waiter = contender("thread", idle)
    with fencedlock.RLock(name, client=client):
        queue_up(client, name, waiter)
    assert waiter.answer() is True
    waiter.ask("release", name)
    channel = f"fencedlock:inbox:{idle.id}"
    with server.client() as raw, raw.pipeline(transaction=False) as pipeline:
        eventually(lambda: raw.pubsub_numsub(channel)[0][1])
        for _ in range(10):
            for _ in range(10_000):
                pipeline.publish(channel, f"{idle.id}/1/{'x' * 100} 1 0")
            pipeline.execute()

        def unread() -> int:
            return max(int(each["omem"]) for each in raw.client_list(_type="pubsub"))

        eventually(lambda: not unread(), 60)


FORKING = """
import os, sys, threading, time, fencedlock
lock = fencedlock.FairLock(sys.argv[2], client=fencedlock.connect(sys.argv[1]))
threading.Thread(target=lock.acquire, daemon=True).start()
sys.stdin.readline()
if os.fork() == 0:
    print(os.getpid(), flush=True)
    time.sleep(60)
    os._exit(0)
time.sleep(60)
"""


@pytest.mark.parametrize(
    "server_kind",
    [
        any_redis_server(),
        *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("cluster", "quorum")),
    ],
)
def test_a_forked_child_does_not_keep_its_dead_parents_subscriber(
    backend: RedisServer, connect: Connect, name: str
) -> None:
    def subscriptions(channel: str) -> int:
        count = 0
        for node in nodes_of(backend):
            with node.node_client() as raw:
                count += raw.pubsub_numsub(channel)[0][1]
        return count

    client = connect(backend.url)
    with fencedlock.FairLock(name, client=client):
        command = [sys.executable, "-W", "ignore", "-c", FORKING, backend.url, name]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as parent:
            assert parent.stdin is not None
            assert parent.stdout is not None
            (waiter,) = eventually(lambda: client.inspect(name).waiters)
            channel = f"fencedlock:inbox:{waiter.acquisition_id.partition('/')[0]}"
            eventually(lambda: subscriptions(channel) == len(backend.parts))
            parent.stdin.write("fork\n")
            parent.stdin.flush()
            child = int(parent.stdout.readline())
            parent.kill()
        try:
            eventually(lambda: not subscriptions(channel), 45)  # The child ends after 60 s.
        finally:
            os.kill(child, signal.SIGKILL)


def test_a_grant_that_races_with_a_timeout_goes_to_the_next_waiter(
    server: RedisServer,
    client: fencedlock.Client,
    connect: Connect,
    proxy: NewProxy,
    contender: NewContender,
    name: str,
) -> None:
    wire = proxy(server)
    late, next_one = contender("thread", connect(wire.url, ttl=10)), contender("thread", client)
    late.ask("make", name, "FairLock")
    next_one.ask("make", name, "FairLock")
    # The notification is held back, so it comes too late.
    wire.reply_rule = lambda reply: HOLD if b"message" in reply else None
    with fencedlock.FairLock(name, client=client):
        late.tell("acquire", name, timeout=1)
        eventually(lambda: len(client.inspect(name).waiters) == 1)
        next_one.tell("acquire", name)
        eventually(lambda: len(client.inspect(name).waiters) == 2)
    wire.wait_for(lambda: bool(wire.held_replies))
    assert late.answer() is False
    begun = time.monotonic()
    assert next_one.answer() is True
    assert time.monotonic() - begun < 3
    wire.deliver_replies()
    token = next_one.ask("token", name)
    assert client.inspect(name).token_number == int(token)
    assert next_one.ask("abandoned", name) is False
    next_one.ask("release", name)
    assert server.leftovers(name) == set()


@pytest.mark.parametrize("leaves", ["granted", "out of time", "cancelled"])
def test_another_waiter_reads_the_subscriber_when_the_reader_leaves(
    leaves: str, server: RedisServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    crowd, cancellation = connect(server.url, ttl=30), fencedlock.Cancellation()
    first, second = (
        fencedlock.RLock(f"{name}/first", client=client),
        fencedlock.RLock(f"{name}/second", client=client),
    )
    first.acquire()
    second.acquire()
    ends: list[str] = []

    def read() -> None:
        try:
            lock = fencedlock.RLock(first.name, client=crowd)
            if lock.acquire(timeout=0.5 if leaves == "out of time" else 60, cancel=cancellation):
                lock.release()
                ends.append("granted")
            else:
                ends.append("out of time")
        except fencedlock.AcquireCancelledError:
            ends.append("cancelled")

    reader, sleepers = (
        threading.Thread(target=read),
        [
            threading.Thread(target=visit, args=(fencedlock.FairLock(second.name, client=crowd),))
            for _ in range(3)
        ],
    )
    reader.start()
    eventually(lambda: client.inspect(first.name).waiters)
    for sleeper in sleepers:
        sleeper.start()
    eventually(lambda: len(client.inspect(second.name).waiters) == 3)
    if leaves == "granted":
        first.release()
    elif leaves == "cancelled":
        cancellation.cancel()
    reader.join(60)
    assert ends == [leaves]
    begun = time.monotonic()
    second.release()
    for sleeper in sleepers:
        sleeper.join(60)
    # A keepalive would also find the grant, but only after more than three seconds.
    assert time.monotonic() - begun < 3
    if leaves != "granted":
        first.release()


def test_a_subscriber_closed_while_idle_is_reopened_for_the_next_waiter(
    server: RedisServer, client: fencedlock.Client, connect: Connect, name: str
) -> None:
    late = connect(server.url, ttl=30)
    late._state.listen(5)
    channel = f"fencedlock:inbox:{late.id}"
    with server.client() as raw:
        eventually(lambda: raw.pubsub_numsub(channel)[0][1] == 1)
        raw.client_kill_filter(_type="pubsub")
        with fencedlock.RLock(name, client=client):
            waiter = threading.Thread(target=visit, args=(fencedlock.RLock(name, client=late),))
            waiter.start()
            eventually(
                lambda: client.inspect(name).waiters and raw.pubsub_numsub(channel)[0][1] == 1
            )
            begun = time.monotonic()
        waiter.join(60)
        assert time.monotonic() - begun < 3


SIGNALLED = """
import signal, sys, fencedlock
client = fencedlock.connect(sys.argv[1], ttl=30)
def handle(*_):
    with fencedlock.RLock(sys.argv[2] + "/inner", client=client):
        print("inner", flush=True)
signal.signal(signal.SIGUSR1, handle)
with fencedlock.RLock(sys.argv[2] + "/outer", client=client):
    print("outer", flush=True)
"""


def test_a_signal_handler_can_acquire_while_its_thread_is_the_reader(
    server: RedisServer, client: fencedlock.Client, name: str
) -> None:
    outer, inner = (
        fencedlock.RLock(f"{name}/outer", client=client),
        fencedlock.RLock(f"{name}/inner", client=client),
    )
    outer.acquire()
    inner.acquire()
    command = [sys.executable, "-W", "ignore", "-c", SIGNALLED, server.url, name]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        eventually(lambda: client.inspect(outer.name).waiters)
        process.send_signal(signal.SIGUSR1)
        eventually(lambda: client.inspect(inner.name).waiters)
        begun = time.monotonic()
        inner.release()
        assert process.stdout.readline() == "inner\n"
        outer.release()
        assert process.stdout.readline() == "outer\n"
        assert time.monotonic() - begun < 3


def test_a_waiter_recovers_a_missed_hand_off_after_reconnecting(
    proxy: NewProxy,
    server: RedisServer,
    client: fencedlock.Client,
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
) -> None:
    # The waiter's own keepalives are 20 s apart.
    monkeypatch.setattr("fencedlock._core.claims.MAX_WAITER_TTL_SECONDS", 60.0)
    wire = proxy(server)
    far = connect(wire.url, ttl=60)
    lock = fencedlock.FairLock(name, client=client)
    lock.acquire()
    waiter = threading.Thread(target=visit, args=(fencedlock.FairLock(name, client=far),))
    waiter.start()
    # Wait until the waiter has the response that it is queued. If the connection were cut before
    # this response, the waiter would retry and take the lock at once.
    eventually(lambda: any(claim.issued is not None for claim in list(far._state.claims.values())))
    wire.rule = lambda request: HOLD_AND_CUT if b"SUBSCRIBE" in request else None
    with server.client() as raw:
        wire.cut()
        eventually(lambda: raw.pubsub_numsub(f"fencedlock:inbox:{far.id}")[0][1] == 0)
        lock.release()  # nobody receives the message
        wire.wait_for(lambda: bool(wire.held))
    assert waiter.is_alive()
    begun = time.monotonic()
    wire.rule = lambda request: None
    waiter.join(20)
    assert time.monotonic() - begun < 5


class _Ears:
    """A listener that records its calls."""

    def __init__(self) -> None:
        self.heard: list[tuple[object, ...]] = []

    def notify(
        self,
        claim_id: str,
        token: int,
        abandoned: bool,
        allocation: object = None,  # noqa: ARG002
    ) -> None:
        self.heard.append((claim_id, token, abandoned))

    def request_poll(self, claim_id: str) -> None:
        self.heard.append((claim_id,))

    def reconnected(self) -> None:
        raise AssertionError

    def maintain_by(self, at: float) -> None:
        raise AssertionError(at)


def _is_issued(token: int) -> bool:
    return token < 2**53


@pytest.mark.parametrize("seed", range(20))
def test_every_message_is_parsed_however_the_stream_is_fragmented(seed: int) -> None:
    rng, ears, stream = random.Random(seed), _Ears(), b""
    said: list[tuple[object, ...]] = []
    for number in range(30):
        claim, token = f"c/1/{number}", 10**15 + number
        kind = rng.choice(["granted", "abandoned", "look", "pong", "nonsense"])
        if kind == "pong":
            stream += b"*2\r\n$4\r\npong\r\n$0\r\n\r\n"
            continue
        words = {"look": "look", "nonsense": "and so on"}.get(
            kind, f"{token} {kind == 'abandoned':d}"
        )
        message = f"{claim} {words}"
        stream += f"*3\r\n$7\r\nmessage\r\n$5\r\ninbox\r\n${len(message)}\r\n{message}\r\n".encode()
        if kind != "nonsense":
            said.append((claim,) if kind == "look" else (claim, token, kind == "abandoned"))
    ours, theirs = socket.socketpair()
    with ours, theirs:
        reader = _Stream(ours, ears, _is_issued)
        while stream:
            # With an even seed, a piece may also be exactly one message.
            size = rng.choice(
                [1, 7, 60, 300 if seed % 2 else stream.find(b"*", 1) % (len(stream) + 1)]
            )
            theirs.sendall(stream[:size])
            stream = stream[size:]
            reader.read_until(Wakeup(), now_seconds())
        reader.close()
    assert not reader.cut
    assert ears.heard == said


def test_a_fragmented_message_is_delivered_before_the_next_message() -> None:
    ears = _Ears()
    first, second = (
        b"*3\r\n$7\r\nmessage\r\n$5\r\ninbox\r\n$9\r\nc/1/%d 7 0\r\n" % number for number in (1, 2)
    )
    ours, theirs = socket.socketpair()
    with ours, theirs:
        reader = _Stream(ours, ears, _is_issued)
        # The second piece alone has as many lines as one whole message.
        for piece in (first[:-1], first[-1:] + second):
            theirs.sendall(piece)
            reader.read_until(Wakeup(), now_seconds())
        reader.close()
    assert ears.heard == [("c/1/1", 7, False), ("c/1/2", 7, False)]


class _Sleeper(Wakeup):
    """The wakeup of a thread that waits while another thread is the reader."""

    has_slept = False

    def sleep(self, timeout_seconds: float) -> None:
        self.has_slept = True
        super().sleep(timeout_seconds)


class _Reader(Wakeup):
    """The wakeup of a reader, whose wait ends as soon as a second thread sleeps behind it."""

    def __init__(self, sleeper: _Sleeper) -> None:
        super().__init__()
        self._sleeper = sleeper
        self.may_follow: SimpleQueue[None] = SimpleQueue()

    def begin_poll(self, interrupt: Callable[[], object]) -> None:
        self.may_follow.put(None)
        eventually(lambda: self._sleeper.has_slept)
        self.woken = True
        super().begin_poll(interrupt)


def test_a_sleeping_thread_takes_over_from_an_interrupted_reader(
    client: fencedlock.Client,
    connect: Connect,
    server: RedisServer,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Otherwise the worker would find out after five seconds that nobody reads.
    monkeypatch.setattr("fencedlock._backends.redis.subscriber.SILENCE_SECONDS", 3600.0)
    backend: Any = client._state.backend
    subscriber = backend._subscriber
    with fencedlock.RLock(name, client=connect(server.url)):
        eventually(
            lambda: (
                not fencedlock.RLock(name, client=client).acquire(timeout=0.05)
                and subscriber.is_open
            )
        )

    def follow(reader: _Reader, sleeper: _Sleeper) -> None:
        reader.may_follow.get()
        subscriber.wait(sleeper, 600)

    with ThreadPoolExecutor(1) as pool:
        for number in itertools.count(1):
            sleeper = _Sleeper()
            reader = _Reader(sleeper)
            following = pool.submit(follow, reader, sleeper)
            interrupt = Interrupt(number, TimeLimit)
            try:
                with suppress(TimeLimit):
                    interrupt.run(partial(subscriber.wait, reader, 600))
                reader.may_follow.put(None)
                assert not is_owned(subscriber._turn), interrupt.where
                eventually(lambda: subscriber._reader is sleeper, 20)  # noqa: B023
            finally:
                sleeper.wake()
            following.result()
            if not interrupt.came:
                break
    assert number > 10


@pytest.mark.parametrize("scheme", ["redis", pytest.param("rediss", marks=pytest.mark.slow)])
def test_a_signal_handler_can_acquire_in_the_middle_of_a_notification(
    scheme: str,
    server: RedisServer,
    connect: Connect,
    name: str,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Afterwards, the interrupted reader must not wait for data that the handler has read."""
    # Otherwise a keepalive or a timer would make up for a notification that is not delivered.
    monkeypatch.setattr("fencedlock._core.claims.MAX_WAITER_TTL_SECONDS", 600.0)
    monkeypatch.setattr("fencedlock._runtime.acquiring.SLOW_SECONDS", 600.0)
    monkeypatch.setattr("fencedlock._runtime.thread_driver.FIRST_SLEEP_SECONDS", 0.0)
    url = server.url
    if scheme == "rediss":
        _, port, authority = request.getfixturevalue("tls")
        url = f"rediss://127.0.0.1:{port}/0?ssl_ca_certs={authority}"
    client = connect(url, ttl=600)
    lock = fencedlock.FairLock(name, client=client)
    theirs = fencedlock.FairLock(name, client=connect(url, ttl=600))
    backend: Any = client._state.backend
    client._state.listen(60)
    stream = eventually(lambda: backend._subscriber._stream)
    timeouts: list[str] = []

    def handle() -> None:
        if lock.acquire(timeout=20):
            lock.release()
        else:
            timeouts.append(handler.where)

    with ThreadPoolExecutor(1) as pool, closing(client), backend._subscriber._turn:
        for number in itertools.count(1):
            with theirs:
                waiter = pool.submit(visit, lock)
                eventually(lambda: any(each.wakeup for each in client._state.registered_claims()))
            # The stream may be readable because of a message from the previous round. Redis has
            # sent the new notification by the time that it responds to another request.
            theirs.locked()
            eventually(lambda: make_poll(stream.descriptor).poll(0))
            handler = Handler(number, handle)
            handler.run(partial(stream.read_until, Wakeup(), now_seconds(), to_the_end=True))
            assert not timeouts
            assert not stream.cut, handler.where
            waiter.result(20)
            if not handler.came:
                break
    assert number > 20
