"""Ways to wait for an event, so that no test sleeps for a guessed time."""

import gc
import inspect
import math
import sys
import textwrap
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any

import fencedlock
from fencedlock._platform.threads import Worker

# Under eventlet, this import would fail, because multiprocessing has no fork server there.
lazy from tests.support.contenders import Contender


def eventually(condition: Callable[[], Any], timeout: float = 60) -> Any:
    """Wait until the condition is true, and return its value."""
    give_up_at = time.monotonic() + timeout
    while not (value := condition()):
        assert time.monotonic() < give_up_at, describe_wait(condition, value, timeout)
        time.sleep(0.002)
    return value


def describe_wait(condition: Callable[[], Any], value: object, seconds: float) -> str:
    """Describe a condition that has stayed false, its variables, and the library's threads."""
    try:
        source = textwrap.dedent(inspect.getsource(condition)).strip()
    except OSError, TypeError:  # It is built in, or a partial object.
        source = repr(condition)
    lines = [f"waited {seconds:g} s, but the last value was {value!r}: {source}"]
    if inspect.isfunction(condition):
        for name, each in inspect.getclosurevars(condition).nonlocals.items():
            lines.append(f"{name} = {each!r:.300}")
    for thread in threading.enumerate():
        frame = sys._current_frames().get(thread.ident or 0)
        if frame is not None and thread.name.startswith("fencedlock"):
            places = [f"{each.name}:{each.lineno}" for each in traceback.extract_stack(frame, 8)]
            lines.append(f"{thread.name} is in {' > '.join(places)}")
    return "\n".join(lines)


def collect_garbage() -> None:
    """Run a full collection. ``gc.collect()`` does nothing while another thread collects."""

    def collect() -> int:
        cycle: list[object] = []  # so that a real collection finds something
        cycle.append(cycle)
        del cycle
        return gc.collect()

    eventually(collect)


def is_free(client: fencedlock.Client, name: str) -> bool:
    """Return True if nobody holds the lock or waits for it.

    The tombstone of a claim may be there for some seconds more.
    """
    info = client.inspect(name)
    return not info.locked and not info.waiters


def queue_up(
    client: fencedlock.Client, name: str, *contenders: Contender, **options: float
) -> None:
    """Let each contender wait for the lock, in this order."""
    for each in contenders:
        longer = len(client.inspect(name).waiters) + 1
        each.ask("make", name, "FairLock", **options)
        each.tell("acquire", name)
        eventually(lambda longer=longer: len(client.inspect(name).waiters) == longer)  # type: ignore[misc]


def reaches(client: fencedlock.Client) -> bool:
    """Return True if the server of the client responds."""
    try:
        client.ping()
    except fencedlock.BackendUnavailableError:
        return False
    return True


def wait_for_heartbeat(client: fencedlock.Client) -> None:
    """Wait until the heartbeat has read its mail, and has tried the cleanups that follow."""
    for _ in range(2):
        done = threading.Event()
        client._state.scheduler.clean_up(
            "a test",
            lambda _, done=done: done.set(),  # type: ignore[misc]
            lambda: math.inf,
        )
        assert done.wait(60)


def have_workers_begun() -> bool:
    """Return True unless one of the library's threads has been requested, and does not run yet."""
    workers = [each for each in gc.get_referrers(Worker) if type(each) is Worker]
    return all(worker.running for worker in workers if getattr(worker, "_asked", False))
