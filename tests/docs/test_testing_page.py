"""The pytest examples and recipes of ``docs/howto/testing.rst``."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

import fencedlock
from tests.docs.pages import DOCS, Addresses, named_block, save_files
from tests.support.suites import Suite
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")

TESTING = DOCS / "howto" / "testing.rst"


@pytest.mark.slow
def test_the_example_tests_of_the_testing_page_pass(tmp_path: Path, short_folder: Path) -> None:
    page = DOCS / "howto" / "testing.rst"
    url = f"embedded://{short_folder}/testing"
    save_files(page, tmp_path, Addresses(embedded=url, redis="", etcd=""))
    _python, *arguments = named_block(page, "run-pytest").split()
    command = [sys.executable, *arguments, f"--fencedlock-url={url}"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "10 passed" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("databases", [2, 3])
def test_a_test_that_runs_alone_overlaps_with_no_other(databases: int, suite: Suite) -> None:
    (suite.folder / "conftest.py").write_text(named_block(TESTING, "share-all-tests"))
    before = f"""
        db = one_of("db", range({databases}), scope="session")
        port = one_of("a port", [1, 2])
        server = shared_fixture(lambda: 1, name="server")

        @pytest.fixture(autouse=True)
        def record(server, db, request):
            note("+" + request.node.originalname)
            time.sleep(0.02)
            yield
            note("-" + request.node.originalname)

        def test_together(): meet("workers", {databases})

        @many
        def test_port(port, n): pass
        """
    after = """
        @pytest.mark.fencedlock("cache")
        class TestClass:
            def setup_class(cls): pass

            @pytest.mark.fencedlock("a queue")
            def test_queue(self, port): pass

        @many
        def test_plain(n): pass
        """
    code = dedent(before) + named_block(TESTING, "run-alone") + dedent(after)
    assert " 57 passed in" in suite.run("-n3 --dist=each", code)
    running = []
    for note in suite.notes():
        if note.startswith("+"):
            running.append(note[1:])
        else:
            running.remove(note[1:])
        assert "test_restart" not in running or len(running) == 1


@pytest.mark.slow
def test_later_tests_wait_behind_a_test_that_runs_alone(suite: Suite) -> None:
    (suite.folder / "conftest.py").write_text(named_block(TESTING, "share-all-tests"))
    others = """
        @pytest.fixture(autouse=True)
        def record(request): note(request.node.name)
        def test_first(): meet("end", 2)
        def test_later(): pass
        """
    suite.write(named_block(TESTING, "run-alone") + dedent(others))
    suite.start("-k first")
    eventually(suite.notes)
    with fencedlock.connect(suite.url, namespace="fencedlock-pytest") as client:
        suite.start("-k restart")
        eventually(lambda: len(client.inspect("all tests").waiters) == 1)
        suite.start("-k later")
        eventually(lambda: len(client.inspect("all tests").waiters) == 2)
    (suite.folder / "end" / "now").mkdir(parents=True)
    for run in suite.runs:
        assert " 1 passed" in run.communicate()[0]
    assert suite.notes() == ["test_first", "test_restart", "test_later"]


@pytest.mark.slow
def test_a_hook_can_mark_the_tests_that_use_a_fixture(suite: Suite) -> None:
    (suite.folder / "conftest.py").write_text(named_block(TESTING, "mark-by-fixture"))
    code = """
        import fencedlock
        database = pytest.fixture(lambda: 1, name="database")

        @pytest.fixture(autouse=True)
        def record(fencedlock_url):
            with fencedlock.connect(fencedlock_url, namespace="fencedlock-pytest") as client:
                note(client.inspect("db").locked)

        def test_with(database): pass
        def test_without(): pass
        """
    assert " 2 passed in" in suite.run("", code)
    assert suite.notes() == ["True", "False"]


@pytest.mark.slow
def test_the_workers_of_two_django_runs_get_different_databases(suite: Suite) -> None:
    (suite.folder / "conftest.py").write_text(named_block(TESTING, "django-database"))
    (suite.folder / "settings.py").write_text(
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'shop'}}"
    )
    suite.write("""
        from django.db import connection

        @pytest.mark.django_db
        def test_it():
            connection.cursor().execute("CREATE TABLE orders (id integer)")
            note(connection.settings_dict["NAME"])
            meet("workers", 3)
        """)
    parallel = suite.start("-pdjango --ds=settings -n2 --dist=each")
    assert " 1 passed" in suite.start("-pdjango --ds=settings").communicate()[0]
    assert " 2 passed" in parallel.communicate()[0]
    assert sorted(suite.notes()) == ["test_shop_0", "test_shop_1", "test_shop_2"]
