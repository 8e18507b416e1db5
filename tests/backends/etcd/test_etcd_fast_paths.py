"""Templates give the bytes that protobuf would build, and a usual grant is read like any other."""

from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import fencedlock
from fencedlock._backends.etcd import joining, lock
from fencedlock._backends.etcd.claim_state import own_entry
from fencedlock._backends.etcd.grants import follows_abandoned_hold
from fencedlock._backends.etcd.keys import lock_keys
from fencedlock._backends.etcd.transport.messages import messages, put
from fencedlock._backends.etcd.transport.templates import nested, serialize
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect

NAMES = st.text(st.characters(categories=["L", "N", "P", "S"]), min_size=1, max_size=120)
TEXTS = st.binary(max_size=300) | st.sampled_from([b"%b", b"%", b"\x01" * 20_000, b"A" * 127])
NUMBERS = st.integers(0, 63).flatmap(lambda bits: st.integers(2**bits // 2, 2**bits - 1))


@settings(deadline=None, derandomize=True)
@given(NAMES, st.tuples(*[TEXTS] * 4), NUMBERS.filter(bool), st.tuples(*[NUMBERS] * 3))
def test_the_template_of_a_join_gives_the_bytes_of_its_builder(name, texts, revision, leases):
    texts = (lock_keys("shop", f"a/{name}z").prefix, *texts)
    built = joining._exclusive_join(*texts, revision, *leases).SerializeToString()
    assert serialize(joining._exclusive_join, texts, (revision, *leases)) == built


@settings(deadline=None, derandomize=True)
@given(NAMES, st.tuples(*[TEXTS] * 4), st.tuples(NUMBERS, NUMBERS))
def test_the_template_of_a_release_gives_the_bytes_of_its_builder(name, texts, numbers):
    texts = (lock_keys("shop", f"a/{name}z").prefix, *texts)
    built = lock._usual_release(*texts, *numbers).SerializeToString()
    assert serialize(lock._usual_release, texts, numbers) == built


@settings(deadline=None, derandomize=True)
@given(st.lists(st.tuples(TEXTS, TEXTS, NUMBERS), min_size=1, max_size=4))
def test_nested_transactions_have_the_bytes_that_protobuf_gives_them(writes):
    classes = messages()
    parts = [classes.TxnRequest(success=[put(*each)]) for each in writes]
    whole = classes.TxnRequest(success=[classes.RequestOp(request_txn=each) for each in parts])
    assert nested(parts) == whole.SerializeToString()


def test_a_usual_release_is_the_general_release(backend: EtcdServer, connect: Connect, name: str):
    client = connect(backend.url)
    usual_release = lock.EtcdLock.usual_release
    pairs = []

    def record(bound: Any, hold: Any) -> Any:
        usual = usual_release(bound, hold)
        pairs.append((usual.request, bound._general_release(hold).request.SerializeToString()))
        return usual

    locks = [
        fencedlock.RLock(f"{name}/%b ü", client=client, label="100% of %b"),
        fencedlock.RWLock(f"{name}/rw", client=client).read,
        fencedlock.RWLock(f"{name}/rw", client=client).write,
        fencedlock.Semaphore(f"{name}/permits", 3, client=client).permit(),
    ]
    with patch.object(lock.EtcdLock, "usual_release", record):
        for each in locks:
            with each:
                pass
    assert [usual == general for usual, general in pairs] == [True] * len(locks)


@pytest.mark.parametrize("state", ["idle", "abandoned", "raised", "busy"])
def test_only_the_grant_of_an_idle_lock_is_read_without_its_queue(
    state: str, backend: EtcdServer, connect: Connect, name: str
):
    client = connect(backend.url)
    other = fencedlock.Lock(name, client=connect(backend.url))
    if state in ("abandoned", "busy"):
        other.acquire()
    if state == "abandoned":
        client.force_release(name, other.token)
    if state == "raised":
        client.raise_floor(fencedlock.FencingToken(name, 10**12))
    usual_grant = joining.Join._usual_grant
    grants = []

    def compare(join: Any, response: Any) -> Any:
        if grant := usual_grant(join, response):
            queue = join._requests.queue_in(response)
            entry = own_entry(join._claim, queue)
            assert entry == join._state.entry
            general = (queue.grant_of(entry), follows_abandoned_hold(entry, queue), queue.second)
            assert general == (grant[0], grant[2], join._state.successor)
        grants.append(grant)
        return grant

    own = fencedlock.Lock(name, client=client)
    with patch.object(joining.Join, "_usual_grant", compare):
        assert own.acquire(blocking=False) == (state != "busy")
    assert [grant is not None for grant in grants] == [state == "idle"]
    (other if state == "busy" else own).release()
