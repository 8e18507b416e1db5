"""Marked tests under the plugins in the table :data:`ROWS`.

``tox run -e pytest-plugins`` installs the versions in that table. A row is skipped elsewhere,
unless its plugin is installed.
"""

import configparser
import re
import shutil
from importlib.metadata import PackageNotFoundError, distribution
from typing import NamedTuple

import pytest

from tests.support.programs import ROOT
from tests.support.suites import Suite


class Row(NamedTuple):
    plugin: str
    version: str
    usage: str
    """An option or a decorator."""
    result: str


ROWS = [
    Row("pytest-xdist", "3.9.0", "--dist=load", "take turns"),
    Row("pytest-xdist", "3.9.0", "--dist=loadscope", "take turns"),
    Row("pytest-xdist", "3.9.0", "--dist=loadfile", "take turns"),
    Row("pytest-xdist", "3.9.0", "--dist=loadgroup", "take turns"),
    Row("pytest-xdist", "3.9.0", "--dist=worksteal", "take turns"),
    Row("pytest-xdist", "3.9.0", "--dist=each", "take turns"),
    Row("pytest-rerunfailures", "16.7", "--reruns=1", "take turns"),
    Row("pytest-timeout", "2.4.0", "--timeout=120", "take turns"),
    Row("pytest-randomly", "5.1.0", "--randomly-seed=1", "take turns"),
    Row("pytest-asyncio", "1.5.0", "@pytest.mark.asyncio", "take turns"),
    Row("anyio", "4.17.0", "@pytest.mark.anyio", "take turns"),
    Row("pytest-django", "4.14.0", "@pytest.mark.django_db", "take turns"),
    Row("pytest-cov", "7.1.0", "--cov", "take turns"),
    Row("pytest-forked", "1.7.5", "--forked", "take turns"),
    Row("pytest-asyncio-cooperative", "0.40.0", "@pytest.mark.asyncio_cooperative", "fail"),
    Row("pytest-threadpool", "0.4.0", "--threadpool=2", "fail"),
]


def options_to_load(plugin: str) -> str:
    try:
        entry_points = distribution(plugin).entry_points.select(group="pytest11")
    except PackageNotFoundError:
        pytest.skip("tox run -e pytest-plugins installs the other pytest plugins")
    return " ".join(f"-p{each.name}" for each in entry_points)


SUITE = """
import fencedlock

port = one_of("port", [1])

@contextlib.contextmanager
def detecting_overlap(name):
    note("ran")
    try:
        os.mkdir(name)
    except FileExistsError:
        note("overlap")
        raise
    yield
    os.rmdir(name)

@many
@pytest.mark.fencedlock("db")
{decorator}
{define} test_marked(n):
    with detecting_overlap("db"):
        {sleep}(0.05)

{decorator}
{define} test_value(port):
    with detecting_overlap("port"):
        {sleep}(0.05)

@pytest.mark.fencedlock("lost")
{decorator}
{define} test_loss(pytestconfig):
    url = pytestconfig.option.fencedlock_url
    with fencedlock.connect(url, namespace="fencedlock-pytest") as client:
        client.force_release("lost")

{decorator}
{define} test_plain(): pass
"""

SETTINGS = "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3'}}"


def write_suite(suite: Suite, row: Row) -> None:
    decorator = row.usage if row.usage.startswith("@") else ""
    if row.plugin == "pytest-threadpool":
        decorator = "@pytest.mark.parallelizable('parameters')"
    is_async = "asyncio" in row.plugin or row.plugin == "anyio"
    code = SUITE.format(
        decorator=decorator,
        define="async def" if is_async else "def",
        sleep="await asyncio.sleep" if is_async else "time.sleep",
    )
    suite.write(code)
    (suite.folder / "settings.py").write_text(SETTINGS)


def options_of(row: Row) -> str:
    options = "" if row.plugin == "pytest-xdist" else options_to_load(row.plugin)
    if row.plugin == "pytest-django":
        options += " --ds=settings"
    return f"-rfE {options} {row.usage if row.usage.startswith('-') else ''}"


def with_result(result: str) -> pytest.MarkDecorator:
    found = [row for row in ROWS if row.result == result]
    return pytest.mark.parametrize("row", found, ids=[f"{row.plugin} {row.usage}" for row in found])


@with_result("take turns")
def test_marked_tests_take_turns_and_a_loss_is_an_error(row: Row, suite: Suite) -> None:
    write_suite(suite, row)
    shutil.copy(suite.folder / "test_it.py", suite.folder / "test_other.py")
    said = suite.start(f"-n2 {options_of(row)}").communicate()[0]
    copies = 4 if "each" in row.usage else 2
    assert re.search(rf" {11 * copies} passed, (\d+ warnings?, )?{copies} errors in", said), said
    assert said.count("has lost the resource 'lost'") >= copies
    assert suite.notes() == ["ran"] * 9 * copies


@with_result("fail")
def test_marked_tests_fail_without_running(row: Row, suite: Suite) -> None:
    write_suite(suite, row)
    said = suite.start(options_of(row)).communicate()[0]
    assert " 1 passed" in said, said
    assert len(re.findall(r"^(FAILED|ERROR) ", said, re.MULTILINE)) == 10
    assert "can't hold 'db' for this test, because another plugin runs it" in said
    assert "can't hold one_of('port') for this test" in said
    assert suite.notes() == []


def test_a_cooperative_test_fails_if_its_fixture_applies_the_marker(suite: Suite) -> None:
    said = suite.run(
        options_to_load("pytest-asyncio-cooperative"),
        """
        @pytest.fixture
        def database(request): request.node.add_marker(pytest.mark.fencedlock("db"))

        @pytest.mark.asyncio_cooperative
        async def test_it(database): pass
        """,
    )
    assert " 1 error in" in said
    assert "can't hold 'db' for this test" in said


def test_the_suite_detects_an_overlap(suite: Suite) -> None:
    code = SUITE.format(decorator="", define="def", sleep="time.sleep")
    code = code.replace('@pytest.mark.fencedlock("db")', "")
    code = code.replace("time.sleep(0.05)", "while 'overlap' not in open('notes').read(): pass")
    suite.run("-n2 --dist=each -k test_marked", code)
    assert "overlap" in suite.notes()


def test_a_forked_test_neither_hides_a_loss_nor_ends_a_shared_fixture(suite: Suite) -> None:
    said = suite.run(
        f"-rfE {options_to_load('pytest-forked')}",
        """
        port = one_of("port", [1])

        @shared_fixture
        def server():
            yield
            note("down")

        def test_first(server): pass

        @pytest.mark.forked
        def test_forked(server, port): note("forked")

        @pytest.mark.forked
        def test_requested(request): request.getfixturevalue("port")

        @pytest.mark.forked
        def test_late(request): request.applymarker(pytest.mark.fencedlock("db"))

        def test_last(server): note("last")
        """,
    )
    assert " 2 failed, 3 passed" in said
    assert "make the fixture an argument of the test" in said
    assert "this test does not hold 'db'" in said
    assert suite.notes() == ["forked", "last", "down"]


@pytest.mark.skipif(not (ROOT / "tox.ini").exists(), reason="tox.ini is not here")
def test_the_release_checks_install_the_versions_in_the_table() -> None:
    tox = configparser.ConfigParser()
    tox.read(ROOT / "tox.ini")
    required = tox["testenv:pytest-plugins"]["deps"].split()
    pinned = {each for each in required if "==" in each} - {"pytest==9.0.2"}
    assert {f"{row.plugin}=={row.version}" for row in ROWS} == pinned
    assert {row.result for row in ROWS} == {"take turns", "fail"}
