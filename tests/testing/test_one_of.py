"""``one_of()`` with scopes, in real runs of pytest."""

import dataclasses
import enum
import os
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from fencedlock import ConfigurationError
from fencedlock.testing import one_of
from fencedlock.testing._choices import digest_of
from tests.support.fixture_types import ServerOf
from tests.support.suites import Suite
from tests.support.waiting import eventually

HOLDER = """
db = one_of("db", {arguments})

def test_it(db):
    note(db)
    while not os.path.exists(f"end-{{os.getpid()}}"):
        time.sleep(0.01)
"""


def start_holder(suite: Suite, arguments: str) -> None:
    """Start a run, and wait until it has a value."""
    count = len(suite.notes())
    suite.write(HOLDER.format(arguments=arguments))
    run = suite.start("")
    eventually(lambda: len(suite.notes()) > count or run.poll() is not None)


def end_holder(suite: Suite, number: int) -> None:
    run = suite.runs[number]
    (suite.folder / f"end-{run.pid}").touch()
    assert " 1 passed in" in run.communicate()[0]


def test_a_value_is_held_for_its_scope(suite: Suite) -> None:
    conftest = """
import fencedlock, pytest
from fencedlock.testing import one_of

SCOPES = {scope: scope for scope in ["function", "class", "module", "package", "session"]}
SCOPES["callable"] = lambda fixture_name, config: "module"
for name, scope in SCOPES.items():
    globals()[f"for_{name}"] = one_of(name, [1], scope=scope, timeout=30)

@pytest.fixture(autouse=True)
def tokens(
    for_function, for_class, for_module, for_package, for_session, for_callable, fencedlock_url
):
    with fencedlock.connect(fencedlock_url, namespace="fencedlock-pytest") as client:
        for name in SCOPES:
            (lock,) = client.locks(f"{name} (value")
            with open("notes", "a") as file:
                print(f"{name}:{lock.token_number} 0", file=file)
"""
    tests = "class TestA:\n def test_1(self): pass\n def test_2(self): pass\nclass TestB(TestA): 0"
    for package in (suite.folder / "one", suite.folder / "two"):
        package.mkdir()
        (package / "__init__.py").touch()
        (package / "conftest.py").write_text(conftest)
        (package / "test_a.py").write_text(tests)
        (package / "test_b.py").write_text(tests)
    assert " 16 passed in" in suite.start("").communicate()[0]
    holds = [note.partition(":")[0] for note in set(suite.notes())]
    expected = {"function": 16, "class": 8, "module": 4, "callable": 4, "package": 2, "session": 1}
    assert {name: holds.count(name) for name in holds} == expected


@pytest.mark.parametrize("scope", ["", ", scope='session'"], ids=["function", "session"])
def test_runs_with_different_lists_get_different_values(scope: str, suite: Suite) -> None:
    for choices in ("[1, 2]", "(2, 1,)", "['1', '2', '3']"):
        start_holder(suite, choices + scope)
    assert suite.notes() == ["1", "2", "3"]
    said = suite.run("", HOLDER.format(arguments=f"[2, 3], timeout=0.1{scope}"))
    assert "all values of one_of('db') are in use" in said
    assert f"pid {suite.runs[1].pid}" in said
    end_holder(suite, 0)  # this run has started the embedded server
    start_holder(suite, f"[3, 2, 1, 0]{scope}")
    assert suite.notes()[3:] == ["1"]
    end_holder(suite, 1)


@pytest.mark.parametrize("choices", ["[1]", "[1, 2]"])
def test_the_value_of_a_killed_run_becomes_free(choices: str, suite: Suite) -> None:
    start_holder(suite, "[7, 8, 9], scope='session'")  # keeps the server running
    start_holder(suite, f"{choices}, scope='session'")
    suite.runs[-1].kill()
    suite.runs[-1].wait()
    start_holder(suite, "[1], scope='session', timeout=0")
    assert suite.notes() == ["7", "1", "1"]


