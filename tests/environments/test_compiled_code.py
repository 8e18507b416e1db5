"""A body that was compiled with Cython or mypyc runs under its lock, or else is refused."""

import asyncio
import contextlib
import functools
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

import fencedlock.asyncio
from fencedlock import ConfigurationError, exclusive, limited, requires

pytestmark = pytest.mark.filterwarnings("ignore:coroutine 'async_generator' was never awaited")

CYTHON = ["Cython.Build.Cythonize", "-i", "-3"]
COMPILERS = {
    "cython": CYTHON,
    "cython_without_binding": [*CYTHON, "-X", "binding=False"],
    "mypyc": ["mypyc"],
}


@pytest.fixture(scope="module", params=COMPILERS)
def compiled(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The compiled module ``compiling``."""
    command = COMPILERS[request.param]
    if not (importlib.util.find_spec(command[0].partition(".")[0]) and shutil.which("cc")):
        pytest.skip("Cython, mypyc or a C compiler is not installed")
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        pytest.skip("the C headers of Python are not installed")
    folder = tmp_path_factory.mktemp("compiled")
    source = folder / f"by_{request.param}.py"
    text = Path(__file__).with_name("compiling.py").read_text()
    source.write_text(text.partition("# mypyc cannot")[0] if request.param == "mypyc" else text)
    quickly = {"CFLAGS": "-O0 -g0", "MYPYC_OPT_LEVEL": "0", "MYPYC_DEBUG_LEVEL": "0"}
    build = [sys.executable, "-m", *command, source.name]
    subprocess.run(build, cwd=folder, env=os.environ | quickly, check=True)
    source.unlink()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        return importlib.import_module(source.stem)


def deferred(compiled: Any) -> list[Any]:
    """Return the functions whose body runs only after the call: a coroutine, then generators."""
    kinds = ("coroutine", "generator", "async_generator")
    return [getattr(compiled, kind) for kind in kinds if hasattr(compiled, kind)]


def behind_a_decorator(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args: function(*args))


def finished(result: Any) -> Any:
    """Run a coroutine to its end, or read the only item of a generator."""

    async def read() -> Any:
        return [item async for item in result]

    if isinstance(result, Coroutine):
        return asyncio.run(result)
    if isinstance(result, AsyncIterator):
        return asyncio.run(read())[0]
    return [*result][0] if isinstance(result, Iterator) else result  # noqa: RUF015 - reads it all


def test_each_compiled_function_runs_under_its_lock_or_is_refused(
    compiled: Any, client: fencedlock.Client, name: str
) -> None:
    def outcome(decorator: Any, function: Any) -> object:
        try:
            return finished(decorator(function)(lambda: client.inspect(name).locked))
        except ConfigurationError as error:
            assert "acquire the lock inside the function" in str(error)
            return "refused"

    expected = {
        "by_cython": [True, True, True, True],
        "by_cython_without_binding": [True, "refused", "refused", "refused"],
        "by_mypyc": [True, True, "refused"],
    }[compiled.__name__]
    functions = [compiled.function, *deferred(compiled)]
    for decorator in exclusive(name, client=client), limited(name, 2, client=client):
        assert [outcome(decorator, function) for function in functions] == expected
        assert not client.inspect(name).locked


def test_a_compiled_body_behind_another_decorator_is_refused(
    compiled: Any, client: fencedlock.Client, name: str
) -> None:
    functions = [behind_a_decorator(function) for function in deferred(compiled)]
    functions.append(contextlib.contextmanager(compiled.generator))
    functions.extend(map(contextlib.asynccontextmanager, deferred(compiled)[2:]))
    for function in functions:
        with pytest.raises(ConfigurationError, match="would run without the lock"):
            exclusive(name, client=client)(function)(pytest.fail)
    assert not client.inspect(name).locked


def test_a_blocking_election_refuses_a_compiled_body(
    compiled: Any, client: fencedlock.Client, name: str
) -> None:
    election = fencedlock.Election(name, client=client)
    for function in deferred(compiled):
        with pytest.raises(ConfigurationError, match="only after the leadership has ended"):
            election.run(function)


def test_requires_refuses_a_compiled_generator(
    compiled: Any, client: fencedlock.Client, name: str
) -> None:
    for function in deferred(compiled)[1:]:
        with (
            fencedlock.RLock(name, client=client),
            pytest.raises(ConfigurationError, match="is a generator"),
        ):
            requires(name)(function)(pytest.fail)


def test_a_name_with_braces_is_filled_in_or_refused(
    compiled: Any, client: fencedlock.Client, name: str
) -> None:
    def probe() -> bool:
        return client.inspect(f"{name}/probe").locked

    decorator = exclusive(name + "/{probe.__name__}", client=client)
    if compiled.__name__ == "by_cython":
        assert asyncio.run(decorator(compiled.coroutine)(probe)) is True
    else:
        with pytest.raises(ConfigurationError, match="If a compiler hides the parameters"):
            decorator(compiled.coroutine)


def test_compiled_with_statements_hold_and_release_the_lock(
    compiled: Any, client: fencedlock.Client, name: str
) -> None:
    def is_locked() -> bool:
        return client.inspect(name).locked

    for lock in fencedlock.RLock(name, client=client), fencedlock.Semaphore(name, 2, client=client):
        assert compiled.with_statement(lock, is_locked) is True
        assert not is_locked()
    for task_lock in (
        fencedlock.asyncio.RLock(name, client=client),
        fencedlock.asyncio.Semaphore(name, 2, client=client),
    ):
        assert asyncio.run(compiled.async_with_statement(task_lock, is_locked)) is True
        assert not is_locked()
