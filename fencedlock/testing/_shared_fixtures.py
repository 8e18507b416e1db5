"""Sets up a fixture in one worker, and passes its value to the others.

The worker that creates a shared fixture (its *maker*) holds a lock, and stores the value of the
fixture in the note of that hold. The value therefore needs no other storage, and disappears when
the maker does.
"""

import base64
import faulthandler
import inspect
import json
import os
import pickle
from collections.abc import Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, NamedTuple

import pytest

from fencedlock._base.election import leader_in
from fencedlock._platform.signatures import signature_of
from fencedlock._platform.threads import call_interruptibly
from fencedlock._sync.locks import ObjectOwnedLock
from fencedlock.errors import ConfigurationError
from fencedlock.testing._locks import release
from fencedlock.testing._needs import ALONE
from fencedlock.testing._pytest_internals import (
    definition_of,
    forget_failure,
    parameters_of_test,
    tear_down,
)
from fencedlock.testing._resources import Resources
from fencedlock.testing._worker import Worker

MAX_VALUE_CHARACTERS = 100_000


class _Borrowed(NamedTuple):
    maker_token: int
    request: pytest.FixtureRequest


class SharedFixtures:
    """The shared fixtures that this worker has made or uses."""

    def __init__(self, worker: Worker, resources: Resources) -> None:
        self._worker = worker
        self._resources = resources
        self._pid = os.getpid()
        self._borrowed: dict[str, _Borrowed] = {}
        """The shared fixtures that other workers have made, by the name of their lock."""

    def discard_orphans(self, item: pytest.Item) -> None:
        """Discard the test's shared fixtures whose makers have died."""
        for name, (token, request) in self._borrowed.copy().items():
            is_used = request.fixturename in getattr(item, "fixturenames", ())
            if is_used and self._worker.living(name).token_number != token:
                tear_down(request)

    def value(
        self, request: pytest.FixtureRequest, function: Callable[..., Any], *, pickles: bool
    ) -> Any:
        """Return the value of a shared fixture, creating it if no other worker has."""
        if os.getpid() != self._pid:
            pytest.fail(
                "shared fixtures do not work with --forked, because the process ends after each "
                "test: remove --forked",
                pytrace=False,
            )
        file = os.path.relpath(inspect.getfile(function), request.config.rootpath)
        name = f"{self._worker.run_name}/{file}::{request.fixturename}"
        with ExitStack() as turn:
            turn.callback(release, self._worker.hold(f"{name} (turn)", ALONE))
            maker = leader_in(self._worker.living(name))
            if maker is None:
                return self._make(name, request, function, pickles)
            value = _read(maker.candidate, pickles)
            use = self._worker.enter_group(f"{name} {int(maker.token)}")
            self._borrowed[name] = _Borrowed(int(maker.token), request)
            request.addfinalizer(partial(self._borrowed.pop, name, None))
            request.addfinalizer(partial(release, use))
            return value

    def _make(
        self, name: str, request: pytest.FixtureRequest, function: Callable[..., Any], pickles: bool
    ) -> Any:
        """Set up a shared fixture, publish its value and return the value.

        A failure must leave nothing behind. pytest-rerunfailures discards the finalizers of a
        failed fixture, and then sets the fixture up again.
        """
        arguments = _arguments_for(function, request)
        teardown = ExitStack()
        try:
            text = _written(teardown.enter_context(_fixture(function, arguments)), pickles)
            value = _read(text, pickles)  # so that this worker gets the same as the others
            made = self._worker.hold(name, ALONE, note=text)
        except BaseException:
            teardown.close()  # A with statement would raise the error at the fixture's yield.
            raise
        request.addfinalizer(teardown.close)
        request.addfinalizer(partial(self._take_down, request.session, made, teardown))
        return value

    def _take_down(
        self, session: pytest.Session, made: ObjectOwnedLock, teardown: ExitStack
    ) -> None:
        """Tear down a shared fixture once all workers are done, without blocking any of them."""
        if os.getpid() != self._pid:  # pytest-forked tears down its copy of the parent's fixtures
            teardown.pop_all()
            return
        # This runs during the teardown of the last test, whose timeouts should not apply to it.
        cancel_timer = getattr(session.config.hook, "pytest_timeout_cancel_timer", None)
        item = self._resources.current_test
        if cancel_timer is not None and item is not None:
            cancel_timer(item=item)
        faulthandler.cancel_dump_traceback_later()
        self._resources.release_unused()
        if self._worker.is_in_run():
            # After pytest.exit(), the teardown is not part of any test.
            if session.shouldstop or item is None:
                self._worker.stop_other_workers()
            self._worker.leave()
        users = f"{made.name} {int(made.token)}"
        with ExitStack() as turn:
            while True:
                self._worker.wait_for_group(self._worker.run_name)
                turn.callback(release, self._worker.hold(f"{made.name} (turn)", ALONE))
                if not self._worker.has_living_members(users):
                    break
                turn.close()
                self._worker.wait_for_group(users)
            release(made)
            teardown.close()


