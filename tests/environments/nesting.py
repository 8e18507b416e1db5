"""A program that applies nest-asyncio, and prints what two tasks get from each kind of lock."""

import asyncio
import sys

import nest_asyncio

import fencedlock.asyncio

url, name, where = sys.argv[1:]
fencedlock.configure(url)


async def try_asyncio_lock() -> bool:
    return await fencedlock.asyncio.RLock(name).acquire(blocking=False)


async def try_blocking_lock() -> bool:
    return fencedlock.RLock(name).acquire(blocking=False)


async def main() -> None:
    with fencedlock.RLock(name):
        print("blocking:", await asyncio.create_task(try_blocking_lock()))
    try:
        async with fencedlock.asyncio.RLock(name):
            print("asyncio:", await asyncio.create_task(try_asyncio_lock()))
    except fencedlock.ConfigurationError as error:
        print("asyncio:", "refused" if "nest-asyncio2" in str(error) else error)


def run() -> None:
    nest_asyncio.apply()
    asyncio.run(main())


async def cell() -> None:
    """Like a cell of a notebook, whose task is older than the patch."""
    run()


if where == "notebook":
    asyncio.new_event_loop().run_until_complete(cell())
else:
    run()
