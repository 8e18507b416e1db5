"""Runs a program twice: with a stand-in from the standard library, and with fencedlock."""

import asyncio
import functools
import inspect
import shlex
import sys
import threading
from contextlib import ExitStack, chdir, contextmanager, nullcontext
from types import SimpleNamespace

from fastapi import Depends
from sqlalchemy.ext.asyncio import AsyncSession

import fencedlock
import fencedlock.asyncio
from fencedlock.contrib.fastapi import fenced


def gives(expected, *, using=None):
    """Turn a program into a test that both of its runs return ``expected``.

    The program's first argument is a ``Plain`` or a ``Fenced``. Each run has an empty working
    directory, and enters the context manager ``using()``, whose value is the second argument.
    """

    def run(program, locks, folder):
        folder.mkdir()
        with chdir(folder), (using or nullcontext)() as resource:
            result = program(locks) if resource is None else program(locks, resource)
            return asyncio.run(result) if inspect.iscoroutinefunction(program) else result

    def decorate(program):
        def test(tmp_path, fencedlock_client):
            plain = run(program, Plain(), tmp_path / "plain")
            assert plain == expected, "the program is wrong even without fencedlock"
            assert run(program, Fenced(), tmp_path / "fenced") == plain
            assert [lock.name for lock in fencedlock_client.locks() if lock.locked] == []

        test.__signature__ = inspect.signature(test)  # pytest must not see the program's arguments
        return functools.update_wrapper(test, program)

    return decorate


class Fenced:
    """The package ``fencedlock``, and what a program gets from its other modules."""

    fenced = staticmethod(fenced)

    def __getattr__(self, name):
        return getattr(fencedlock, name)

    def fence(self, fence):
        return fence

    def run(self, name, *options, inner=False):  # noqa: ARG002
        return shlex.join([sys.executable, "-m", "fencedlock", "run", name, *options, "--"])


class Plain:
    """The same names, made of ``threading``, ``asyncio`` and ``flock``. There are no tokens."""

    def __init__(self):
        self.Lock = by_name(threading.Lock)
        self.RLock = self.FairLock = by_name(threading.RLock)
        self.BoundedSemaphore = by_name(threading.BoundedSemaphore)
        async_lock = by_name(asyncio.Lock)
        self.asyncio = SimpleNamespace(
            Lock=async_lock, RLock=async_lock, BoundedSemaphore=by_name(asyncio.BoundedSemaphore)
        )

    @contextmanager
    def MultiLock(self, locks):
        with ExitStack() as stack:
            yield [stack.enter_context(lock) for lock in sorted(locks, key=id)]

    def exclusive(self, name, **_options):
        return holding(name, self.RLock, self.asyncio.Lock)

    def limited(self, name, value, **_options):
        return holding(name, self.BoundedSemaphore, self.asyncio.BoundedSemaphore, value)

    def requires(self, _name):
        return lambda function: function

    def assert_held(self, _name):
        return None

    def fenced(self, name):
        async def hold(name=Depends(name)):  # noqa: B008
            async with self.asyncio.Lock(name):
                yield

        return Depends(hold, scope="function")

    def fence(self, _fence):
        def check(connection, _token):
            return asyncio.sleep(0) if isinstance(connection, AsyncSession) else None

        return SimpleNamespace(check=check, create=lambda _connection: None)

    def run(self, name, *_options, inner=False):
        """Return the start of a shell command. flock is not reentrant, so it needs ``inner``."""
        return f"flock {name}{'.inner' if inner else ''}.flock"


def by_name(make):
    made = {}
    return lambda name, *arguments: made.setdefault(name, make(*arguments))


def holding(template, blocking_lock, async_lock, *limit):
    """Return a decorator that holds the lock whose name the arguments of a call give."""

    def decorate(function):
        def name(args, kwargs):
            call = inspect.signature(function).bind(*args, **kwargs)
            call.apply_defaults()
            return template.format_map(call.arguments)

        def call(*args, **kwargs):
            with blocking_lock(name(args, kwargs), *limit):
                return function(*args, **kwargs)

        def generate(*args, **kwargs):
            with blocking_lock(name(args, kwargs), *limit):
                yield from function(*args, **kwargs)

        async def call_async(*args, **kwargs):
            async with async_lock(name(args, kwargs), *limit):
                return await function(*args, **kwargs)

        if inspect.iscoroutinefunction(function):
            return functools.wraps(function)(call_async)
        wrapper = generate if inspect.isgeneratorfunction(function) else call
        return functools.wraps(function)(wrapper)

    return decorate