def test_the_replacement_of_a_killed_worker_gets_its_value(suite: Suite) -> None:
    said = suite.run(
        "-n1",
        """
        db = one_of("db", [1], scope="session", timeout=15)  # less than a lease

        @many
        def test_it(db, n):
            if n == 2:
                os.kill(os.getpid(), 9)
        """,
    )
    assert " 1 failed, 7 passed in" in said


@pytest.mark.parametrize("mode", ["load", "worksteal", "loadscope", "each"])
def test_more_workers_than_values_take_turns(mode: str, suite: Suite) -> None:
    said = suite.run(
        f"-n3 --dist={mode} -pasyncio",
        """
        import pytest_asyncio
        db = one_of("db", [1], scope="session")

        @pytest_asyncio.fixture(scope="session", loop_scope="session")
        async def app(db):
            with alone(f"db{db}"):
                yield

        @pytest.mark.fencedlock("a cache")
        class TestA:
            def setup_class(cls): pass
            def test_without(self): pass
            def test_with(self, app): pass

        class TestB(TestA): ...

        @many
        @pytest.mark.asyncio
        @pytest.mark.fencedlock("a cache", "z")
        async def test_it(app, n): pass
        """,
    )
    assert f" {36 if mode == 'each' else 12} passed in" in said


@pytest.mark.parametrize("options", ["", "-n1"])
@pytest.mark.parametrize("test", ["(db): pass", "(request): request.getfixturevalue('db')"])
def test_a_worker_reports_on_stderr_that_it_waits_for_a_value(
    options: str, test: str, suite: Suite, capfd: pytest.CaptureFixture[str]
) -> None:
    start_holder(suite, "[1], scope='session'")
    suite.write(f"db = one_of('db', [1], scope='session')\ndef test_it{test}")
    capfd.readouterr()
    waiter = suite.start(options)
    eventually(lambda: os.fstat(2).st_size)  # reading would race with the worker's write
    end_holder(suite, 0)
    assert " 1 passed in" in waiter.communicate()[0]
    assert "test_it is waiting for a value of one_of('db')" in capfd.readouterr().err


def test_only_the_first_test_of_a_scope_waits_for_the_timeout(suite: Suite) -> None:
    """If every test waited, the run would exceed the timeout of this test."""
    start_holder(suite, "[1], scope='session'")
    said = suite.run(
        "--tb=line",
        """
        db = one_of("db", [1], scope="session", timeout=2)

        @pytest.mark.parametrize("n", range(200))
        def test_it(db, n): pass

        class TestOverride:
            @pytest.fixture
            def db(self): pass
            def test_it(self, db): pass
        """,
    )
    assert " 1 passed, 200 errors in" in said


DEADLOCKS = {
    "two pools": """
        a, b = one_of("a", [1], scope="session"), one_of("b", [1], scope="session")
        def test_one(request, worker_id):
            request.getfixturevalue("a" if worker_id == "gw0" else "b")
            meet("workers", 2)
        def test_both(a, b): pass
        """,
    "a marker": """
        db = one_of("db", [1], scope="session")
        def test_one(request, worker_id):
            if worker_id == "gw0":
                request.getfixturevalue("db")
            meet("has the value", 2)
            if worker_id == "gw0":
                meet("has the cache", 2)
        @pytest.mark.fencedlock("cache")
        def test_both(request):
            meet("has the cache", 2)
            request.getfixturevalue("db")
        """,
    "its own value": """
        a, b = one_of("db", [1, 2], scope="session"), one_of("db", [1])
        def test_one(a): meet("workers", 2)
        def test_both(b): pass
        """,
}


@pytest.mark.parametrize("cause", DEADLOCKS)
def test_a_deadlock_fails_the_test_that_waits_for_a_value(cause: str, suite: Suite) -> None:
    said = suite.run("-n2 --dist=each", DEADLOCKS[cause])
    assert "are in use, and waiting would deadlock" in said


