"""``Queue.admitted()`` decides which waiters may acquire the lock. These tests need no server."""

import time
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencedlock._backends.etcd.entries import THIS_WRITE, Entry, EntryValue, Queue
from fencedlock._backends.etcd.keys import lock_keys
from fencedlock._core.shared_locks import READ, WRITE, Limit, PermitRequest

KEYS = lock_keys("ns", "x")
READER = PermitRequest(READ)
WRITER = PermitRequest(WRITE)


def permits(count: int, limit: int) -> PermitRequest:
    return PermitRequest(count, Limit(limit))


def waiter(owner: str, request: PermitRequest | None = None) -> EntryValue:
    return EntryValue(0, owner, request, None, None, 1, 0, None, "host/1/1")


def holder(owner: str, request: PermitRequest | None = None) -> EntryValue:
    """Return a holder whose hold does not count as long-running, however slow the test is."""
    since_ms = int(time.time() + 3600) * 1000
    return waiter(owner, request)._replace(entered_at=THIS_WRITE, since_ms=since_ms)


def queue_of(*values: EntryValue | None) -> Queue:
    """Return a queue with these entries, oldest first. None stands for a key of Go's ``Mutex``."""
    kvs: list[Any] = [
        SimpleNamespace(
            key=KEYS.queue + b"%d" % (99 - revision),  # the keys sort in the opposite order
            value=b"" if value is None else value.encode(),
            create_revision=revision,
            mod_revision=revision,
            lease=1,
        )
        for revision, value in enumerate(values, 1)
    ]
    return Queue(KEYS, reversed(kvs), None)


def owners(entries: list[Entry]) -> str:
    return " ".join([each.value.owner for each in entries])


def admitted(*values: EntryValue | None) -> str:
    return owners(queue_of(*values).admitted())


def test_an_exclusive_lock_admits_its_oldest_entry() -> None:
    assert admitted() == ""
    assert admitted(waiter("a"), waiter("b")) == "a"
    assert admitted(holder("a"), waiter("b")) == ""


def test_a_key_without_a_value_holds_the_lock_as_soon_as_it_is_the_oldest() -> None:
    assert admitted(None, waiter("a")) == ""
    assert owners(queue_of(None, waiter("a")).holders) == "foreign"
    assert admitted(waiter("a"), None) == "a"
    assert queue_of(waiter("a"), None).holders == []


def test_permits_are_admitted_up_to_the_limit() -> None:
    one = permits(1, 3)
    assert admitted(holder("a", one), *[waiter(each, one) for each in "bcd"]) == "b c"


def test_a_waiter_for_many_permits_blocks_later_smaller_requests() -> None:
    one, three = permits(1, 3), permits(3, 3)
    assert admitted(holder("a", one), waiter("b", three), waiter("c", one)) == ""


def test_a_holder_that_joined_later_blocks_an_earlier_waiter() -> None:
    assert admitted(waiter("a", permits(1, 1)), holder("b", permits(1, 2))) == ""
    assert admitted(waiter("a", WRITER), holder("b", READER)) == ""


def test_a_larger_limit_overtakes_only_a_waiter_that_older_holders_keep_out() -> None:
    small, large = permits(1, 1), permits(1, 3)
    assert admitted(holder("a", small), waiter("b", small), waiter("c", large)) == "c"
    younger = holder("b", large)
    assert admitted(waiter("a", small), younger, waiter("c", large)) == ""
    long_running = younger._replace(since_ms=0)
    assert admitted(waiter("a", small), long_running, waiter("c", large)) == "c"


def test_readers_are_admitted_together_up_to_the_next_writer() -> None:
    behind = [waiter("b", READER), waiter("c", READER), waiter("d", WRITER), waiter("e", READER)]
    assert admitted(*behind) == "b c"
    assert admitted(holder("a", READER), *behind) == "b c"
    assert admitted(holder("a", WRITER), *behind) == ""
    assert admitted(waiter("a", WRITER), *behind) == "a"


@pytest.mark.parametrize("held", [READER, WRITER], ids=["reader", "writer"])
def test_a_reader_skips_the_queue_only_if_its_sponsor_holds_the_lock(held: PermitRequest) -> None:
    ahead = [holder("a", held), waiter("b", WRITER)]
    assert admitted(*ahead, waiter("c", READER._replace(sponsor="a"))) == "c"
    assert admitted(*ahead, waiter("c", READER._replace(sponsor="b"))) == ""


@pytest.mark.parametrize("other", [waiter("b"), waiter("b", READER), None])
def test_a_waiter_does_not_overtake_a_waiter_of_another_lock_kind(other: EntryValue | None) -> None:
    one = permits(1, 5)
    assert admitted(holder("a", one), other, waiter("c", one)) == ""


def test_a_new_entry_is_treated_as_last_in_the_queue() -> None:
    one = permits(1, 2)
    newcomer = Entry(KEYS.queue + b"new", 50, 50, 1, waiter("new", one))
    assert owners(queue_of().admitted(newcomer)) == "new"
    assert owners(queue_of(waiter("a", one)).admitted(newcomer)) == "a new"
    assert owners(queue_of(holder("a", one), waiter("b", one)).admitted(newcomer)) == "b"


def test_a_removal_wakes_only_the_waiters_that_it_has_admitted() -> None:
    def removed(value: EntryValue, revision: int) -> Entry:
        return Entry(KEYS.queue + b"removed", revision, revision, 1, value)

    exclusive = queue_of(waiter("b"), waiter("c"))
    assert owners(exclusive.admitted_by_removal(removed(holder("a"), 0))) == "b"
    assert owners(exclusive.admitted_by_removal(removed(waiter("d"), 50))) == ""
    one = permits(1, 2)
    shared = queue_of(*[waiter(each, one) for each in "bcd"])
    assert owners(shared.admitted_by_removal(removed(holder("a", one), 0))) == "c"


@given(st.lists(st.integers(1, 5), max_size=8), st.integers(0, 8))
def test_a_waiter_is_admitted_if_it_and_all_older_entries_fit_the_limit(
    weights: list[int], holders: int
) -> None:
    fitting = [number for number in range(len(weights)) if sum(weights[: number + 1]) <= 5]
    values = [
        (holder if number in fitting[:holders] else waiter)(str(number), permits(weight, 5))
        for number, weight in enumerate(weights)
    ]
    assert admitted(*values).split() == [str(number) for number in fitting[holders:]]
