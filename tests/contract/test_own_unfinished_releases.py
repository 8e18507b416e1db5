"""``acquire`` does not return False because of a release or withdrawal of its own client."""

import asyncio
import threading
from functools import partial

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import BackendUnavailableError
from fencedlock._core.capabilities import Feature
from fencedlock._runtime.drivers import task_driver
from fencedlock._runtime.drivers.task_driver import TaskAcquisition
from fencedlock._runtime.drivers.thread_driver import ThreadAcquisition
from tests.support.any_server import contract_kinds_and
from tests.support.waiting import eventually

SHARED = pytest.mark.needs(Feature.SHARED_LOCKS)
ROLES = [
    ("Lock", "Lock"),
    ("RLock", "RLock"),
    ("FairLock", "FairLock"),
    ("Lock", "MultiLock"),
    pytest.param("Semaphore", "Semaphore", marks=SHARED),
    pytest.param("write", "read", marks=SHARED),
    pytest.param("read", "write", marks=SHARED),
]


@pytest.fixture(params=contract_kinds_and("cluster", "quorum"))
def server_kind(request):
    return str(request.param)


def make(role, name, client):
    if role in ("read", "write"):
        return getattr(fencedlock.asyncio.RWLock(name, client=client), role)
    if role == "MultiLock":
        return fencedlock.asyncio.MultiLock([make("Lock", name, client)])
    limit = [1] if role == "Semaphore" else []
    return getattr(fencedlock.asyncio, role)(name, *limit, client=client)


@pytest.fixture
def after_refusal(monkeypatch):
    """A list of functions, which are called when an acquisition has found its lock busy."""
    calls = []

    def patch(driver):
        withdraw = driver.withdraw

        async def withdraw_and_call(self, claim):
            await withdraw(self, claim)
            while calls:
                calls.pop()()

        monkeypatch.setattr(driver, "withdraw", withdraw_and_call)

    patch(TaskAcquisition)
    patch(ThreadAcquisition)
    return calls


def fail_until_set(monkeypatch, client, name, operation):
    """Make an operation of the client's backend fail until the returned event is set."""
    cls = type(client._state.entry(name).bound)
    original = getattr(cls, operation)
    works = threading.Event()

    def fail_or_call(*arguments):
        if not works.is_set():
            raise BackendUnavailableError("the request was lost")
        return original(*arguments)

    monkeypatch.setattr(cls, operation, fail_or_call)
    return works


@pytest.fixture
def client(backend, connect):
    return connect(backend.url, ttl=600, socket_timeout=60, outage_timeout=60)


@pytest.fixture
def _patient_timeouts(monkeypatch):
    """Give the release its time on a busy machine, even after the caller's timeout."""
    monkeypatch.setattr(
        "fencedlock._runtime.state.client_state.ClientState.seconds_for_claim", lambda *_: 60
    )


@pytest.mark.usefixtures("_patient_timeouts")
@pytest.mark.parametrize("timeout", [0, 0.01])
@pytest.mark.parametrize(("first", "second"), ROLES)
def test_a_try_succeeds_after_a_release_that_was_not_awaited(
    first, second, timeout, client, name, after_refusal, monkeypatch
):
    send = task_driver.send_release_in_loop

    async def release_and_try():
        lock = make(first, name, client)
        await lock.acquire()
        with monkeypatch.context() as patch:
            defer = lambda *arguments: after_refusal.append(partial(send, *arguments))  # noqa: E731
            patch.setattr(task_driver, "send_release_in_loop", defer)
            lock.release()
        again = make(second, name, client)
        assert await again.acquire(timeout=timeout) is True
        await again.release()

    asyncio.run(release_and_try())
    assert not client._state.endings.by_name


def test_a_try_succeeds_while_its_release_is_retried(client, name, after_refusal, monkeypatch):
    with fencedlock.Lock(name, client=client):
        works = fail_until_set(monkeypatch, client, name, "release")
    after_refusal.append(works.set)
    lock = fencedlock.Lock(name, client=client)
    assert lock.acquire(False) is True
    lock.release()
    assert not client._state.endings.by_name