def test_a_long_wait_for_a_running_worker_is_not_a_deadlock(suite: Suite) -> None:
    said = suite.run(
        "-n3 --dist=each",
        """
        from fencedlock.testing._waiting import CHECK_SECONDS, CONFIRMATIONS
        a, b = one_of("a", [1, 2], scope="session"), one_of("b", [1], scope="session")

        def test_begin(): meet("workers", 3)

        def test_it(a, b):
            with contextlib.suppress(FileExistsError):
                os.mkdir("first")
                time.sleep(CHECK_SECONDS * (CONFIRMATIONS + 3))
        """,
    )
    assert " 6 passed in" in said


@pytest.mark.parametrize(("fixtures", "setups"), [("server, app", 1), ("app, server", 2)])
def test_the_worker_that_owns_a_shared_fixture_releases_its_value(
    fixtures: str, setups: int, suite: Suite
) -> None:
    said = suite.run(
        "-n2 --dist=each",
        f"""
        db = one_of("db", [1], scope="session")

        @pytest.fixture(scope="session")
        def app(db):
            with alone("db"):
                yield

        @shared_fixture
        def server():
            note("up")
            yield
            note("down")

        def test_it({fixtures}): pass
        """,
    )
    assert " 2 passed in" in said
    assert suite.notes() == ["up", "down"] * setups


def test_no_test_runs_after_the_value_is_lost(suite: Suite) -> None:
    said = suite.run(
        "",
        """
        import fencedlock
        db = one_of("db", [1, 2], scope="class")

        class TestLoss:
            def test_flush(self, db, fencedlock_url):
                with fencedlock.connect(fencedlock_url, namespace="fencedlock-pytest") as client:
                    for lock in client.locks():
                        client.force_release(lock.name)

            def test_next(self, db): note("next")
            def test_indirect(self): note("indirect")

        def test_another_scope(db): note("another")
        """,
    )
    assert said.count("this worker has lost its value of one_of('db')") >= 2
    assert suite.notes() == ["another"]


def test_a_suspended_run_fails_if_another_run_has_its_value(suite: Suite) -> None:
    suite.write(HOLDER.format(arguments="[1], scope='session'") + "def test_next(db): note(db)")
    first = suite.start(f"-prerunfailures --reruns=1 --fencedlock-url={suite.url}?ttl=3")
    eventually(suite.notes)
    first.send_signal(signal.SIGSTOP)
    start_holder(suite, "[1], scope='session'")
    (suite.folder / f"end-{first.pid}").touch()
    first.send_signal(signal.SIGCONT)
    assert " 2 errors" in first.communicate()[0]
    assert suite.notes() == ["1", "1"]


@pytest.mark.parametrize("kind", ["postgresql", "etcd"])
@pytest.mark.parametrize(
    "test",
    [
        partial(test_the_replacement_of_a_killed_worker_gets_its_value),
        partial(test_a_deadlock_fails_the_test_that_waits_for_a_value, "a marker"),
        partial(test_no_test_runs_after_the_value_is_lost),
    ],
    ids=lambda test: test.func.__name__.removeprefix("test_"),
)
def test_one_of_works_on_other_servers(
    test: Callable[[Suite], None], kind: str, suite: Suite, server_of: ServerOf
) -> None:
    # These servers keep the value of a killed worker until its lease ends.
    suite.url = f"{server_of(kind).url}?namespace={suite.folder.name}&ttl=8"
    test(suite)


@dataclasses.dataclass
class Account:
    user: str


def test_choices_are_identified_by_their_contents() -> None:
    assert digest_of({"a": [1], "b": {0, 8}}) == digest_of({"b": {8, 0}, "a": (1,)})
    different = [Account("a"), Account("b"), Path("a"), b"a", None, "a,b", ["a", "b"], ["b", "a"]]
    assert len(set(map(digest_of, different))) == len(different)


def test_an_enum_member_is_the_same_choice_as_the_value_that_it_equals() -> None:
    browser = enum.Enum("browser", {"FIREFOX": "firefox"}, type=str)
    assert digest_of([*browser]) == digest_of(["firefox"])


def test_a_choice_that_other_processes_cannot_recognize_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match="list names or numbers"):
        one_of("db", [{"connection": object()}])


def test_an_unknown_scope_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match="no scope 'worker'"):
        one_of("db", [1], scope="worker")
