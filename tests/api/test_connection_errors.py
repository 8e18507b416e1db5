"""A client that has never reached its server fails immediately and explains the cause.

The clients would retry for longer than a test may take, so no test has to measure time.
"""

# ruff: noqa: F811 - fixtures are imported

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._cli.main import main
from fencedlock._platform import liveness
from tests.support.connection_errors import (
    CALLS,
    FOR_EVER,
    web_server,  # noqa: F401
)
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewProxy, NewRedis, NewServer
from tests.support.forks import fork_in_python
from tests.support.logs import messages_except_pauses
from tests.support.proxy import HOLD_AND_CUT
from tests.support.servers import RedisServer, ServerProcess, free_port
from tests.support.waiting import eventually

URLS = {
    "redis": "redis://{0}/0",
    "sentinel": "redis+sentinel://{0},{1}/locks",
    "cluster": "redis+cluster://{0},{1}",
    "quorum": "redis+quorum://{0},{1},{2}",
    "etcd": "etcd://{0},{1}",
}


@pytest.fixture
def assert_told(connect: Connect, caplog: pytest.LogCaptureFixture) -> Callable[[str, str], None]:
    """Checks that every kind of call fails with this message, and logs nothing irrelevant."""

    def check(url: str, words: str) -> None:
        with connect(url, outage_timeout=FOR_EVER) as client:
            for call in CALLS:
                with pytest.raises(fencedlock.BackendError, match=words):
                    call(client)
        for noise in ("lease", "notifications", "removal of a waiter"):
            assert noise not in " ".join(messages_except_pauses(caplog))

    return check


def nowhere(kind: str) -> str:
    return URLS[kind].format(*(f"127.0.0.1:{free_port()}" for _ in range(3)))


def with_tls(kind: str, server: RedisServer) -> str:
    """Return a URL with TLS for a server that has none. A quorum needs different ports."""
    ports = (server.port, free_port() if kind == "quorum" else server.port, free_port())
    return URLS[kind].format(*(f"127.0.0.1:{port}" for port in ports)).replace("redis", "rediss")


@pytest.mark.parametrize("kind", URLS)
def test_a_closed_port_fails_immediately(
    kind: str, assert_told: Callable[[str, str], None]
) -> None:
    assert_told(nowhere(kind), r"can't connect to .*127\.0\.0\.1.*check the address")


def test_a_missing_socket_file_fails_immediately(assert_told: Callable[[str, str], None]) -> None:
    assert_told("unix:///no/such.sock", r"can't connect to .*/no/such\.sock.*check the address")


@pytest.mark.parametrize("kind", URLS)
def test_an_unknown_host_fails_immediately(kind: str, connect: Connect) -> None:
    url = URLS[kind].format("a.invalid", "b.invalid", "c.invalid")
    with pytest.raises(fencedlock.BackendUnavailableError, match="check the host name"):
        fencedlock.RLock("x", client=connect(url, outage_timeout=FOR_EVER)).acquire()


@pytest.mark.parametrize(
    ("scheme", "words"),
    [
        ("redis", "not be a Redis server|that Redis or Valkey listens"),
        ("etcd", "is not etcd|that etcd listens"),
    ],
)
def test_a_web_server_is_reported_as_the_wrong_kind_of_server(
    scheme: str, words: str, web_server: str, assert_told: Callable[[str, str], None]
) -> None:
    assert_told(f"{scheme}://{web_server}", words)


def test_a_scheme_that_does_not_match_the_server_is_reported(
    server: RedisServer, etcd_server: EtcdServer, assert_told: Callable[[str, str], None]
) -> None:
    address = f"127.0.0.1:{server.port}"
    assert_told(
        f"redis://{etcd_server.endpoint}", "not be a Redis server|that Redis or Valkey listens"
    )
    assert_told(f"etcd://{address}", "is not etcd|that etcd listens")
    assert_told(f"etcds://{etcd_server.endpoint}", "use etcd://")
    assert_told(f"redis+cluster://{address}", "not a node of a Redis Cluster: use redis://")
    assert_told(f"redis+sentinel://{address}/locks", "it is not a sentinel")


