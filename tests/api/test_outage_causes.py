"""If no endpoint works, errors and the doctor give the failure of each, and no unfounded advice."""

import asyncio
import re
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis

import fencedlock
import fencedlock.asyncio
from fencedlock._cli.main import main
from tests.backends.redis.redis_helpers import master_of_slot, user
from tests.support.etcd_servers import EtcdCluster, any_etcd
from tests.support.fixture_types import Connect
from tests.support.postgresql_servers import any_postgresql
from tests.support.servers import ServerProcess, free_port
from tests.support.waiting import eventually

OwnServer = Callable[..., Any]
Call = Callable[[fencedlock.Client], object]

SILENT = "(timed out|in time|Timeout|Deadline|not responded)"


def in_thread(client: fencedlock.Client, timeout: float = 0.1) -> None:
    fencedlock.Lock("x", client=client).acquire(timeout=timeout)


def in_task(client: fencedlock.Client, timeout: float = 0.1) -> None:
    async def acquire() -> None:
        await fencedlock.asyncio.Lock("x", client=client).acquire(timeout=timeout)

    asyncio.run(acquire())


@pytest.fixture(
    params=[
        pytest.param(in_thread, id="thread"),
        pytest.param(in_task, id="task"),
        pytest.param(partial(in_thread, timeout=3), id="patient thread"),
        pytest.param(partial(in_task, timeout=3), id="patient task"),
    ]
)
def acquire(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture
def hold(connect: Connect) -> Iterator[Callable[[str], fencedlock.Lock]]:
    """Returns a held lock of a new client, whose requests time out after a second."""

    def release(lock: fencedlock.Lock) -> None:
        with suppress(fencedlock.FencedLockError):
            lock.release()

    def make(url: str) -> fencedlock.Lock:
        lock = fencedlock.Lock("x", ttl=3600, client=connect(url, ttl=3600, socket_timeout=1))
        lock.acquire()
        stack.callback(release, lock)
        return lock

    with ExitStack() as stack:
        yield make


def at(port: int, words: str) -> str:
    """Return a pattern for an item of the list of failures."""
    return rf":{port}\b(?:(?!\(\d\) ).)*{words}"


def error_of(call: Callable[[], object], *patterns: str) -> str:
    """Repeat a call until its error has all patterns, because servers take time to notice."""

    def matching_error() -> str:
        with pytest.raises(fencedlock.BackendError) as raised:
            call()
        text = str(raised.value)
        print(text)
        return text if all(re.search(pattern, text) for pattern in patterns) else ""

    return str(eventually(matching_error))


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[EtcdCluster]:
    cluster = EtcdCluster(tmp_path, any_etcd()).start()
    yield cluster
    cluster.kill()


def test_etcd_without_a_quorum_is_named(
    etcd: EtcdCluster, acquire: Call, hold: Callable[[str], fencedlock.Lock], connect: Connect
) -> None:
    survivor, *others = etcd.members
    held = hold(etcd.url)
    running = connect(etcd.url)
    running.ping()
    for member in others:
        member.kill()
    no_quorum = [at(survivor.port, "has no leader"), "has no quorum"]
    refused = [at(member.port, "refused") for member in others]
    for call in (partial(acquire, running), partial(acquire, connect(etcd.url)), held.renew):
        assert "check the address" not in error_of(call, *no_quorum, *refused)
    assert "address" not in error_of(lambda: acquire(connect(survivor.url)), *no_quorum)
    survivor.kill()
    assert "leader" not in error_of(running.ping, at(survivor.port, "refused"), *refused)


@pytest.mark.parametrize("login", ["", "root:sesame@"])
def test_the_doctor_and_a_crowd_report_that_etcd_has_no_quorum(
    login: str,
    etcd: EtcdCluster,
    connect: Connect,
    capsys: pytest.CaptureFixture[str],
) -> None:
    survivor, killed, frozen = etcd.members
    if login:
        for command in ("user add root:sesame", "user grant-role root root", "auth enable"):
            survivor.ctl(*command.split())
    killed.kill()
    frozen.freeze()
    for url in (etcd.url, survivor.url):
        with_login = url.replace("//", f"//{login}")
        client = connect(with_login)
        error_of(partial(in_thread, client), "has no quorum")
        locks = [fencedlock.Lock(f"x{number}", client=client) for number in range(8)]
        with ThreadPoolExecutor(len(locks)) as threads:
            calls = [threads.submit(lock.acquire, timeout=1) for lock in locks]
        assert not [call.exception() for call in calls if "no quorum" not in str(call.exception())]
        assert main(["doctor", "--url", with_login]) == 2
        output = capsys.readouterr().err
        assert "has no quorum" in output
        assert "check the address" not in output


def test_a_failed_automatic_renewal_says_that_etcd_has_no_quorum(
    etcd: EtcdCluster, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(etcd.members[0].url)
    renew = client._state.backend.renew
    results: list[object] = []

    def record(*arguments: Any, **options: Any) -> object:
        responses = renew(*arguments, **options)
        results.extend(responses)
        return responses

    monkeypatch.setattr(client._state.backend, "renew", record)
    lock = fencedlock.Lock("x", ttl=8, client=client)
    with pytest.raises(fencedlock.LockLostError), lock:
        for member in etcd.members[1:]:
            member.kill()
        assert lock.lost.wait(60)
    assert "has no quorum" in str(results[-1])


def test_a_frozen_etcd_is_not_said_to_lack_a_leader(
    own_server: OwnServer, connect: Connect
) -> None:
    server = own_server(any_etcd())
    running = connect(server.url)
    running.ping()
    server.freeze()
    for client in (running, connect(server.url)):
        assert "leader" not in error_of(partial(in_thread, client), at(server.port, SILENT))
    server.thaw()


def test_each_failed_sentinel_is_named(
    own_server: OwnServer, acquire: Call, hold: Callable[[str], fencedlock.Lock], connect: Connect
) -> None:
    service = own_server("sentinel").service
    killed, frozen, last = service.sentinels
    held = hold(service.url)
    running = connect(service.url)
    running.ping()
    master = service.master
    killed.kill()
    frozen.freeze()
    ServerProcess.kill(master)
    calls = (partial(acquire, running), lambda: acquire(connect(service.url)), held.renew)
    failures = [at(killed.port, "refused"), at(frozen.port, SILENT)]
    for call in calls:
        down = at(last.port, f"can't reach the master 127.0.0.1:{master.port}")
        text = error_of(call, "no replica has been promoted", down, *failures)
        assert "check the address" not in text
    with redis.Redis(port=last.port) as raw:
        raw.execute_command("ACL SETUSER default -sentinel")
    for call in calls:
        text = error_of(call, at(last.port, "permissions"), *failures)
        current, _, _earlier = text.partition("An attempt to connect failed")
        assert "promoted" not in current


def test_each_failed_seed_of_a_cluster_is_named(
    own_server: OwnServer, acquire: Call, connect: Connect
) -> None:
    frozen = own_server()
    frozen.freeze()
    empty = own_server(cluster_enabled="yes")
    failures = {frozen.port: SILENT, free_port(): "refused", empty.port: "in the URL"}
    client = connect("redis+cluster://" + ",".join(f"127.0.0.1:{port}" for port in failures))
    text = error_of(partial(acquire, client), *map(at, failures, failures.values(), strict=True))
    assert "check the address" not in text


def test_each_failed_master_of_a_cluster_is_named(
    own_server: OwnServer, acquire: Call, hold: Callable[[str], fencedlock.Lock], connect: Connect
) -> None:
    cluster = own_server("cluster")
    held = hold(cluster.url)
    running = connect(cluster.url)
    running.ping()
    master = master_of_slot(cluster)
    others = [node for node in cluster.nodes if node is not master]
    for node in others:
        ServerProcess.kill(node)
    refused = [at(node.port, "refused") for node in others]
    error_of(running.ping, *refused)
    with master.node_client() as raw:
        eventually(lambda: "cluster_state:fail" in str(raw.execute_command("CLUSTER", "INFO")))
    for call in (partial(acquire, running), held.renew):
        error_of(call, "majority of the masters.*CLUSTERDOWN")
    master.freeze()
    for call in (partial(acquire, running), held.renew):
        error_of(call, at(master.port, SILENT), *refused)
    master.thaw()


def test_each_failed_server_of_a_quorum_is_named(
    own_server: OwnServer, acquire: Call, hold: Callable[[str], fencedlock.Lock], connect: Connect
) -> None:
    quorum = own_server("quorum")
    _, killed, frozen = quorum.parts
    held = hold(quorum.url)
    running = connect(quorum.url)
    running.ping()
    killed.kill()
    frozen.freeze()
    for call in (partial(acquire, running), lambda: acquire(connect(quorum.url)), held.renew):
        text = error_of(call, at(killed.port, "refused"), at(frozen.port, SILENT))
        assert "check the address" not in text
    frozen.thaw()


def test_different_refusals_in_a_quorum_are_all_named(
    own_server: OwnServer, connect: Connect
) -> None:
    quorum = own_server("quorum")
    url = user(quorum)
    _, full, strict = quorum.parts
    user(strict, "-eval", "-evalsha")
    with full.client() as raw:
        raw.config_set("maxmemory", 1)
    with pytest.raises(fencedlock.BackendError, match=at(full.port, "memory is full")) as raised:
        in_thread(connect(url, socket_timeout=60), timeout=60)
    raised.match(at(strict.port, "lacks permissions"))


@pytest.mark.parametrize("has_silent_host", [True, False])
def test_each_failed_host_of_postgresql_is_named(
    has_silent_host: bool,
    own_server: OwnServer,
    acquire: Call,
    hold: Callable[[str], fencedlock.Lock],
    connect: Connect,
) -> None:
    primary = own_server(any_postgresql())
    standby = primary.standby()
    full = own_server(any_postgresql(), max_connections="1", superuser_reserved_connections="0")
    with closing(full.connect()), socket.create_server(("127.0.0.1", 0)) as silent:
        failures = {primary.port: "refused", standby.port: "standby", full.port: "too many clients"}
        if has_silent_host:
            failures[silent.getsockname()[1]] = SILENT
        url = f"postgresql://postgres@{','.join(f'127.0.0.1:{port}' for port in failures)}/postgres"
        held = hold(url)
        running = connect(url)
        running.ping()
        primary.kill()
        for call in (partial(acquire, running), partial(acquire, connect(url)), held.renew):
            assert "check the address" not in error_of(
                call, *map(at, failures, failures.values(), strict=True)
            )
