"""client.ping() sends one request, waits for the response and returns the round-trip time."""

import time

import pytest

import fencedlock
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer


def test_ping_returns_the_round_trip_time(backend: LockServer, connect: Connect) -> None:
    client = connect(backend.url)
    began = time.monotonic()
    first, second = client.ping(), client.ping()
    assert isinstance(second, float)
    assert second > 0
    assert first + second <= time.monotonic() - began


def test_ping_of_an_unresponsive_server_fails_after_socket_timeout(
    backend: LockServer, connect: Connect
) -> None:
    client = connect(backend.url, socket_timeout=0.3)
    client.ping()
    backend.freeze()
    try:
        began = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError):
            client.ping()
        assert time.monotonic() - began < 2
    finally:
        backend.thaw()
    assert client.ping() > 0


def test_ping_on_a_closed_client_raises_configuration_error(
    backend: LockServer, connect: Connect
) -> None:
    client = connect(backend.url)
    client.close()
    with pytest.raises(fencedlock.ConfigurationError, match="closed"):
        client.ping()
