"""The layout of a lock's keys on etcd, and the encoding of entries and floors."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

import fencedlock
from fencedlock import BackendError
from fencedlock._backends.etcd.entries import EntryValue, Expiry, read_value
from fencedlock._backends.etcd.keys import (
    FloorHistory,
    after,
    lock_keys,
    locks_prefix,
    name_of,
)
from fencedlock._core.shared_locks import WRITE, Allocation, Limit, PermitRequest
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect

names = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=50)
numbers = st.integers(0, 2**63)
operations = st.integers(0, 10**10 - 1)
claim_ids = st.text("0123456789abcdef_-./", min_size=1, max_size=20)
requests = st.builds(
    PermitRequest, st.integers(WRITE, 1000), st.builds(Limit, numbers), st.just("") | claim_ids
)
allocations = st.builds(Allocation, numbers, numbers, st.lists(numbers, max_size=3).map(tuple))
values = st.builds(
    EntryValue,
    operation=operations,
    owner=claim_ids,
    request=st.none() | requests,
    entered_at=st.none() | numbers,
    allocation=st.none() | allocations,
    depth=st.integers(1, 1000),
    since_ms=numbers,
    expiry=st.none() | st.builds(Expiry, numbers, numbers),
    holder=st.just("") | names,
)


@given(names, names)
def test_two_names_never_share_a_key_and_prefixes_are_kept(one: str, two: str) -> None:
    keys = lock_keys("ns", one)
    entry = keys.queue + b"client-1"
    # One range from the floor to the end of the queue reads all keys except the cutoffs.
    assert keys.cutoff_of(b"client") < keys.floor < keys.mark < keys.mark_of(9) < keys.mark_of(10)
    assert keys.mark_of(10) < keys.queue < entry < keys.queue_end
    assert name_of("ns", entry) == one
    for key in (keys.cutoff_of(b"client"), keys.floor, keys.mark, keys.mark_of(0)):
        assert name_of("ns", key) is None
    if one != two:
        assert keys != lock_keys("ns", two)
        own = locks_prefix("ns", two) + b"/"
        assert not entry.startswith(own)
    start = locks_prefix("ns", one)
    assert start <= lock_keys("ns", one + two).queue < after(start)


@given(values)
def test_an_entry_value_round_trips(value: EntryValue) -> None:
    assert read_value(value.encode()) == value


@given(values, values)
def test_a_later_operation_has_a_greater_value(one: EntryValue, two: EntryValue) -> None:
    """A write of a hold compares the stored value with the number of its own operation."""
    assert (one.encode() < b"%010d" % two.operation) == (one.operation < two.operation)


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"x",
        b"0000000000 c/1/1 - - - 1 0 - \xff",
        b"0000000000 c/1/1 1 - - 1 0 - host",
        b"0000000000 c/1/1 - x - 1 0 - host",
        b"0000000000 c/1/1 - 5 x 1 0 - host",
        b"0000000000 c/1/1 - 5 - 1 0 1,2,3 host",
    ],
)
def test_a_malformed_value_is_an_error(value: bytes) -> None:
    with pytest.raises(BackendError, match="has a value that fencedlock did not write"):
        read_value(value)


@given(st.lists(st.integers(1, 10**15), max_size=4), st.integers(1, 1000))
def test_raising_the_floor_changes_only_later_tokens(additions: list[int], revision: int) -> None:
    floors = FloorHistory.read(None)
    tokens = []
    total = 0
    for addition in additions:
        tokens.append((revision, floors.token_of(revision)))
        total += addition
        revision += 1
        floors = FloorHistory.read(
            SimpleNamespace(key=b"k", value=floors.raised_by(total), mod_revision=revision)
        )
        revision += 1
    tokens.append((revision, floors.token_of(revision)))
    for granted_at, token in tokens:
        assert floors.token_of(granted_at) == token
    assert [token for _, token in tokens] == sorted({token for _, token in tokens})


def test_a_malformed_floor_is_an_error() -> None:
    with pytest.raises(BackendError, match="has a value that fencedlock did not write"):
        FloorHistory.read(SimpleNamespace(key=b"k", value=b"1 x", mod_revision=1))


def test_listing_locks_ignores_foreign_keys(etcd_server: EtcdServer, connect: Connect) -> None:
    client = connect(etcd_server.url, namespace="foreign")
    for key in ("/mark", "/queue/1", "a/mark", "b/queue/1"):
        etcd_server.ctl("put", f"foreign/locks/{key}", "nonsense")
    with fencedlock.RLock("x", client=client):
        assert [info.name for info in client.locks()] == ["x"]
