"""A test holds the resources of its markers and ``one_of`` fixtures, or else it fails.

``test_other_plugins.py`` repeats the main cases with real plugins.
"""

import re
from collections.abc import Callable
from textwrap import dedent
from xml.etree import ElementTree as ET

import pytest

from tests.support.fixture_types import ServerOf
from tests.support.servers import LockServer
from tests.support.suites import Suite
from tests.support.waiting import eventually

LOSE = """
import fencedlock

@pytest.fixture(scope="session")
def lose(fencedlock_url):
    def lose(prefix=""):
        with fencedlock.connect(fencedlock_url, namespace="fencedlock-pytest") as client:
            for lock in client.locks(prefix):
                client.force_release(lock.name)
    return lose
"""

LOSSES = """
port = one_of("port", [1])
account = one_of("account", [1], scope="class")

@pytest.fixture
def lose_before(lose): lose()

@pytest.fixture
def lose_after(lose):
    yield
    lose()

@pytest.mark.fencedlock("db")
def test_exclusive(lose): lose()

@pytest.mark.fencedlock(shared="db")
def test_shared(lose): lose()

@pytest.mark.fencedlock("gpu", permits=2)
@pytest.mark.parametrize("prefix", ["", "gpu (1 of 2)"])
def test_permit(prefix, lose): lose(prefix)

@pytest.mark.fencedlock("cache", "db")
def test_one_of_two(lose): lose("cache")

def test_value(port, lose): lose()

def test_requested_value(request, lose):
    request.getfixturevalue("port")
    lose()

@pytest.mark.fencedlock("db")
def test_in_teardown(lose_after): pass

@pytest.mark.xfail
@pytest.mark.fencedlock("db")
def test_expected_to_fail(lose):
    lose()
    assert False

@pytest.mark.fencedlock("db")
def test_in_setup(lose_before): note("ran")

def test_value_in_setup(port, lose_before): note("ran")

@pytest.mark.fencedlock("db")
class TestClass:
    def setup_class(cls): pass
    def test_kept(self, lose_after): pass
    def test_next(self): note("ran")

class TestValue:
    def test_kept(self, account, lose): lose()
    def test_next(self, account): note("ran")

class TestIndirect:
    def test_healthy(self, account): pass
    def test_last(self, lose): lose()

class TestRequestedAgain:
    def test_healthy(self, request): request.getfixturevalue("account")
    def test_kept(self, request, lose):
        request.getfixturevalue("account")
        lose()
    def test_next(self): note("ran")

class TestSkippedLast:
    def test_healthy(self, account): pass
    def test_healthy_so_far_as_is_known(self, lose): lose()
    @pytest.mark.skipif("True")
    def test_skipped(self): pass

@pytest.mark.fencedlock("db")
def test_healthy(port): pass
"""


def unsuccessful(output: str) -> list[str]:
    """Return the name of the test in each failure and error of a run with ``-rfE``."""
    return re.findall(r"^(?:FAILED|ERROR) test_it\.py::(.+?)(?: - .*)?$", output, re.MULTILINE)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("embedded", ""),
        ("embedded", "-n1"),
        ("postgresql", ""),
        ("etcd", ""),
    ],
)
def test_a_test_that_loses_a_resource_does_not_pass(
    kind: str, options: str, suite: Suite, server_of: ServerOf
) -> None:
    if kind != "embedded":
        suite.url = f"{server_of(kind).url}?namespace={suite.folder.name}"
    said = suite.run(f"-rfE --junitxml=results.xml {options}", LOSE + LOSSES)
    failed = unsuccessful(said)
    assert len(failed) == len(set(failed)) == 19, said
    assert not any("healthy" in name for name in failed)
    assert suite.notes() == []
    assert "has lost the resource 'cache', so another test" in said
    assert "has lost its value of one_of('port'), so another test" in said
    assert "a separate server as --fencedlock-url" in said
    results = ET.parse(suite.folder / "results.xml")
    assert len(results.findall(".//error") + results.findall(".//failure")) == 19


@pytest.mark.parametrize(
    ("options", "fixture"),
    [
        ("", "server"),
        ("-prerunfailures --reruns=2", "tmp_path"),
    ],
    ids=["beside the teardown of a shared fixture", "with reruns"],
)
def test_flushing_the_lock_server_fails_the_last_test(
    options: str, fixture: str, suite: Suite, own_server: Callable[[], LockServer]
) -> None:
    code = f"""
        import redis
        server = shared_fixture(lambda: 1, name="server")

        @pytest.mark.fencedlock("db")
        def test_it({fixture}, fencedlock_url):
            redis.Redis.from_url(fencedlock_url).flushall()
        """
    suite.url = own_server().url
    said = suite.run(options, code)
    assert " 1 passed, 1 error in" in said
    assert "has lost the resource 'db'" in said