class _Setups:
    """A plugin that records which fixtures are set up."""

    def __init__(self) -> None:
        self.requests: list[pytest.FixtureRequest] = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> None:
        self.requests.append(request)


def _arguments_for(function: Callable[..., Any], request: pytest.FixtureRequest) -> dict[str, Any]:
    """Set up the fixtures that a shared fixture uses. Only its maker does this."""
    parameters = signature_of(function).parameters.values()
    names = [each.name for each in parameters if each.default is each.empty]
    setups = _Setups()
    request.config.pluginmanager.register(setups)
    try:
        arguments = {
            name: request if name == "request" else request.getfixturevalue(name) for name in names
        }
    except BaseException:
        # pytest-rerunfailures can't see these fixtures, so a rerun would get the same error.
        for each in setups.requests:
            forget_failure(each)
        raise
    finally:
        request.config.pluginmanager.unregister(setups)
    _refuse_parameters(request, [str(request.fixturename), *names])
    return arguments


def _refuse_parameters(request: pytest.FixtureRequest, names: list[str]) -> None:
    """Raise ConfigurationError if one of these fixtures, or one that it uses, has a parameter."""
    given = parameters_of_test(request)
    for name in names:  # the list grows while it is being read
        fixture = definition_of(request, name)
        if name in given or (fixture is not None and fixture.params):
            raise ConfigurationError(
                f"fixture {name!r} is parametrized, which shared fixtures do not support: write a "
                "separate shared fixture for each parameter"
            )
        if fixture is not None:
            names += set(fixture.argnames) - set(names)


def _written(value: object, pickles: bool) -> str:
    try:
        text = base64.b64encode(pickle.dumps(value)).decode() if pickles else json.dumps(value)
    except TypeError as error:
        error.add_note(
            "The value of this shared fixture can't be sent to the other workers. Yield plain "
            "data that JSON can represent, such as a URL. (For other values, the fixture needs "
            "pickle=True)"
        )
        raise
    if len(text) > MAX_VALUE_CHARACTERS:
        raise ConfigurationError(
            "the value of the shared fixture is larger than 100 kB: write it to a file, and "
            "yield the file's path"
        )
    return text


def _read(text: str, pickles: bool) -> Any:
    return pickle.loads(base64.b64decode(text)) if pickles else json.loads(text)  # noqa: S301


@contextmanager
def _fixture(function: Callable[..., Any], arguments: dict[str, Any]) -> Generator[Any]:
    """Run any kind of function as pytest runs a fixture."""
    if inspect.isgeneratorfunction(function):
        yield from function(**arguments)
    elif not (inspect.isasyncgenfunction(function) or inspect.iscoroutinefunction(function)):
        yield function(**arguments)
    else:
        yield from _in_own_loop(function, arguments)


def _in_own_loop(function: Callable[..., Any], arguments: dict[str, Any]) -> Generator[Any]:
    """Run an async fixture in another thread, whose event loop keeps running until the teardown."""
    import asyncio

    value: Future[Any] = Future()
    done: Future[None] = Future()

    async def serve() -> None:
        task = asyncio.current_task()
        assert task is not None
        ended = asyncio.wrap_future(done)
        # If there is no value yet, a timeout or Ctrl-C has ended the wait for the setup.
        ended.add_done_callback(lambda _: value.done() or task.cancel())
        async with AsyncExitStack() as stack:
            value.set_result(
                await (
                    stack.enter_async_context(asynccontextmanager(function)(**arguments))
                    if inspect.isasyncgenfunction(function)
                    else function(**arguments)
                )
            )
            await ended

    with ThreadPoolExecutor(1) as thread:
        try:
            served = thread.submit(asyncio.run, serve())
            yield call_interruptibly(lambda: next(as_completed((value, served)))).result()
        finally:
            done.set_result(None)
            call_interruptibly(thread.shutdown)  # waits for the teardown
        served.result()