def test_a_try_succeeds_after_a_cancelled_acquisition(client, name, after_refusal, monkeypatch):
    """The grant has no holder, and the first attempts to withdraw it fail."""
    send = TaskAcquisition.send

    async def cancel_after_grant(self, *arguments):
        await send(self, *arguments)
        raise asyncio.CancelledError

    async def cancel_and_try():
        lock = fencedlock.asyncio.Lock(name, client=client)
        async with lock:
            calls = task_driver.session_of(client._state).calls
        after_refusal.append(fail_until_set(monkeypatch, client, name, "withdraw").set)
        with monkeypatch.context() as patch:
            patch.setattr(TaskAcquisition, "send", cancel_after_grant)
            fail_soon = partial(asyncio.get_running_loop().call_later, 0.001)
            patch.setattr(calls, "withdraw", lambda _claim, _, on_end: fail_soon(on_end, False))
            with pytest.raises(asyncio.CancelledError):
                await lock.acquire()
        assert await lock.acquire(False) is True
        await lock.release()

    asyncio.run(cancel_and_try())


def test_a_try_raises_if_its_release_stays_unconfirmed(client, name, monkeypatch):
    with fencedlock.Lock(name, client=client):
        works = fail_until_set(monkeypatch, client, name, "release")
    monkeypatch.setattr(client._state, "seconds_for_claim", lambda *_: 0.05)
    with pytest.raises(BackendUnavailableError, match="earlier release"):
        fencedlock.Lock(name, client=client).acquire(False)
    works.set()
    eventually(lambda: not client._state.endings.by_name)


@pytest.mark.usefixtures("_patient_timeouts")
def test_a_call_that_has_waited_gets_no_more_time_for_its_release(client, name, monkeypatch):
    with fencedlock.Lock(name, client=client):
        works = fail_until_set(monkeypatch, client, name, "release")
    monkeypatch.setattr(ThreadAcquisition, "pause", lambda *_: pytest.fail("it waits again"))
    with pytest.raises(BackendUnavailableError, match="earlier release"):
        fencedlock.Lock(name, client=client).acquire(timeout=0.5)
    works.set()


def test_a_try_is_refused_if_its_release_has_handed_the_lock_on(
    client, backend, connect, name, queued, after_refusal, monkeypatch
):
    other = fencedlock.Lock(name, client=connect(backend.url, ttl=600))
    with fencedlock.Lock(name, client=client):
        waiting = queued(other.acquire)
        works = fail_until_set(monkeypatch, client, name, "release")
    after_refusal.append(works.set)
    assert fencedlock.Lock(name, client=client).acquire(False) is False
    assert waiting.result(60)
    other.release()


@pytest.mark.parametrize("loop_is", ["blocked", "stopped"])
def test_a_thread_does_not_wait_for_a_loop_that_cannot_run(loop_is, server, connect, name):
    client = connect(server.url)
    try_in_thread = partial(fencedlock.Lock(name, client=client).acquire, blocking=False)

    async def give_up():
        waiter = asyncio.create_task(fencedlock.asyncio.Lock(name, client=client).acquire())
        await asyncio.to_thread(eventually, lambda: client.inspect(name).waiters)
        waiter.cancel()
        await asyncio.wait([waiter])
        return try_in_thread() if loop_is == "blocked" else None

    with fencedlock.Lock(name, client=connect(server.url)), asyncio.Runner() as runner:
        assert not runner.run(give_up())
        assert try_in_thread() is False


def test_an_interrupted_release_stops_counting_after_its_lease(server, connect, name, monkeypatch):
    client = connect(server.url, ttl=2)
    lock = fencedlock.asyncio.Lock(name, client=client)
    other = fencedlock.Lock(name, client=connect(server.url))

    def interrupt(*_):
        raise KeyboardInterrupt

    async def release_and_try():
        await lock.acquire()
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(task_driver, "send_release_in_loop", interrupt)
            lock.release()
        assert await asyncio.to_thread(other.acquire)
        await asyncio.sleep(2)
        return await lock.acquire(blocking=False)

    assert asyncio.run(release_and_try()) is False
    other.release()