@pytest.mark.parametrize("class_setup", ["", "def setup_class(cls): pass"], ids=["own", "kept"])
def test_a_test_does_not_pass_if_the_server_cannot_confirm(
    class_setup: str, suite: Suite, own_server: Callable[[], LockServer]
) -> None:
    suite.write(f"""
        @pytest.mark.fencedlock("db")
        class TestIt:
            {class_setup}
            def test_first(self):
                note("running")
                meet("end", 2)
            def test_next(self): pass
        """)
    server = own_server()
    suite.url = server.url
    run = suite.start("-x")
    eventually(suite.notes)
    server.kill()
    (suite.folder / "end" / "now").mkdir(parents=True)
    said = run.communicate()[0]
    assert " 1 passed, 1 error in" in said
    assert "did not confirm that this test held 'db' to the end" in said


LATE_HOOKS = """
import pytest

def pytest_runtest_setup(item):
    if item.name == "test_setup_hook":
        item.add_marker(pytest.mark.fencedlock("db"))

def pytest_runtest_call(item):
    if item.name == "test_call_hook":
        item.add_marker(pytest.mark.fencedlock("db"))
"""

LATE_MARKERS = """
import pytest

def note(word):
    with open("notes", "a") as file:
        print(word, 0, file=file)

@pytest.fixture
def database(request):
    request.applymarker(pytest.mark.fencedlock("db"))

def test_fixture(database): note("ran")
def test_setup_hook(): note("ran")
def test_call_hook(): note("ran")
def test_body(request): request.getfixturevalue("database")

@pytest.mark.xfail
def test_expected_to_fail(database): note("ran")

@pytest.mark.parametrize("marker", [pytest.param(0, marks=pytest.mark.fencedlock(shared="db"))])
def test_shared_becomes_exclusive(marker, database): note("ran")

@pytest.mark.fencedlock("db")
def test_already_held(database): pass
"""


@pytest.mark.parametrize(
    ("options", "summary"),
    [("", " 1 passed"), ("-k fixture", " 6 deselected")],
    ids=["with marked tests", "without marked tests"],
)
def test_a_marker_that_is_applied_too_late_fails_the_test(
    options: str, summary: str, suite: Suite
) -> None:
    (suite.folder / "conftest.py").write_text(LATE_HOOKS)
    (suite.folder / "test_it.py").write_text(LATE_MARKERS)  # which does not import fencedlock
    said = suite.start(f"-rfE {options}").communicate()[0]
    failed = unsuccessful(said)
    assert len(failed) == (1 if options else 6), said
    assert summary in said
    assert "test_already_held" not in failed
    assert said.count("does not hold 'db', because its markers changed") >= len(failed)
    assert suite.notes() == []


def test_a_test_whose_skip_marker_is_removed_does_not_run_without_its_lock(suite: Suite) -> None:
    (suite.folder / "conftest.py").write_text(
        dedent("""
        import pytest

        @pytest.hookimpl(wrapper=True)
        def pytest_runtest_setup(item):
            item.own_markers = [mark for mark in item.own_markers if mark.name != "skip"]
            return (yield)
        """)
    )
    said = suite.run(
        "", "@pytest.mark.skip\n@pytest.mark.fencedlock('db')\ndef test(): note('ran')"
    )
    assert "this test does not hold 'db'" in said
    assert suite.notes() == []


OWN_LOOP = """
import pytest
from _pytest.runner import runtestprotocol

def report(item, function):
    call = pytest.CallInfo.from_call(function, "call")
    item.ihook.pytest_runtest_logreport(
        report=item.ihook.pytest_runtest_makereport(item=item, call=call)
    )

def pytest_runtestloop(session):
    for item in session.items:
        {step}
    return True
"""

STEPS = {
    "hooks of the phases": "runtestprotocol(item)",
    "no hook": "report(item, lambda: item.function(*[1] * len(item.fixturenames)))",
}


