"""Two namespaces never share a lock, whatever their names and the names of their locks are."""

import secrets

import pytest

import fencedlock
from fencedlock import ConfigurationError
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer

NAMES = ["locks", "queue", "inbox", "released", "eu", "eu/queue", "eu:{queue}"]
"""The words of the key layouts, and names that continue a shorter namespace."""


@pytest.fixture
def outer() -> str:
    """A namespace that no other test uses. The id of the test could contain ``/locks``."""
    return secrets.token_hex(8)


@pytest.mark.on_each_server("suffix")
@pytest.mark.parametrize(
    "suffix",
    ["/", "/eu", ":eu", ":inbox", "/inbox", "/released", "/locks/", "/locksmith", "-locks", "*"],
)
def test_a_longer_namespace_has_locks_of_its_own(
    backend: LockServer, connect: Connect, outer: str, suffix: str
) -> None:
    assert_independent(*[connect(backend.url, namespace=outer + end) for end in ("", suffix)])


@pytest.mark.on_each_server("suffix")
@pytest.mark.parametrize("suffix", ["/locks", "/locks/eu", "/locks/eu/queue", "/eu/locks"])
def test_only_etcd_refuses_a_namespace_among_the_keys_of_a_lock(
    backend: LockServer, connect: Connect, outer: str, suffix: str
) -> None:
    if backend.url.startswith("etcd"):
        with pytest.raises(ConfigurationError, match="would be among those of namespace"):
            connect(backend.url, namespace=outer + suffix)
    else:
        assert_independent(*[connect(backend.url, namespace=outer + end) for end in ("", suffix)])


@pytest.mark.parametrize("namespace", ["locks", "/locks", "locks/shop", "/locks/shop"])
def test_a_namespace_on_etcd_may_begin_with_locks(
    etcd_server: EtcdServer, connect: Connect, name: str, namespace: str
) -> None:
    with fencedlock.Lock(name, client=connect(etcd_server.url, namespace=namespace)):
        pass


def assert_independent(one: fencedlock.Client, other: fencedlock.Client) -> None:
    for holder, bystander in ((one, other), (other, one)):
        with fencedlock.MultiLock([fencedlock.Lock(name, client=holder) for name in NAMES]):
            assert list(bystander.locks()) == []
            for name in NAMES:
                with fencedlock.Lock(name, client=bystander).within(20):
                    pass
