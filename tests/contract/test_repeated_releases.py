"""A release that has to be sent again counts as done only if the server knows that very release."""

from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from tests.support.actors import Actor, NewActor
from tests.support.fixture_types import Connect
from tests.support.proxy import HOLD_AND_CUT, LOSE_REPLY
from tests.support.servers import LockServer
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.on_each_server("role"),
    pytest.mark.parametrize("server_kind", ["valkey", "etcd35", "postgresql18"]),
]

ROLES = ["lock", "permit", "writer", "reader"]


def take(client: fencedlock.Client, role: str, name: str) -> Any:
    """Hold the name in this role, and return the handle."""
    handle: Any = fencedlock.Lock(name, client=client)
    if role == "permit":
        handle = fencedlock.Semaphore(name, 1, client=client).permit()
    elif role != "lock":
        handle = (
            fencedlock.RWLock(name, client=client).read
            if role == "reader"
            else fencedlock.RWLock(name, client=client).write
        )
    assert handle.acquire(timeout=30)
    return handle


def use(client: fencedlock.Client, role: str, name: str, times: int) -> None:
    for _ in range(times):
        take(client, role, name).release()


def hold_through(wire: Any, actor: NewActor, role: str, name: str) -> tuple[Actor, Any]:
    """Return a holder behind the proxy, whose release waits long for its response."""
    holder = actor(wire.url, socket_timeout=60, outage_timeout=120)
    holder.do(holder.take(role, name).release)  # The server now has the script of the release.
    return holder, holder.take(role, name)


def lose_next(wire: Any, fate: str) -> None:
    fates = iter([fate])
    wire.rule = lambda request: next(fates, None) if wire.is_operation(request) else None


@pytest.mark.parametrize("later_holders", [1, 40])
@pytest.mark.parametrize("role", ROLES)
def test_a_release_whose_response_was_lost_is_not_reported_as_a_loss(
    role: str, later_holders: int, actor: NewActor, wire: Any, client: fencedlock.Client, name: str
) -> None:
    holder, handle = hold_through(wire, actor, role, name)
    lose_next(wire, LOSE_REPLY)
    release = holder.begin(handle.release)
    eventually(lambda: not client.inspect(name).locked)
    use(client, role, name, later_holders)
    assert not release.done()
    wire.cut()
    release.result(30)


def test_a_release_with_keep_whose_response_was_lost_is_not_reported_as_a_loss(
    actor: NewActor, wire: Any, client: fencedlock.Client, name: str
) -> None:
    holder, handle = hold_through(wire, actor, "lock", name)
    lose_next(wire, LOSE_REPLY)
    release = holder.begin(handle.release, keep=0.05)
    eventually(lambda: not client.inspect(name).locked)
    use(client, "lock", name, 2)
    assert not release.done()
    wire.cut()
    release.result(30)


@pytest.mark.parametrize("later_holders", [0, 3])
@pytest.mark.parametrize("cause", ["data loss", "forced release"])
@pytest.mark.parametrize("role", ROLES)
def test_later_holders_do_not_hide_a_loss_from_a_repeated_release(
    role: str,
    cause: str,
    later_holders: int,
    backend: LockServer,
    actor: NewActor,
    wire: Any,
    client: fencedlock.Client,
    name: str,
) -> None:
    holder, handle = hold_through(wire, actor, role, name)
    if cause == "data loss":
        backend.wipe(name)
    else:
        assert client.force_release(name)
    use(client, role, name, later_holders)
    # The last of them is forced out too, so that the server's latest loss is another one.
    if later_holders > 1:
        last = take(client, role, name)
        client.force_release(name)
        with pytest.raises(fencedlock.LockLostError):
            last.release()
        use(client, role, name, 1)
    lose_next(wire, HOLD_AND_CUT)
    with pytest.raises(fencedlock.LockLostError):
        holder.do(handle.release)
    assert wire.held


@pytest.mark.parametrize("role", ["lock", "permit"])
def test_a_release_that_is_repeated_on_an_empty_server_reports_the_loss(
    role: str,
    server_kind: str,
    own_server: Callable[..., Any],
    proxy: Callable[[LockServer], Any],
    actor: NewActor,
    connect: Connect,
) -> None:
    """On etcd, the revisions of the two servers are the same, and so are the tokens."""
    old, new = own_server(server_kind), own_server(server_kind)
    wire = proxy(old)
    holder, handle = hold_through(wire, actor, role, "x")
    use(connect(new.url), role, "x", 5)
    wire.switch(new.port)
    lose_next(wire, HOLD_AND_CUT)
    with pytest.raises(fencedlock.LockLostError):
        holder.do(handle.release)
    assert wire.held
