"""The release of a lost lock raises LockLostError, or logs it with raise_on_release_error=False."""

import asyncio
import pickle
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import Client, ConfigurationError, LockLostError
from fencedlock._core.capabilities import Feature
from fencedlock.testing import lose

Make = Callable[..., Any]

KINDS: dict[str, Make] = {
    "RLock": lambda package, name, **options: package.RLock(name, **options),
    "FairLock": lambda package, name, **options: package.FairLock(name, **options),
    "Lock": lambda package, name, **options: package.Lock(name, **options),
    "within": lambda package, name, **options: package.Lock(name, **options).within(60),
    "MultiLock": lambda package, name, **options: package.MultiLock(
        [package.RLock(name, **options)]
    ),
    "Semaphore": lambda package, name, **options: package.Semaphore(name, **options),
    "permit": lambda package, name, **options: package.Semaphore(name, **options).permit(),
    "read": lambda package, name, **options: package.RWLock(name, **options).read,
    "write": lambda package, name, **options: package.RWLock(name, **options).write,
}

on_one_server = pytest.mark.parametrize("server_kind", ["memory"])
"""For behaviour in which the server plays no part."""

both_settings = pytest.mark.parametrize("raises", [True, False])
each_kind = pytest.mark.parametrize("kind", KINDS)


def expecting(raises: bool) -> AbstractContextManager[object]:
    return pytest.raises(LockLostError, match="was lost") if raises else nullcontext()


@on_one_server
@both_settings
@each_kind
@pytest.mark.needs(Feature.SHARED_LOCKS)
def test_every_primitive_has_the_option(kind: str, raises: bool, client: Client, name: str) -> None:
    options = {"client": client, "raise_on_release_error": raises}

    async def main() -> None:
        async with KINDS[kind](fencedlock.asyncio, name, **options):
            lose(name)

    with expecting(raises), KINDS[kind](fencedlock, name, **options):
        lose(name)
    with expecting(raises):
        asyncio.run(main())


@on_one_server
@both_settings
def test_an_election_has_the_option(raises: bool, client: Client, name: str) -> None:
    with (
        expecting(raises),
        fencedlock.Election(name, raise_on_release_error=raises, client=client).campaign(),
    ):
        lose(name)


@on_one_server
@both_settings
@pytest.mark.parametrize("decorator", ["exclusive", "limited"])
def test_the_decorators_have_the_option(
    decorator: str, raises: bool, client: Client, name: str
) -> None:
    limit = [1] if decorator == "limited" else []
    alone = getattr(fencedlock, decorator)(
        name, *limit, client=client, raise_on_release_error=raises
    )

    def pay() -> str:
        lose(name)
        return "paid"

    async def pay_in_a_task() -> str:
        return pay()

    with expecting(raises):
        assert alone(pay)() == "paid"
    with expecting(raises):
        assert asyncio.run(alone(pay_in_a_task)()) == "paid"


@on_one_server
@both_settings
def test_the_fastapi_dependency_has_the_option(raises: bool, client: Client, name: str) -> None:
    fastapi = pytest.importorskip("fastapi")
    httpx = pytest.importorskip("httpx")
    from fencedlock.contrib.fastapi import fenced

    app = fastapi.FastAPI()
    lock = fenced(name, client=client, raise_on_release_error=raises)
    app.post("/", dependencies=[lock])(lambda: lose(name))
    http = httpx.AsyncClient(transport=httpx.ASGITransport(app))
    with expecting(raises):
        assert asyncio.run(http.post("http://shop/")).status_code == 200


@on_one_server
def test_the_option_hides_no_error_from_inside_the_block(client: Client, name: str) -> None:
    lock = fencedlock.RLock(name, raise_on_release_error=False, client=client)
    inside: Callable[[], object]
    for inside in (lock.ensure_held, lock.acquire, lock.renew, lock.detach):
        with pytest.raises(LockLostError), lock:
            lose(name)
            inside()
    with pytest.raises(KeyError), lock:
        lose(name)
        raise KeyError


@on_one_server
@pytest.mark.parametrize("outer_raises", [False, True])
@pytest.mark.parametrize("inner_raises", [False, True])
def test_each_level_follows_the_option_of_its_own_lock_object(
    outer_raises: bool, inner_raises: bool, client: Client, name: str
) -> None:
    def locks(package: Any) -> list[Any]:
        return [
            package.RLock(name, client=client, raise_on_release_error=raises)
            for raises in (outer_raises, inner_raises)
        ]

    async def main() -> None:
        outer, inner = locks(fencedlock.asyncio)
        async with outer, inner:
            lose(name)

    outer, inner = locks(fencedlock)
    with expecting(outer_raises or inner_raises), outer, inner:
        lose(name)
    assert not outer.owned()
    with expecting(outer_raises or inner_raises):
        asyncio.run(main())


@on_one_server
@each_kind
def test_closing_a_generator_inside_the_block_does_not_hide_a_loss(
    kind: str, client: Client, name: str
) -> None:
    def items() -> Generator[None]:
        with KINDS[kind](fencedlock, name, client=client):
            lose(name)
            yield

    async def async_items() -> AsyncGenerator[None]:
        async with KINDS[kind](fencedlock.asyncio, name, client=client):
            lose(name)
            yield

    async def main() -> None:
        stream = async_items()
        await anext(stream)
        await stream.aclose()

    stream = items()
    next(stream)
    with pytest.raises(LockLostError):
        stream.close()
    with pytest.raises(LockLostError):
        asyncio.run(main())


@on_one_server
def test_a_pickled_lock_keeps_the_option(client: Client, name: str) -> None:
    with pickle.loads(
        pickle.dumps(fencedlock.RLock(name, raise_on_release_error=False, client=client))
    ):
        lose(name)


@on_one_server
@pytest.mark.parametrize("make", [fencedlock.RLock, fencedlock.Semaphore, fencedlock.exclusive])
def test_the_option_must_be_a_bool(make: Make, client: Client, name: str) -> None:
    with pytest.raises(ConfigurationError, match="must be True or False, not None"):
        make(name, client=client, raise_on_release_error=None)
