"""The recipes ``docs/examples/recipes/stopping*.py``, with the jobs in other processes."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from tests.docs.pages import DOCS
from tests.support.fixture_types import ServerOf
from tests.support.programs import Program
from tests.support.waiting import eventually, is_free

FOLDER = DOCS / "examples" / "recipes"

pytestmark = pytest.mark.skipif(not FOLDER.exists(), reason="the documentation is not here")

# A job prints "working", and waits for a line. After "finish", it ends. After "go on", it works
# until it is stopped. The job of a task also has a cleanup, which waits for another line.
JOBS = {
    "thread": """
import sys
import fencedlock

def steps():
    yield lambda token: print("working", flush=True)
    if input() == "finish":
        yield lambda token: None
        return
    while True:
        yield lambda token: time.sleep(0.01)

fencedlock.configure(sys.argv[1])
print(run_job(sys.argv[2], steps()), flush=True)
""",
    "task": """
import sys
import fencedlock

async def work(token):
    print("working", flush=True)
    line = asyncio.ensure_future(asyncio.to_thread(input))
    try:
        if await asyncio.shield(line) != "finish":
            await asyncio.Event().wait()
    finally:
        await line

fencedlock.configure(sys.argv[1])
print(asyncio.run(run_job(sys.argv[2], work)), flush=True)
""",
}
RECIPES = {"thread": FOLDER / "stopping.py", "task": FOLDER / "stopping_asyncio.py"}


@pytest.fixture(params=JOBS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def url(family: str, server_of: ServerOf) -> str:
    return server_of(family).url


@pytest.fixture
def client(url: str) -> Iterator[fencedlock.Client]:
    with fencedlock.configure(url) as client:
        yield client


@pytest.fixture
def start_job(kind: str, url: str, name: str, tmp_path: Path) -> Iterator[Callable[[], Program]]:
    code = RECIPES[kind].read_text("utf-8") + JOBS[kind]

    def start() -> Program:
        job = Program(sys.executable, "-c", code, url, name, folder=tmp_path)
        stack.callback(job.kill)
        return job

    with ExitStack() as stack:
        yield start


@pytest.fixture
def stop_job(kind: str, name: str, client: fencedlock.Client) -> Callable[..., None]:
    recipe: dict[str, Any] = {}
    exec(RECIPES[kind].read_text("utf-8"), recipe)

    def stop(*arguments: object, **options: object) -> None:
        if coroutine := recipe["stop_job"](name, *arguments, **options):
            asyncio.run(coroutine)

    return stop


@pytest.mark.parametrize("clicks", [1, 2])
def test_stop_job_waits_for_the_job_and_spares_the_next_job(
    start_job: Callable[[], Program],
    stop_job: Callable[..., None],
    client: fencedlock.Client,
    name: str,
    clicks: int,
) -> None:
    def count_callers_of_stop_job() -> int:
        return sum(each.locked + len(each.waiters) for each in client.locks(f"{name}/stop"))

    first = start_job()
    first.expect("working")
    second = start_job()
    eventually(lambda: client.inspect(name).waiters)
    with ThreadPoolExecutor() as pool:
        stopping = [pool.submit(stop_job) for _ in range(clicks)]
        eventually(lambda: count_callers_of_stop_job() == clicks)
        assert not any(each.done() for each in stopping)
        first.tell("go on")
        first.expect("stopped")
        second.expect("working")
        for each in stopping:
            each.result()
    second.tell("finish")
    second.expect("finished")

    stop_job()  # No job is running.
    assert is_free(client, name)
    assert count_callers_of_stop_job() == 0


def test_a_signal_or_a_late_request_for_an_earlier_job_does_not_stop_the_next_job(
    start_job: Callable[[], Program], stop_job: Callable[..., None], name: str
) -> None:
    with fencedlock.Lock(name) as earlier:
        pass
    job = start_job()
    job.expect("working")
    stop_job(int(earlier))
    with fencedlock.Lock(f"{name}/stop/{int(earlier)}"):  # Its holder is paused, or has crashed.
        job.tell("finish")
        job.expect("finished")


def test_stop_job_gives_up_and_withdraws_its_signal(
    stop_job: Callable[..., None], client: fencedlock.Client, name: str
) -> None:
    with fencedlock.Lock(name):
        with pytest.raises(TimeoutError):
            stop_job(timeout=0.01)
        eventually(lambda: not list(client.locks(f"{name}/stop")))
