"""A call that only prepares a ``with`` statement does not pass for an acquisition."""

import asyncio
import pickle
import warnings

import pytest

import fencedlock
from fencedlock import asyncio as tasks

STATEMENTS = {
    "within": lambda: fencedlock.RLock("job").within(5),
    "within of a read lock": lambda: fencedlock.RWLock("job").read.within(5),
    "within of a MultiLock": lambda: fencedlock.MultiLock([fencedlock.Lock("job")]).within(5),
    "attaching": lambda: fencedlock.Lock("job").attaching("secret", or_acquire_within=5),
    "async within": lambda: tasks.RLock("job").within(5),
    "async within of a MultiLock": lambda: tasks.MultiLock([tasks.Lock("job")]).within(5),
    "async attaching": lambda: tasks.Lock("job").attaching("secret", or_acquire_within=5),
    "async cancelling": lambda: tasks.Lock("job").cancelling(),
    "async campaign": lambda: tasks.Election("job").campaign(5),
}


@pytest.fixture(autouse=True)
def _default_client(name):
    with fencedlock.configure("memory://", namespace=name):
        yield


@pytest.fixture
def warned():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield caught


@pytest.mark.parametrize("call", STATEMENTS)
def test_a_statement_is_refused_as_a_condition(call, warned):
    with pytest.raises(TypeError, match="'job' acquires nothing by itself"):
        bool(STATEMENTS[call]())
    assert warned == []


@pytest.mark.parametrize("call", STATEMENTS)
def test_a_statement_that_is_never_entered_warns_once_at_the_line_that_drops_it(call, warned):
    STATEMENTS[call]()
    (warning,) = warned
    assert (warning.category, warning.filename) == (RuntimeWarning, __file__)
    assert "'job' was never entered" in str(warning.message)


@pytest.mark.parametrize("call", STATEMENTS)
def test_a_statement_that_is_entered_does_not_warn(call, warned):
    async def enter():
        async with STATEMENTS[call]():
            return fencedlock.default_client().inspect("job").locked

    if call.startswith("async"):
        assert asyncio.run(enter())
    else:
        with STATEMENTS[call]():
            assert fencedlock.default_client().inspect("job").locked
    assert warned == []


@pytest.mark.parametrize("package", [fencedlock, tasks])
def test_a_permit_that_was_never_acquired_is_refused_as_a_condition(package):
    with pytest.raises(TypeError, match=r"permit\(\) of semaphore 'job' acquires nothing"):
        bool(package.Semaphore("job").permit(timeout=5))


def test_locks_and_held_permits_are_true():
    lock = fencedlock.Lock("job")
    assert lock
    assert fencedlock.MultiLock([lock])
    with fencedlock.Semaphore("permits").permit() as permit:
        assert permit


def test_a_multi_lock_with_a_timeout_can_be_pickled_without_a_warning(warned):
    pickle.dumps(STATEMENTS["within of a MultiLock"]())
    assert warned == []
