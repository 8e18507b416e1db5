"""``rediss://``: TLS connections, untrusted certificates, and URLs with the wrong scheme."""

import threading
import time
from pathlib import Path
from typing import Any

import pytest
import redis

import fencedlock
from tests.support.fixture_types import Connect, NewContender
from tests.support.servers import RedisServer
from tests.support.waiting import eventually


def test_tls_works_with_ssl_ca_certs(
    tls: tuple[RedisServer, int, Path], connect: Connect, contender: NewContender
) -> None:
    _, port, authority = tls
    client = connect(f"rediss://127.0.0.1:{port}/0?ssl_ca_certs={authority}", ttl=10)
    waiter, lock = contender("thread", client), fencedlock.FairLock("x", client=client)
    with lock:
        waiter.tell("acquire", "x")
        eventually(lambda: lock.info().waiters)
    assert waiter.answer() is True
    waiter.ask("release", "x")


@pytest.mark.parametrize("call", ["acquire", "try", "acquire in time"])
@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("rediss://127.0.0.1:{tls}/0", "certificate is not trusted"),
        ("rediss://localhost:{tls}/0?ssl_ca_certs={authority}", "certificate is not trusted"),
    ],
)
def test_an_untrusted_certificate_raises_at_once(
    url: str, words: str, call: str, tls: tuple[RedisServer, int, Path], connect: Connect
) -> None:
    server, port, authority = tls
    lock = fencedlock.RLock(
        "x", client=connect(url.format(tls=port, plain=server.port, authority=authority), ttl=30)
    )
    ways: dict[str, dict[str, Any]] = {
        "acquire": {},
        "try": {"blocking": False},
        "acquire in time": {"timeout": 4},
    }
    for _ in range(2):
        begun = time.monotonic()
        with pytest.raises(fencedlock.BackendMisconfiguredError, match=words):
            lock.acquire(**ways[call])
        assert time.monotonic() - begun < 2


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("rediss://127.0.0.1:{plain}/0", "use redis://"),
        ("redis://127.0.0.1:{tls}/0", "If this port uses TLS, use rediss://"),
        ("redis://:password@127.0.0.1:{tls}/0", "If this port uses TLS, use rediss://"),
    ],
)
def test_a_tls_mismatch_error_suggests_the_right_scheme(
    url: str, words: str, tls: tuple[RedisServer, int, Path], connect: Connect
) -> None:
    server, port, _ = tls
    client = connect(url.format(tls=port, plain=server.port), ttl=30, socket_timeout=0.5)
    with pytest.raises(fencedlock.BackendError, match=words) as caught:
        fencedlock.RLock("x", client=client).acquire(False)
    assert "password" not in str(caught.value)


def test_tls_is_no_longer_blamed_for_a_freeze_once_a_tls_handshake_has_succeeded(
    tls: tuple[RedisServer, int, Path], connect: Connect
) -> None:
    server, port, authority = tls
    logging_in = threading.Event()
    may_log_in = threading.Event()

    class SlowLogin(redis.CredentialProvider):
        def get_credentials(self) -> tuple[str, str]:
            logging_in.set()
            may_log_in.wait(60)
            return "default", "any"

    raw = redis.Redis(
        "127.0.0.1", port, ssl=True, ssl_ca_certs=str(authority), credential_provider=SlowLogin()
    )
    lock = fencedlock.Lock("x", client=connect(raw, socket_timeout=3))

    def error() -> str:
        with pytest.raises(fencedlock.BackendUnavailableError) as caught:
            lock.acquire(timeout=0.1)
        return str(caught.value)

    server.freeze()
    eventually(lambda: "ago: can't connect" in error())
    server.thaw()
    eventually(lambda: error() and logging_in.is_set())
    message = error()
    may_log_in.set()
    assert "TLS" not in message
