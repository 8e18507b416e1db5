"""The recipes that poll for a change, start processes together, and give jobs a priority."""

import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest

import fencedlock
from tests.docs.pages import DOCS
from tests.support.programs import Program
from tests.support.waiting import eventually

FOLDER = DOCS / "examples" / "recipes"

pytestmark = pytest.mark.skipif(not FOLDER.exists(), reason="the documentation is not here")


def recipe(file: str, function: str) -> Any:
    return runpy.run_path(str(FOLDER / file))[function]


@pytest.fixture(params=["redis", "etcd", "postgresql"])
def url(request, server_of):
    url = server_of(request.param).url
    with fencedlock.configure(url):
        yield url


def test_a_block_starts_under_the_lock_once_another_client_has_made_it_ready(url, connect, name):
    when = recipe("polling.py", "when")
    lock = fencedlock.RLock(name)
    other = fencedlock.Lock(name, client=connect(url))
    polls = []
    written = []

    def wait() -> Any:
        with when(lock, lambda: polls.append(lock.owned()) or written, 60, 0.01) as token:
            return token, lock.owned()

    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(wait)
        eventually(lambda: polls)
        with other as token:
            written.append(token)
        own_token, was_owned = waiting.result(60)
    assert own_token > token
    assert was_owned
    assert all(polls)
    with pytest.raises(TimeoutError, match="did not become ready"), when(lock, list, 0.05, 0.01):
        pytest.fail("the state was never ready")


def test_no_process_starts_before_the_last_one_waits(url, name, tmp_path):
    code = (FOLDER / "starting.py").read_text() + (
        f"fencedlock.configure({url!r}); input(); wait_for_start({name!r}); "
        "print('started', flush=True)"
    )
    start_together = recipe("starting.py", "start_together")
    gate = fencedlock.RWLock(name).write
    with ExitStack() as stack:
        with start_together(name, 3):
            programs = [Program(sys.executable, "-c", code, folder=tmp_path) for _ in range(3)]
            for program in programs:
                stack.callback(program.kill)
            for program in programs[:2]:
                program.tell("go on")
            eventually(lambda: len(gate.info().waiters) == 2)
            programs[2].tell("go on")
        assert [program.hear() for program in programs] == ["started"] * 3
    with pytest.raises(TimeoutError, match="not all 1 "), start_together(name, 1, timeout=0):
        pass


def test_an_urgent_job_waits_for_at_most_one_batch_job(url, name):
    take_turn = recipe("priority.py", "take_turn")
    order = []

    def job(is_urgent: bool) -> None:
        with take_turn(name, is_urgent=is_urgent):
            order.append(is_urgent)

    def waiters(lock_name: str) -> int:
        return len(fencedlock.FairLock(lock_name).info().waiters)

    with ThreadPoolExecutor(5) as threads, take_turn(name, is_urgent=True):
        jobs = [threads.submit(job, False) for _ in range(4)]
        eventually(lambda: (waiters(name), waiters(f"{name}/batch")) == (1, 3))
        jobs.append(threads.submit(job, True))
        eventually(lambda: waiters(name) == 2)
    assert [each.result() for each in jobs] == [None] * 5
    assert order == [False, True, False, False, False]


@pytest.mark.parametrize("primitive", ["Condition", "Event", "Barrier"])
def test_a_missing_primitive_points_to_its_recipe(primitive):
    with pytest.raises(AttributeError, match="Wait for another process"):
        getattr(fencedlock, primitive)