@pytest.mark.parametrize("step", STEPS)
def test_a_plugin_with_its_own_loop_cannot_run_a_marked_test(step: str, suite: Suite) -> None:
    (suite.folder / "conftest.py").write_text(OWN_LOOP.format(step=STEPS[step]))
    said = suite.run(
        "-rfE",
        """
        port = one_of("port", [1])

        @pytest.mark.fencedlock("db")
        def test_marked(): note("ran")

        def test_value(port): note("ran")

        def test_plain(): pass
        """,
    )
    assert unsuccessful(said) == ["test_marked", "test_value"]
    assert "can't hold 'db' for this test, because another plugin runs it" in said
    assert "can't hold one_of('port') for this test" in said
    assert suite.notes() == []


def test_a_marked_test_fails_if_it_begins_during_another_test(suite: Suite) -> None:
    said = suite.run(
        "-rfE",
        """
        import threading

        @pytest.mark.fencedlock("db")
        def test_first(request):
            second = request.session.items.pop()
            arguments = {"item": second, "nextitem": request.node}
            thread = threading.Thread(target=second.ihook.pytest_runtest_protocol, kwargs=arguments)
            thread.start()
            thread.join()

        @pytest.mark.fencedlock("db")
        def test_second(): note("ran")
        """,
    )
    assert "test_second" in unsuccessful(said)
    assert "can't hold 'db' for this test, because another plugin runs it" in said
    assert suite.notes() == []


def test_marked_tests_of_every_kind_run_their_own_function(suite: Suite) -> None:
    (suite.folder / "conftest.py").write_text(
        dedent("""
        import pytest

        def pytest_collection_modifyitems(items):
            for item in items:
                item.add_marker(pytest.mark.fencedlock("db"))

        @pytest.hookimpl(wrapper=True, tryfirst=True)
        def pytest_runtest_protocol(item):
            if item.name == "test_wrapped":
                function = item.obj
                item.obj = lambda: function()
            return (yield)
        """)
    )
    said = suite.run(
        "--doctest-modules",
        """
        import unittest

        def documented():
            '''
            >>> note("doctest")
            '''

        def test_wrapped(): note("wrapped")

        class TestMethod:
            def setup_method(self): self.word = "method"
            def test_it(self): note(self.word)

        class TestUnit(unittest.IsolatedAsyncioTestCase):
            async def asyncSetUp(self): self.word = "unittest"
            async def test_it(self): note(self.word)
        """,
    )
    assert " 4 passed in" in said
    assert sorted(suite.notes()) == ["doctest", "method", "unittest", "wrapped"]


COUNT_REQUESTS = """
import pytest, redis

@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    url = item.config.option.fencedlock_url.partition('?')[0]
    def requests():
        calls = redis.Redis.from_url(url).info("commandstats")
        return sum(each["calls"] for name, each in calls.items() if "eval" in name)
    before = requests()
    result = yield
    with open("notes", "a") as file:
        print(f"{item.name}:{requests() - before} 0", file=file)
    return result
"""


def test_the_check_costs_at_most_one_request_for_each_resource(
    suite: Suite, own_server: Callable[..., LockServer]
) -> None:
    (suite.folder / "conftest.py").write_text(COUNT_REQUESTS)
    code = """
        port = one_of("port", [1])
        account = one_of("account", [1], scope="session")

        @pytest.mark.fencedlock("db")
        def test_connect(port): pass

        def test_unmarked(): pass

        @pytest.mark.fencedlock("db")
        def test_one(): pass

        @pytest.mark.fencedlock("db", shared="cache")
        def test_two(): pass

        @pytest.mark.fencedlock("gpu", permits=2)
        def test_permit(): pass

        def test_value(port): pass

        @pytest.mark.fencedlock("db")
        class TestClass:
            def setup_class(cls): pass
            def test_first(self): pass
            def test_middle(self): pass
            def test_last(self): pass

        def test_borrow(account): pass
        def test_borrowed(account): pass
        def test_unmarked_with_value(): pass
        def test_end(): pass
        """
    server = own_server(appendonly="yes")  # so that new connections do not look for a restart
    suite.url = f"{server.url}?ttl=3600"  # so that the heartbeat sends nothing
    assert " 13 passed in" in suite.run("", code)
    requests = dict(note.removeprefix("test_").split(":") for note in suite.notes())
    acquire = release = check = 1
    expected = {
        "unmarked": 0,
        "one": acquire + check + release,
        "two": 2 * (acquire + check + release),
        "permit": 2 * (acquire + release) + check,
        "value": 2 * (acquire + release) + check,
        "first": acquire + check,
        "middle": check,
        "last": release,
        "borrow": 2 * acquire + check,
        "borrowed": 2 * check,  # a value that a worker keeps is also checked before every test
        "unmarked_with_value": check,
    }
    assert {name: int(requests[name]) for name in expected} == expected
