"""Work that runs under a hold, and the ways to ask for its token."""

import asyncio
import threading

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import LockLostError, NotOwnedError
from tests.support.waiting import wait_for_heartbeat


class Work:
    """A function for a thread, which runs until the test lets it end."""

    def __init__(self, then=lambda: None):
        self.has_begun = threading.Event()
        self.may_end = threading.Event()
        self._then = then

    def __call__(self):
        self.has_begun.set()
        assert self.may_end.wait(60)
        self._then()

    async def begun(self):
        while not self.has_begun.is_set():  # noqa: ASYNC110 - a job of its own would count too
            await asyncio.sleep(0.001)

    async def abandon(self, start=asyncio.to_thread):
        """Start the work, and cancel the await as soon as it runs."""
        call = asyncio.ensure_future(start(self))
        await self.begun()
        call.cancel()
        await asyncio.wait([call])


def is_held(client, name):
    """Ask the server, after the heartbeat has sent any release that it was given."""
    wait_for_heartbeat(client)
    return client.inspect(name).locked


def make(role, name, client, **options):
    tasks = fencedlock.asyncio
    options["client"] = client
    return {
        "RLock": lambda: tasks.RLock(name, **options),
        "Lock": lambda: tasks.Lock(name, **options),
        "MultiLock": lambda: tasks.MultiLock([tasks.Lock(name, **options)]),
        "Semaphore": lambda: tasks.Semaphore(name, **options),
        "permit": lambda: tasks.Semaphore(name, **options).permit(),
        "read": lambda: tasks.RWLock(name, **options).read,
        "write": lambda: tasks.RWLock(name, **options).write,
        "term": lambda: tasks.Election(name, **options).campaign(),
    }[role]()


ROLES = ["RLock", "Lock", "MultiLock", "Semaphore", "permit", "read", "write", "term"]


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request):
    new_loop = pytest.importorskip("uvloop").new_event_loop if request.param == "uvloop" else None
    return lambda coroutine: asyncio.run(coroutine, loop_factory=new_loop)


def ask(name):
    """Return the token that the caller gets, or the class of the error."""
    try:
        return fencedlock.requires(name)(fencedlock.assert_held)(name)
    except (NotOwnedError, LockLostError) as error:
        return type(error)


async def here(function, *arguments):
    return function(*arguments)
