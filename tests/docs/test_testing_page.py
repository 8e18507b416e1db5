"""The pytest examples and recipes of ``docs/howto/testing.rst``."""

import os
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


def test_the_example_tests_of_the_testing_page_pass(tmp_path: Path, short_folder: Path) -> None:
    page = DOCS / "howto" / "testing.rst"
    url = f"embedded://{short_folder}/testing"
    save_files(page, tmp_path, Addresses(embedded=url, redis="", etcd=""))
    _python, *arguments = named_block(page, "run-pytest").split()
    command = [sys.executable, *arguments, f"--fencedlock-url={url}"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "8 passed" in done.stdout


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


def test_a_run_under_fencedlock_run_starts_after_the_other_has_ended(suite: Suite) -> None:
    suite.write("""
        def test_it():
            note("begin")
            meet("end", 2)
            note("end")
        """)
    command = Addresses(suite.url, "", "").put_into(named_block(TESTING, "runs-take-turns"))
    environment = {key: value for key, value in os.environ.items() if "PYTEST" not in key}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    for _ in range(2):
        run = subprocess.Popen(
            command.split(), cwd=suite.folder, env=environment, text=True, process_group=0
        )
        suite.runs.append(run)
    with fencedlock.connect(suite.url) as client:
        eventually(lambda: suite.notes() and client.inspect("shop-tests").waiters)
    (suite.folder / "end" / "now").mkdir(parents=True)
    assert [run.wait() for run in suite.runs] == [0, 0]
    assert suite.notes() == ["begin", "end", "begin", "end"]


def test_the_workers_of_a_run_share_the_only_database_while_another_run_waits(
    suite: Suite, capfd: pytest.CaptureFixture[str]
) -> None:
    (suite.folder / "conftest.py").write_text(named_block(TESTING, "only-database"))
    suite.write("""
        def test_first():
            note("begin")
            meet("end", 3)
            note("end")

        def test_second(): note("second")
        """)
    first = suite.start("-n2 --dist=each -k first")
    eventually(lambda: len(suite.notes()) == 2)
    capfd.readouterr()
    second = suite.start("-k second")
    eventually(lambda: os.fstat(2).st_size or "second" in suite.notes())
    (suite.folder / "end" / "now").mkdir(parents=True)
    assert " 2 passed in" in first.communicate()[0]
    assert " 1 passed" in second.communicate()[0]
    assert suite.notes() == ["begin", "begin", "end", "end", "second"]
    assert "is waiting for a value of one_of('shop-database')" in capfd.readouterr().err


def test_a_test_waits_until_it_can_get_two_devices_at_once(suite: Suite) -> None:
    record = """
        @pytest.fixture(autouse=True)
        def record(gpus): note("+".join(gpus))
        """
    suite.write(named_block(TESTING, "two-devices") + dedent(record))
    with fencedlock.connect(suite.url) as client:
        gpus = fencedlock.BoundedSemaphore("gpus", 4, client=client)
        with gpus.permit(2):
            with gpus.permit():
                run = suite.start("")
                eventually(lambda: client.inspect("gpus").waiters)
                assert suite.notes() == ["cuda:3"]
            assert " 2 passed in" in run.communicate()[0]
    assert suite.notes() == ["cuda:3", "cuda:2+cuda:3"]
