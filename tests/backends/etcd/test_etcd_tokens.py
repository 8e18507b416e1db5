"""Fencing tokens on etcd: ``raise_floor()``, and a revision that decreases after data loss."""

from pathlib import Path
from typing import Any

import pytest

import fencedlock
from fencedlock import FencingToken
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewEtcd


def test_a_floor_is_never_lowered_on_an_idle_cluster(start: NewEtcd, connect: Connect) -> None:
    client = connect(start().url)
    client.raise_floor(FencingToken("x", 1_000_000))
    client.raise_floor(FencingToken("x", 5_000))
    with fencedlock.RLock("x", client=client) as token:
        assert int(token) > 1_000_000
    client.raise_floor(token)
    with fencedlock.RLock("x", client=client) as later:
        assert later > token


def test_acquire_raises_if_the_revision_has_decreased(
    start: NewEtcd, connect: Connect, tmp_path: Path
) -> None:
    server = start()
    lock = fencedlock.RLock("x", client=connect(server.url, outage_timeout=20))
    for _ in range(3):
        with lock:
            pass
    server.kill()
    (server.folder / "data").rename(tmp_path / "lost")
    server.start()
    with pytest.raises(fencedlock.BackendMisconfiguredError, match="--bump-revision"):
        lock.acquire()
    assert server.leftovers("x") <= {":withdrawn"}
    with fencedlock.RLock("x", client=connect(server.url)) as token:
        assert int(token) > 0


@pytest.mark.parametrize("kind", ["RLock", "Semaphore", "MultiLock"])
def test_the_last_token_is_not_reissued_after_etcd_loses_its_data(
    kind: str, start: NewEtcd, connect: Connect, tmp_path: Path
) -> None:
    server = start()
    client = connect(server.url, ttl=300, outage_timeout=60)
    for _ in range(3):
        visit(fencedlock.RLock("filler", client=client))
    held = fencedlock.Lock("held", client=client)
    held.acquire()
    last = int(held.token)
    server.kill()
    (server.folder / "data").rename(tmp_path / "lost")
    server.start()
    for _ in range(last - 2):  # An empty etcd has revision 1.
        server.ctl("put", "filler", "")
    locks: dict[str, Any] = {
        "RLock": fencedlock.RLock("x", client=client),
        "Semaphore": fencedlock.Semaphore("x", 2, client=client),
        "MultiLock": fencedlock.MultiLock(
            [fencedlock.RLock("x", client=client), fencedlock.RLock("y", client=client)]
        ),
    }

    with pytest.raises(fencedlock.BackendMisconfiguredError, match=f"from {last} to {last - 1}:"):
        locks[kind].acquire()
    with pytest.raises(fencedlock.LockLostError):
        held.release()
