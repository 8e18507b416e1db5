"""Each input has a limit, costs little CPU time below it, and is quoted only in part."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import PurePosixPath
from typing import Any

import pytest
import redis

import fencedlock
from fencedlock import ConfigurationError, FencingToken
from fencedlock._cli.main import main
from fencedlock._cli.process_list import _URL_WITH_SECRET
from fencedlock._decorators.names import template
from fencedlock._transport.urls import parsed
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer

HUGE = "x" * 1_000_000
LONG = "x" * 4000
"""Within the limits, but too long to quote."""


@contextmanager
def little_cpu_time(seconds: float) -> Iterator[None]:
    """Check the CPU time of this thread, which other processes do not increase."""
    began = time.thread_time()
    yield
    assert time.thread_time() - began < seconds


def hosts(count: int) -> str:
    return ",".join([f"h{number}" for number in range(count)])


def padded(url: str, length: int) -> str:
    return url.ljust(length, "x")


def open_and_close(target: object = "memory://", **settings: Any) -> None:
    fencedlock.connect(target, **settings).close()


def name_with(field: str, value: object) -> str:
    return template(field, lambda value: None)(value)


# --- the limits

LIMITS: dict[str, tuple[int, Callable[[int], object]]] = {
    "namespace": (4096, lambda size: open_and_close(namespace="x" * size)),
    "namespace in bytes": (4096, lambda size: open_and_close(namespace="é" + "x" * (size - 2))),
    "candidate": (4096, lambda size: fencedlock.Election("x", candidate="x" * size)),
    "template": (4096, lambda size: fencedlock.exclusive("x" * size)),
    "field": (4096, lambda size: name_with("{value}", PurePosixPath("x" * size))),
    "URL": (65536, lambda size: open_and_close(padded("redis://h?password=", size))),
    "password": (65536, lambda size: open_and_close("redis://h", password="x" * size)),
    "host": (1024, lambda size: parsed(f"etcd://{'x' * size}")),
    "path": (1024, lambda size: parsed(f"postgresql://h{padded('/', size)}")),
    "dbname": (1024, lambda size: parsed(f"postgresql://h?dbname={'x' * size}")),
    "hosts": (1000, lambda count: parsed(f"redis+cluster://{hosts(count)}")),
    "host option": (1000, lambda count: parsed(f"postgresql://?host={hosts(count)}")),
    "repeated host option": (1000, lambda count: parsed(f"postgresql://?{'host=h&' * count}")),
    "min_replicas": (1000, lambda count: open_and_close("redis://h", min_replicas=count)),
}


@pytest.mark.parametrize("what", LIMITS)
def test_an_input_is_accepted_up_to_its_limit(what: str) -> None:
    limit, use = LIMITS[what]
    use(limit)
    with pytest.raises(ConfigurationError, match=str(limit)):
        use(limit + 1)


def test_a_quorum_of_too_many_clients_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="at most 1000 servers"):
        fencedlock.connect([redis.Redis()] * 1001)


def test_a_password_function_has_the_limit_of_a_password(server: LockServer) -> None:
    with fencedlock.connect(server.url, password=lambda: "x" * 65537) as client:
        with pytest.raises(fencedlock.BackendMisconfiguredError, match="at most 65536"):
            client.ping()


def test_the_text_of_a_token_has_room_for_the_longest_name() -> None:
    token = FencingToken(f"{'é' * 2048}#slot{2**31}", 2**63 - 1)
    assert FencingToken.parse(str(token)) == token
    with pytest.raises(ValueError, match="more than 16384 characters"):
        FencingToken.parse(padded("1@", 16385))


def test_the_longest_name_works_in_the_longest_namespace(
    backend: LockServer, connect: Connect, name: str
) -> None:
    longest = padded(name, 4096)
    first, second = [connect(backend.url, namespace="é" * 2047 + end) for end in ("aa", "ab")]
    with fencedlock.Lock(longest, client=first):
        assert [info.name for info in first.locks(name)] == [longest]
        assert not second.inspect(longest).locked


def test_the_longest_candidate_is_seen_by_others(
    backend: LockServer, connect: Connect, name: str
) -> None:
    election = fencedlock.Election(name, candidate="é" * 2048, client=connect(backend.url))
    with election.campaign():
        leader = fencedlock.Election(name, client=connect(backend.url)).leader()
    assert leader is not None
    assert leader.candidate == election.candidate


# --- patterns


def test_the_masking_of_arguments_does_not_backtrack() -> None:
    with little_cpu_time(1.0):
        assert not _URL_WITH_SECRET.search("://" * 20_000)
    with little_cpu_time(1.0), pytest.raises(SystemExit):
        main(["x" * 60_000])


@pytest.mark.parametrize(
    "piece", ["{, ", "{: ", "{", "(\\'", '(\\"', "<a.b: ", "<a.b: \\'", " at 0x"]
)
def test_the_check_of_a_field_does_not_backtrack(piece: str) -> None:
    value = PurePosixPath(piece * (4096 // len(piece)))
    with little_cpu_time(1.0):
        for _ in range(20):
            name_with("{value}", value)


@pytest.mark.parametrize(
    ("beginning", "piece", "end"),
    [
        ("postgresql://h", "?aaa=", ""),
        ("postgresql://", "@?", "/@"),
        ("postgresql://", "@?=", "\nx"),
        ("postgresql://h?options=", "pass", ""),
        ("redis://h/", "pass", ""),
        ("redis://h/", ":", ""),
        ("redis://h?a=", ":", ""),
        ("redis://h?a=", "://", ""),
        ("redis://h?ttl=", "%3A//", ""),
        ("", ":1,", ""),
        ("", "://", ""),
    ],
)
def test_the_check_of_a_url_does_not_backtrack(beginning: str, piece: str, end: str) -> None:
    url = beginning + piece * (65000 // len(piece)) + end
    with little_cpu_time(1.0):
        for _ in range(5):
            with suppress(ConfigurationError):
                parsed(url)


# --- messages

MISTAKES: dict[str, Callable[[Any], object]] = {
    "name in a list": lambda value: fencedlock.Lock([value]),  # type: ignore[arg-type]
    "name with a surrogate": lambda value: fencedlock.Lock(value + "\ud800"),
    "name of a slot": lambda value: fencedlock.Lock(value + "#slot1"),
    "namespace in a list": lambda value: open_and_close(namespace=[value]),
    "namespace with a blank": lambda value: open_and_close(namespace=value + " "),
    "namespace with a brace": lambda value: open_and_close(namespace=value + "{"),
    "namespace on etcd": lambda value: open_and_close("etcd://h", namespace=value + "/locks"),
    "ttl": lambda value: open_and_close(ttl=value),
    "durable": lambda value: open_and_close(durable=value),
    "min_replicas": lambda value: open_and_close(min_replicas=value),
    "max_connections": lambda value: open_and_close(max_connections=value),
    "keyword": lambda value: open_and_close(**{value: 1}),
    "flag": lambda value: fencedlock.Lock("x", raise_on_release_error=value),
    "callback": lambda value: open_and_close(on_lost=value),
    "MultiLock": lambda value: fencedlock.MultiLock([value]),
    "busy": lambda value: fencedlock.exclusive("x", busy=value),
    "timeout": lambda value: fencedlock.exclusive("x", timeout=value),
    "template": lambda value: template(value + "{other}", lambda: None),
    "dict in a field": lambda value: name_with("{value}", {1: value}),
    "bytes in a field": lambda value: name_with("{value}", value.encode()),
    "token": FencingToken.parse,
    "other token": lambda value: FencingToken(value, 1) < FencingToken("x", 1),
}


@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.parametrize(
    "value",
    [LONG, HUGE, "redis://:S3cret@h", "h,password=S3cret"],
    ids=["long", "huge", "URL", "list"],
)
def test_an_error_quotes_only_the_start_of_a_value(mistake: str, value: str) -> None:
    with pytest.raises((ValueError, TypeError)) as caught:
        MISTAKES[mistake](value)
    assert len(str(caught.value)) < 600
    assert "S3cret" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        f"{LONG}://h",
        f"redis://h?{LONG}=1",
        f"redis://h?ttl={LONG}",
        f"redis://{hosts(1000)}",
        f"redis://{hosts(5000)}",
        f"etcds://h?ca={LONG}",
        f"redis://{HUGE}",
    ],
    ids=lambda url: f"{url[:15]}-{len(url)}",
)
def test_an_error_quotes_only_the_start_of_a_url(url: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        fencedlock.connect(url)
    assert len(str(caught.value)) < 600


def test_an_error_quotes_only_the_start_of_a_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FENCEDLOCK_NAMESPACE", f"${LONG}")
    with pytest.raises(ConfigurationError, match="FENCEDLOCK_NAMESPACE") as caught:
        open_and_close()
    assert len(str(caught.value)) < 600


@pytest.mark.parametrize(
    "use",
    [
        lambda number: open_and_close(ttl=number),
        lambda number: open_and_close(min_replicas=-number),
        lambda number: open_and_close("postgresql://h", max_connections=-number),
        lambda number: fencedlock.Semaphore("x", number),
    ],
    ids=["ttl", "min_replicas", "max_connections", "value"],
)
def test_a_number_that_python_cannot_print_is_refused(use: Callable[[int], object]) -> None:
    with pytest.raises(ConfigurationError, match="not a huge int"):
        use(10**5000)
