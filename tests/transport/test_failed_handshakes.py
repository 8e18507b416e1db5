"""A timeout quotes the latest failed handshake, whose own caller may have left before it failed."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any

import pytest

import fencedlock
from fencedlock._platform.clock import now_seconds
from fencedlock._transport.failed_handshake import FailedHandshake
from fencedlock._transport.failures import is_timeout
from tests.support.actors import Actor
from tests.support.any_server import any_kind_of
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, ServerOf
from tests.support.proxy import LOSE, Proxy
from tests.support.servers import free_port
from tests.support.waiting import eventually

PASSWORD = "sesame"
QUOTE = "An attempt to connect failed"

URLS = {
    "redis": "redis{s}://{login}{0}/0",
    "sentinel": "redis{s}+sentinel://{0}/locks/0?{sentinel_login}",
    "cluster": "redis{s}+cluster://{login}{0}",
    "quorum": "redis{s}+quorum://{login}{0},{1},{2}/0?quarantine=0",
    "postgresql": "postgresql://{user}:{password}@{0}/postgres?gssencmode=disable&sslmode={ssl}",
    "etcd": "etcd{s}://{login}{0}",
}

REASONS = {
    "redis": {"lookup": "name resolution", "TLS": "TLS handshake", "login": "the password"},
    "postgresql": {"lookup": "name resolution", "TLS": "support SSL", "login": "does not exist"},
    "etcd": {"TLS": "does not use TLS"},
}
"""gRPC has a resolver of its own, and a login to etcd ends with its call. See the last tests."""

REFUSALS = (b"-WRONGPASS", b"FATAL")
NO_SSL = b"N"


def family_of(kind: str) -> str:
    return kind if kind in REASONS else "redis"


def url_of(kind: str, fault: str, hosts: list[str]) -> str:
    is_refused = fault == "login"
    sentinel_login = f"sentinel_username=nobody&sentinel_password={PASSWORD}"
    return URLS[kind].format(
        *hosts,
        s="s" if fault == "TLS" else "",
        ssl="require" if fault == "TLS" else "disable",
        user="nobody" if is_refused else "postgres",
        password=PASSWORD,
        login=f"nobody:{PASSWORD}@" if is_refused else "",
        sentinel_login=sentinel_login if is_refused else "",
    )


class Caller:
    """Makes short calls. A lookup or a refusal that begins during a call ends only after it."""

    def __init__(self) -> None:
        self.has_left = threading.Event()

    def outlast(self) -> None:
        self.has_left.wait(60)

    def hold_refusal(self, reply: bytes) -> None:
        if reply == NO_SSL or any(refusal in reply for refusal in REFUSALS):
            self.outlast()

    def timeout_of(self, call: Callable[[], object]) -> str:
        """Make a call. Return the message if it times out, and otherwise nothing."""
        self.has_left.clear()
        try:
            call()
        except fencedlock.BackendError as error:
            assert PASSWORD not in str(error)
            return str(error) if is_timeout(error) else ""
        finally:
            self.has_left.set()
        return ""


@pytest.fixture
def caller(monkeypatch: pytest.MonkeyPatch) -> Iterator[Caller]:
    caller = Caller()
    getaddrinfo = socket.getaddrinfo

    def look_up(host: Any, *arguments: Any, **options: Any) -> Any:
        if ".invalid" not in str(host):
            return getaddrinfo(host, *arguments, **options)
        caller.outlast()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    yield caller
    caller.has_left.set()


@pytest.fixture
def links(kind: str, server_of: ServerOf) -> Iterator[list[Proxy]]:
    """Three addresses of one server. The handshakes fail before its role matters."""
    server: Any = server_of(family_of(kind))
    links = [Proxy(server.port) for _ in range(3)]
    yield links
    for link in links:
        link.close()


def short_call(how: str, actor: Actor, name: str) -> Callable[[], object]:
    if how == "ping":
        return actor.client.ping
    lock = actor.make("Lock", name)
    if how == "locked":
        return partial(actor.do, lock.locked)
    return partial(actor.do, lock.acquire, timeout=0.1)


CALLS = [
    ("thread", "acquire"),
    ("task", "acquire"),
    ("thread", "ping"),
    ("task", "locked"),
]

FAULTS = [(kind, fault) for kind in URLS for fault in REASONS[family_of(kind)]]


@pytest.mark.parametrize(("world", "how"), CALLS)
@pytest.mark.parametrize(("kind", "fault"), FAULTS)
def test_a_timeout_quotes_a_handshake_that_failed_after_its_caller_had_left(
    kind: str, fault: str, world: str, how: str, links: list[Proxy], caller: Caller, name: str
) -> None:
    for link in links:
        link.reply_rule = caller.hold_refusal
        if kind == "etcd":  # It refuses TLS by hanging up.
            link.rule = lambda _request: caller.outlast()
    host = "locks.invalid" if fault == "lookup" else "127.0.0.1"
    url = url_of(kind, fault, [f"{host}:{link.port}" for link in links])
    client = fencedlock.connect(url, outage_timeout=0.5, socket_timeout=3)
    with closing(Actor(world, client)) as actor:
        call = short_call(how, actor, name)
        eventually(lambda: REASONS[family_of(kind)][fault] in caller.timeout_of(call))


@pytest.mark.parametrize("kind", ["redis", "postgresql", "etcd"])
@pytest.mark.parametrize("world", ["thread", "task"])
def test_a_failure_is_quoted_until_a_handshake_succeeds(
    kind: str, world: str, server_of: ServerOf, links: list[Proxy], caller: Caller, name: str
) -> None:
    server: Any = server_of(kind)
    link = links[0]
    url = url_of(kind, "", [f"127.0.0.1:{link.port}"])
    client = fencedlock.connect(url, outage_timeout=0.5, socket_timeout=3)
    with closing(Actor(world, client)) as actor:
        call = short_call("acquire", actor, name)

        def time_out() -> str:
            link.rule = lambda _request: LOSE
            link.switch(server.port)
            return str(eventually(lambda: caller.timeout_of(call)))

        def works() -> bool:
            with suppress(fencedlock.BackendUnavailableError):
                return not actor.do(actor.make("Lock", name).locked)
            return False

        link.switch(free_port())  # The proxy now hangs up.
        assert not works()
        assert QUOTE in time_out()
        link.rule = lambda _request: None
        link.cut()
        eventually(works)
        assert QUOTE not in time_out()
        link.close()


def test_a_handshake_that_fails_after_a_later_one_has_succeeded_is_not_quoted() -> None:
    failed = FailedHandshake()
    began_at = now_seconds() - 1
    failed.clear()
    failed.record(fencedlock.BackendUnavailableError("refused"), began_at)
    assert failed.quoted_in("timed out") == "timed out"


def test_a_timeout_quotes_a_login_that_etcd_has_refused(
    own_server: Callable[..., EtcdServer], connect: Connect, caller: Caller
) -> None:
    server = own_server(any_kind_of("etcd"))
    server.ctl("user", "add", "root:right")
    server.ctl("user", "grant-role", "root", "root")
    server.ctl("auth", "enable")
    client = connect(f"etcd://root:{PASSWORD}@{server.endpoint}", outage_timeout=2)
    lock = fencedlock.Lock("x", client=client)
    call = partial(lock.acquire, timeout=0.1)
    with pytest.raises(fencedlock.BackendMisconfiguredError):
        client.ping()
    server.freeze()
    assert "authentication failed" in caller.timeout_of(call)
    server.thaw()
    server.ctl("auth", "disable", user="root:right")
    client.ping()
    server.freeze()
    assert QUOTE not in eventually(lambda: caller.timeout_of(lock.locked))