@pytest.mark.parametrize("kind", ["redis", "sentinel", "cluster"])
def test_tls_to_a_plaintext_server_suggests_the_doctor_command(
    kind: str, server: RedisServer, connect: Connect
) -> None:
    client = connect(with_tls(kind, server), outage_timeout=FOR_EVER, socket_timeout=2)
    with pytest.raises(fencedlock.BackendUnavailableError, match="fencedlock doctor"):
        fencedlock.RLock("x", client=client).acquire()


@pytest.mark.parametrize("kind", ["redis", "sentinel", "cluster"])
def test_calls_that_are_shorter_than_a_handshake_learn_that_the_server_lacks_tls(
    kind: str, server: RedisServer, connect: Connect
) -> None:
    client = connect(with_tls(kind, server), socket_timeout=2)

    def is_told() -> bool:
        with pytest.raises(fencedlock.BackendUnavailableError) as caught:
            fencedlock.RLock("x", client=client).acquire(blocking=False)
        return "fencedlock doctor" in str(caught.value)

    eventually(is_told)


@pytest.mark.parametrize("kind", ["redis", "sentinel", "cluster", "quorum"])
def test_the_doctor_finds_out_that_a_server_lacks_tls(
    kind: str, server: RedisServer, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["doctor", "--url", f"{with_tls(kind, server)}?socket_timeout=0.1"]) == 2
    assert "this port does not use TLS: use redis://" in capsys.readouterr().err


def test_a_plain_connection_to_a_single_node_cluster_is_rejected(
    own_server: NewRedis, connect: Connect, assert_told: Callable[[str, str], None]
) -> None:
    node = own_server(cluster_enabled="yes", cluster_port=str(free_port()))
    with node.client() as raw:
        raw.execute_command("CLUSTER ADDSLOTS", *range(16384))
        assert_told(node.url, r"use redis\+cluster://")
        with pytest.raises(fencedlock.BackendMisconfiguredError, match="pass a RedisCluster"):
            fencedlock.RLock("x", client=connect(raw)).acquire()


def test_sentinel_fails_on_a_wrong_scheme_but_waits_for_a_failover(
    own_server: Callable[..., Any], connect: Connect, assert_told: Callable[[str, str], None]
) -> None:
    service = own_server("sentinel").service
    address = f"127.0.0.1:{service.sentinels[0].port}"
    for url in (f"redis://{address}", f"redis://{address}/1", f"redis+cluster://{address}"):
        assert_told(url, r"redis\+sentinel://")
    # A process that starts during a failover waits for it, because the sentinels respond.
    ServerProcess.kill(service.master)  # and not its sentinels
    url = service.url.replace("//", f"//127.0.0.1:{free_port()},")
    with fencedlock.RLock("x", client=connect(url, outage_timeout=100)) as token:
        assert token


@pytest.mark.parametrize("kind", ["redis", "etcd"])
def test_all_concurrent_acquires_get_the_connection_error(kind: str, connect: Connect) -> None:
    client = connect(nowhere(kind), outage_timeout=FOR_EVER)

    async def crowd() -> list[bool | BaseException]:
        locks = [fencedlock.asyncio.RLock("x", client=client) for _ in range(200)]
        return await asyncio.gather(*(lock.acquire() for lock in locks), return_exceptions=True)

    with ThreadPoolExecutor(20) as threads:
        errors = [threads.submit(CALLS[0], client) for _ in range(20)]
    for error in (*asyncio.run(crowd()), *(each.exception() for each in errors)):
        assert isinstance(error, fencedlock.BackendUnavailableError)


