"""The main thread passes its gRPC calls to a helper thread, where no signal handler runs."""

import contextvars
import gc
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from types import FrameType

import pytest

import fencedlock
from fencedlock._backends.etcd.transport import connections as connections_module
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.methods import STATUS
from fencedlock._backends.etcd.transport.settings import Settings
from fencedlock._platform.threads import MainThreadProxy, Outcome, Worker
from fencedlock.fencing.etcd import EtcdFence
from tests.support.etcd_proxy import Call, EtcdProxy
from tests.support.etcd_servers import EtcdServer, any_etcd
from tests.support.fixture_types import Connect
from tests.support.interrupts import TimeLimit
from tests.support.proxy import LOSE
from tests.support.servers import free_port
from tests.support.waiting import eventually

Helpers = Callable[[], set[threading.Thread]]


@pytest.fixture
def server_kind() -> str:
    return any_etcd()


@pytest.fixture
def helpers() -> Helpers:
    """A function that returns the running helper threads that this test has started."""
    before = set(threading.enumerate())
    return lambda: (
        {each for each in threading.enumerate() if each.name == "fencedlock-grpc"} - before
    )


@pytest.fixture
def connections(wire: EtcdProxy) -> Iterator[Connections]:
    endpoint = f"127.0.0.1:{wire.port}"  # Listing it twice gives each call a second attempt.
    with closing(Connections(Settings((endpoint, endpoint)))) as opened:
        yield opened


def interrupt_a_lost_request(wire: EtcdProxy, connections: Connections) -> None:
    """Send a request that gets no response, and end the wait with a real signal."""

    def time_limit(*_: object) -> None:
        raise TimeLimit

    def lose_and_interrupt(_request: Call) -> str:
        wire.rule = lambda _request: None
        signal.raise_signal(signal.SIGINT)
        return LOSE

    wire.rule = lose_and_interrupt
    previous = signal.signal(signal.SIGINT, time_limit)
    try:
        with pytest.raises(TimeLimit):
            connections.call_counted(STATUS, STATUS.request(), 600)
    finally:
        signal.signal(signal.SIGINT, previous)


def test_the_main_thread_runs_no_code_of_grpc(
    backend: EtcdServer, connect: Connect, name: str
) -> None:
    functions = set()

    def record(frame: FrameType, _event: str, _argument: object) -> None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] == "grpc":
            functions.add(frame.f_code.co_qualname)

    url = f"etcd://127.0.0.1:{free_port()},{backend.endpoint}"  # The first endpoint fails.
    holder = connect(url)
    listener = connect(url)  # It has no heartbeat thread, so the main thread closes it.
    gc.disable()  # A collection would finalize the channels of earlier tests.
    sys.setprofile(record)
    try:
        with fencedlock.RLock(name, client=holder) as token:
            fencedlock.RLock(name, client=holder).renew()
            EtcdFence(holder).transaction(token, put={name: "value"})
            assert not fencedlock.Lock(name, client=holder).acquire(timeout=0.1)
            assert listener.inspect(name).locked
        listener._state.listen(60)
        listener.close()
        holder.close()
    finally:
        sys.setprofile(None)
        gc.enable()
    assert functions == set()


def test_one_helper_thread_is_reused_until_the_client_is_closed(
    client: fencedlock.Client, helpers: Helpers
) -> None:
    client.ping()
    (helper,) = helpers()
    client.ping()
    assert helpers() == {helper}
    client.close()
    eventually(lambda: not helpers())


def test_the_helper_thread_ends_if_its_connections_are_dropped(
    backend: EtcdServer, helpers: Helpers
) -> None:
    dropped = backend.connections()
    dropped.call(STATUS, STATUS.request(), 60)
    assert helpers()
    del dropped
    eventually(lambda: not helpers())


def test_interrupted_calls_delay_neither_later_calls_nor_closing(
    wire: EtcdProxy, connections: Connections, helpers: Helpers
) -> None:
    for _ in range(5):
        interrupt_a_lost_request(wire, connections)
    assert connections.call(STATUS, STATUS.request(), 60).version
    connections.close()
    eventually(lambda: not helpers())


def test_an_interrupted_request_is_not_retried(
    wire: EtcdProxy, connections: Connections, helpers: Helpers
) -> None:
    interrupt_a_lost_request(wire, connections)
    wire.cut()
    eventually(lambda: not helpers())
    # After a slow call, the client may also have checked whether the member has a leader.
    assert sum(each.method.endswith("/Status") for each in wire.requests) == 1


def test_a_blocked_helper_thread_fails_only_its_own_request(connections: Connections) -> None:
    """A finalizer in the helper thread may wait for a mutex that the main thread holds."""
    mutex = threading.Lock()
    with mutex:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(connections_module, "STUCK_SECONDS", 0.1)
            with pytest.raises(fencedlock.BackendUnavailableError, match="did not finish"):
                connections.run(lambda *_: mutex.acquire(), 0.1)
        assert connections.call(STATUS, STATUS.request(), 60).version


FINALIZERS = """
import sys, threading, fencedlock

class Cycle:
    def __init__(self):
        self.itself = self

    def __del__(self):
        threads.append(threading.current_thread().name)

threads = []
lock = fencedlock.Lock(sys.argv[2], client=fencedlock.connect(sys.argv[1]))
while len(threads) < 4000:
    with lock:
        for _ in range(10):
            Cycle()
print(threads.count("fencedlock-grpc"))
"""


def test_the_helper_thread_does_not_take_over_the_finalizers(
    backend: EtcdServer, name: str
) -> None:
    output = subprocess.check_output([sys.executable, "-c", FINALIZERS, backend.url, name])
    assert int(output) == 0


def test_the_helper_thread_sees_the_context_of_its_caller() -> None:
    span = contextvars.ContextVar[str]("span")
    span.set("checkout")
    assert MainThreadProxy("helper").call(span.get, 60) == "checkout"


def test_other_threads_need_no_helper(connections: Connections, helpers: Helpers) -> None:
    thread = threading.Thread(target=connections.call, args=(STATUS, STATUS.request(), 60))
    thread.start()
    thread.join()
    assert not helpers()


def test_the_main_thread_makes_the_call_if_no_thread_can_be_started(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(_worker: Worker) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(Worker, "start", refuse)
    assert MainThreadProxy("helper").call(threading.current_thread, 60) is threading.main_thread()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_the_main_thread_does_not_wait_for_a_helper_that_has_died(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def run_out_of_memory(_outcome: object) -> None:
        raise MemoryError

    proxy = MainThreadProxy("a test")
    with monkeypatch.context() as patch:
        patch.setattr(Outcome, "produce", run_out_of_memory)
        with pytest.raises(fencedlock.BackendUnavailableError, match="out of memory"):
            proxy.call(lambda: "first", 3600)
    for thread in threading.enumerate():
        if thread.name == "a test":
            thread.join()
    assert proxy.call(lambda: "second", 60) == "second"
