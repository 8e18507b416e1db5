"""The recipe ``docs/examples/recipes/cache.py`` keeps working if the lock server fails."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

import fencedlock
from tests.docs.pages import DOCS
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewServer
from tests.support.servers import LockServer
from tests.support.waiting import eventually, is_free, reaches

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")

SOON_SECONDS = 4
"""Less than the recipe's timeout and the default socket_timeout, with room for a busy machine."""


class Recipe:
    """The functions of the recipe, called by threads or by tasks."""

    def __init__(self, server: LockServer, world: str) -> None:
        self.server = server
        self._world = world
        self._names: dict[str, Any] = {}
        code = (DOCS / "examples" / "recipes" / "cache.py").read_text("utf-8")
        exec(code.replace("redis://localhost:6379/0", server.url), self._names)
        self.client: fencedlock.Client = self._names["cache_locks"]
        self.cache: dict[str, object] = self._names["cache"]
        self.fills = 0
        self.returned_at = 0.0

    def get(self, keys: list[str], during_fill: Callable[[], object] = lambda: None) -> None:
        """Get all keys concurrently, and check the results."""
        mutex = threading.Lock()

        def compute() -> str:
            with mutex:
                self.fills += 1
            during_fill()
            return "value"

        async def in_tasks() -> list[str]:
            fill = partial(asyncio.to_thread, compute)
            get = self._names["get_or_fill_async"]
            values = await asyncio.gather(*[get(key, fill) for key in keys])
            self.returned_at = time.monotonic()
            return values

        if self._world == "tasks":
            values = asyncio.run(in_tasks())
        else:
            with ThreadPoolExecutor(len(keys)) as pool:
                values = list(pool.map(partial(self._names["get_or_fill"], compute=compute), keys))
            self.returned_at = time.monotonic()
        assert values == [self.cache[key] for key in keys] == ["value"] * len(keys)

    def assert_fills_once(self, key: str) -> None:
        eventually(lambda: reaches(self.client))
        self.fills = 0
        self.get(
            [key] * 5,
            lambda: eventually(lambda: len(self.client.inspect(f"cache/{key}").waiters) == 4),
        )
        assert self.fills == 1


class Outage:
    def __init__(self, server: LockServer, kind: str) -> None:
        self._server = server
        self.is_silent = kind == "silent"
        self.began_at = 0.0

    def begin(self) -> None:
        if isinstance(self._server, EtcdServer) and not self.is_silent:
            # This saves the last writes, which a killed etcd 3.5.1 can lose. Do not use "defrag",
            # which is unsafe before etcd 3.5.6 (etcd pull request 14730).
            self._server.ctl("compact", "--physical", "1")
        (self._server.freeze if self.is_silent else self._server.kill)()
        self.began_at = time.monotonic()

    def end(self) -> None:
        (self._server.thaw if self.is_silent else self._server.start)()


@pytest.fixture(params=["threads", "tasks"])
def recipe(request: pytest.FixtureRequest, new_server: NewServer) -> Iterator[Recipe]:
    recipe = Recipe(new_server(), request.param)
    with recipe.client:
        yield recipe


@pytest.fixture(params=["refusing", "silent"])
def outage(request: pytest.FixtureRequest, recipe: Recipe) -> Iterator[Outage]:
    outage = Outage(recipe.server, request.param)
    yield outage
    if outage.is_silent:
        outage.end()


@pytest.mark.parametrize("was_used", [True, False])
def test_get_or_fill_works_during_an_outage_and_locks_again_afterwards(
    recipe: Recipe, outage: Outage, was_used: bool
) -> None:
    if was_used:
        recipe.assert_fills_once("before")
    outage.begin()
    keys = ["same"] * 25 + [str(number) for number in range(25)]
    recipe.get(keys)
    assert recipe.returned_at - outage.began_at < SOON_SECONDS
    outage.end()
    recipe.assert_fills_once("after")
    eventually(lambda: not list(recipe.client.locks()), timeout=20)  # sooner than a lease expires


def test_an_outage_unblocks_waiters_in_the_queue_and_the_backlog(
    recipe: Recipe, outage: Outage, connect: Connect
) -> None:
    holder = fencedlock.Lock("cache/x", client=connect(recipe.server.url, outage_timeout=2))
    with holder, ThreadPoolExecutor(1) as pool:
        requests = pool.submit(recipe.get, ["x"] * 20)
        eventually(lambda: len(recipe.client.inspect("cache/x").waiters) == 20)
        outage.begin()
        requests.result()
    assert recipe.returned_at - outage.began_at < SOON_SECONDS


def test_a_fill_keeps_its_result_if_the_release_fails(recipe: Recipe, outage: Outage) -> None:
    eventually(lambda: reaches(recipe.client))
    recipe.get(["x"], outage.begin)
    assert recipe.returned_at - outage.began_at < SOON_SECONDS
    assert recipe.fills == 1
    outage.end()
    eventually(lambda: reaches(recipe.client) and is_free(recipe.client, "cache/x"), timeout=20)


def test_a_lost_lock_hides_neither_the_result_nor_the_error_of_a_fill(
    recipe: Recipe, connect: Connect
) -> None:
    other = connect(recipe.server.url)
    other.ping()

    def lose(key: str) -> None:
        assert other.force_release(f"cache/{key}")

    def lose_and_raise(error: Exception) -> None:
        lose("y")
        raise error

    recipe.get(["x"], partial(lose, "x"))
    for cls in (fencedlock.BackendUnavailableError, fencedlock.LockLostError):
        with pytest.raises(cls, match="from the fill"):
            recipe.get(["y"], partial(lose_and_raise, cls("from the fill")))
    assert recipe.fills == 3