@pytest.mark.parametrize("command", ["ls", "doctor", "demo", "run x"])
def test_cli_commands_report_an_unusable_url(
    command: str, capfd: pytest.CaptureFixture[str]
) -> None:
    program = ["--", "true"] if command == "run x" else []
    url = f"{nowhere('redis').replace('redis', 'valkey')}?outage_timeout={FOR_EVER}"
    for wrong, words in ((url, "can't connect"), ("localhost:6379", "scheme is missing")):
        assert main([*command.split(), "--url", wrong, *program]) == (125 if program else 2)
        assert liveness._deputy_pid == 0  # or later tests would lose their locks by a takeover
        assert words in capfd.readouterr().err


# --- cases in which the client retries or succeeds


def test_a_quorum_needs_only_a_majority_of_reachable_addresses(
    own_server: NewRedis, connect: Connect
) -> None:
    first, second = own_server(), own_server()
    addresses = [f"127.0.0.1:{port}" for port in (free_port(), first.port, second.port)]
    url = f"{URLS['quorum'].format(*addresses)}?quarantine=0"
    lock = fencedlock.RLock("x", client=connect(url))
    with lock:
        pass
    second.kill()
    with pytest.raises(fencedlock.BackendUnavailableError, match="can't connect"):
        fencedlock.RLock("x", client=connect(url, outage_timeout=FOR_EVER)).acquire()
    back = threading.Timer(0.2, second.start)
    back.start()
    with lock as token:
        assert token
    back.join()


def test_etcd_needs_only_one_reachable_endpoint(
    etcd_server: EtcdServer, connect: Connect, name: str
) -> None:
    with fencedlock.RLock(
        name, client=connect(f"etcd://127.0.0.1:{free_port()},{etcd_server.endpoint}")
    ) as token:
        assert token


def test_an_election_may_start_before_its_server(
    new_server: NewServer, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    server = new_server()
    server.kill()
    election = fencedlock.Election("e", client=connect(server.url))
    with ThreadPoolExecutor(1) as threads:
        result = threads.submit(election.run, lambda term: "led")
        try:
            eventually(lambda: "can't connect" in caplog.text)
            server.start()
            assert result.result(60) == "led"
        finally:
            election.resign()


def test_a_forked_child_remembers_that_the_server_was_reached(
    own_server: NewRedis, connect: Connect
) -> None:
    server = own_server()
    client = connect(server.url)
    client.ping()
    server.kill()
    pid = fork_in_python()
    if not pid:
        try:
            fencedlock.RLock("x", client=client).acquire(timeout=0.05)
        except fencedlock.BackendUnavailableError as error:
            os._exit("did not respond" not in str(error))
        finally:
            os._exit(2)
    assert os.waitpid(pid, 0)[1] == 0


@pytest.mark.parametrize("command", [b"HELLO", b"TIME"])
@pytest.mark.parametrize("reaction", [b"-ERR unknown command\r\n", b"-NOPERM no\r\n", HOLD_AND_CUT])
def test_acquire_works_through_a_proxy_that_rejects_a_probe(
    command: bytes,
    reaction: str | bytes,
    server: RedisServer,
    proxy: NewProxy,
    connect: Connect,
    name: str,
) -> None:
    link = proxy(server)
    link.rule = lambda request: reaction if b"\n%b\r" % command in request else None
    lock = fencedlock.RLock(name, client=connect(link.url))
    assert lock.acquire(blocking=False)
    lock.release()


def test_only_a_holder_logs_about_leases(
    new_server: NewServer,
    connect: Connect,
    caplog: pytest.LogCaptureFixture,
) -> None:
    server = new_server()
    holder = connect(server.url)
    held = fencedlock.RLock("held", client=holder)
    held.acquire()
    server.freeze()
    try:
        with connect(server.url, socket_timeout=0.2) as client:
            with pytest.raises(fencedlock.BackendUnavailableError, match="can't connect"):
                fencedlock.RLock("x", client=client).acquire(timeout=0.3)
        assert "Retrying until" in caplog.text
        assert "lease" not in " ".join(messages_except_pauses(caplog))
        with pytest.raises(fencedlock.BackendUnavailableError):
            fencedlock.RLock("x", client=holder).acquire(timeout=0.1)
        assert "until their leases expire" in caplog.text
    finally:
        server.thaw()
    held.release()
