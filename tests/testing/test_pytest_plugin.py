"""The pytest plugin: ``shared_fixture``, the ``fencedlock`` marker and ``fencedlock_client``.

Each test starts real pytest runs, which record their events in a file.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from functools import partial

import pytest

from tests.support.fixture_types import ServerOf
from tests.support.servers import LockServer
from tests.support.suites import Suite
from tests.support.waiting import eventually


@pytest.fixture
def postgresql_suite(suite: Suite, server_of: ServerOf) -> Suite:
    """A suite whose lock server is PostgreSQL."""
    suite.url = f"{server_of('postgresql').url}?namespace={suite.folder.name}"
    return suite


@pytest.mark.parametrize("options", ["-n2", "-n4", "-n4 --dist=worksteal", "-n0", ""])
@pytest.mark.expensive(cases=2)
def test_a_shared_fixture_is_set_up_once_and_torn_down_last(options: str, suite: Suite) -> None:
    said = suite.run(
        options,
        """
        @shared_fixture
        async def server(tmp_path_factory):
            note("up")
            yield {"port": 7}
            note("down")

        @shared_fixture(pickle=True)
        def schema(server):
            return {server["port"]}

        @shared_fixture
        def broken():
            raise OSError("no room")

        @many
        def test_broken(broken, n): pass

        @many
        @pytest.mark.fencedlock("db")
        def test_it(schema, server, n):
            with alone("db"):
                assert schema == {7}
                note("use")
        """,
    )
    assert "8 passed, 8 errors" in said
    assert said.count('raise OSError("no room")') >= 8
    assert sorted(suite.notes()[:-1]) == ["up", *["use"] * 8]
    assert suite.notes()[-1] == "down"


FAILURES = {
    "error": "raise OSError('the image could not be pulled')",
    "timeout": "pytest.fail('Timeout')",
    "value": "note('up'); yield object(); note('down'); return",
}


@pytest.mark.parametrize(
    ("failure", "options"),
    [
        ("error", ""),
        *[(failure, "-n2") for failure in FAILURES],
    ],
)
def test_a_rerun_sets_up_a_failed_shared_fixture_again(
    failure: str, options: str, suite: Suite
) -> None:
    said = suite.run(
        f"{options} -prerunfailures --reruns=1",
        f"""
        import fencedlock

        @shared_fixture
        def container():
            if not os.path.exists("failed"):
                os.mkdir("failed")
                {FAILURES[failure]}
            note("up")
            yield
            note("down")

        @many
        @pytest.mark.fencedlock("db")
        def test_it(container, fencedlock_url, n):
            with fencedlock.connect(fencedlock_url, namespace="fencedlock-pytest") as client:
                assert client.inspect("db").locked
        """,
    )
    assert " 8 passed, 1 rerun in" in said
    assert suite.notes() == ["up", "down"] * (2 if failure == "value" else 1)


@pytest.mark.parametrize("kind", ["shared_fixture", "pytest.fixture(scope='session')"])
def test_a_rerun_sets_up_the_failed_dependency_of_a_shared_fixture(kind: str, suite: Suite) -> None:
    said = suite.run(
        "-prerunfailures --reruns=1",
        f"""
        @{kind}
        def container():
            note("try")
            with contextlib.suppress(FileExistsError):
                os.mkdir("first")
                raise OSError("the image could not be pulled")

        @pytest.fixture(scope="session")
        def engine(container): pass

        @shared_fixture
        def schema(engine): note("migrate")

        @many
        def test_it(schema, n): pass
        """,
    )
    assert " 8 passed, 1 rerun in" in said
    assert suite.notes() == ["try", "try", "migrate"]


def test_a_timeout_cancels_the_setup_of_an_async_shared_fixture(suite: Suite) -> None:
    said = suite.run(
        "-prerunfailures --reruns=1 -ptimeout --timeout=600",
        """
        import signal, threading

        @shared_fixture
        async def container():
            note("try")
            with contextlib.suppress(FileExistsError):
                os.mkdir("first")
                signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)  # the timeout
                await asyncio.Event().wait()

        def test_it(container): pass
        """,
    )
    assert " 1 passed, 1 rerun in" in said
    assert suite.notes() == ["try", "try"]


@pytest.mark.parametrize(("end", "outcome"), [("skip", "skipped"), ("fail", "error")])
def test_the_next_worker_sets_up_a_shared_fixture_that_failed_or_was_skipped(
    end: str, outcome: str, suite: Suite
) -> None:
    said = suite.run(
        "-n3 --dist=each",
        f"""
        @shared_fixture
        def container():
            note("try")
            with contextlib.suppress(FileExistsError):
                os.mkdir("first")
                pytest.{end}("no Docker")

        def test_it(container): pass
        """,
    )
    assert f" 2 passed, 1 {outcome} in" in said
    assert suite.notes() == ["try", "try"]


def test_shared_permits_and_one_of_work_across_workers(suite: Suite) -> None:
    said = suite.run(
        "-n3 --dist=each",
        """
        import fencedlock
        browser = one_of("browser", ["a", "b"])

        @pytest.mark.fencedlock(shared=["db"])
        def test_read(fencedlock_client):
            with fencedlock.Lock("of this worker", client=fencedlock_client).within(0):
                meet("readers", 3)

        @pytest.mark.fencedlock("gpu", permits=2)
        def test_two():
            os.makedirs(f"gpu/{os.getpid()}")
            meet("two", 2)
            time.sleep(0.1)
            assert len(os.listdir("gpu")) <= 2
            os.rmdir(f"gpu/{os.getpid()}")

        @many
        def test_browser(browser, n):
            with alone(browser): pass
        """,
    )
    assert " 30 passed in" in said


@pytest.mark.parametrize("where", ["set-up", "test", "teardown"])
def test_the_run_continues_when_a_worker_is_killed(where: str, suite: Suite) -> None:
    said = suite.run(
        "-n4",
        f"""
        def may_die(where):
            note(where)
            if where == {where!r}:
                with contextlib.suppress(FileExistsError):
                    os.mkdir("killed")
                    os.kill(os.getpid(), 9)

        @shared_fixture
        def maker():
            may_die("set-up")
            yield os.getpid()

        @many
        @pytest.mark.fencedlock("db", timeout=25)  # less than a lease
        def test_it(maker, request, n):
            request.addfinalizer(lambda: may_die("teardown"))
            may_die("test")
        """,
    )
    assert f"1 failed, {7 + (where == 'teardown')} passed" in said
    assert suite.notes().count("set-up") in (
        2,
        3,
    )  # a new worker may come after all others have left
    times, place = (suite.folder / "notes").read_text().split()[1::2], suite.notes().index(where)
    print(f"went on after {float(times[place + 1]) - float(times[place]):.2f} s")


def test_a_shared_fixture_is_set_up_again_after_its_worker_dies(suite: Suite) -> None:
    said = suite.run(
        "-n2 --dist=each --max-worker-restart=0",
        """
        @shared_fixture
        def maker():
            return os.getpid()

        def test_first(maker, pytestconfig):
            meet("users", 2)
            if maker == os.getpid():
                os.kill(maker, 9)
            import fencedlock, psutil
            with contextlib.suppress(psutil.NoSuchProcess):
                dying = psutil.Process(maker)
                while dying.status() != psutil.STATUS_ZOMBIE or dying.num_threads() > 1:
                    time.sleep(0.01)
            url = pytestconfig.getoption("--fencedlock-url")
            if not url.startswith("embedded"):  # On other servers, only the lease shows the death.
                with fencedlock.connect(url, namespace="fencedlock-pytest") as client:
                    while any(info.name.endswith("::maker") for info in client.locks()):
                        time.sleep(0.1)

        def test_second(maker):
            assert maker == os.getpid()
        """,
    )
    assert "1 failed, 2 passed" in said


def test_runs_on_two_hosts_share_locks_and_fixtures(suite: Suite) -> None:
    elsewhere = ("unshare", "--net", "--pid", "--fork", "--mount-proc")
    if subprocess.run(" ".join((*elsewhere, "true")), shell=True).returncode:
        pytest.skip("only root can make a second host")
    suite.write("""
        @shared_fixture
        def server():
            note("up")

        def test_begin(server):
            meet("workers", 4)

        @many
        @pytest.mark.fencedlock("db")
        def test_it(n):
            with alone("db"): pass
        """)
    first = suite.start("-n2 --dist=each --fencedlock-run-id=7")
    eventually(suite.notes)
    for run in (suite.start("-n2 --dist=each --fencedlock-run-id=7", elsewhere), first):
        assert " 18 passed in" in run.communicate()[0]
    assert suite.notes() == ["up"]


@pytest.mark.parametrize("options", ["", "-n1"])
def test_a_finished_run_says_that_it_waits_for_another_run_with_its_id(
    options: str, suite: Suite, capfd: pytest.CaptureFixture[str]
) -> None:
    suite.write("""
        server = shared_fixture(lambda: note("up"), name="server")
        def test_short(server): meet("both", 2)

        def test_long(server):
            meet("both", 2)
            meet("end", 2)
        """)
    suite.start(f"{options} -k short --fencedlock-run-id=7")
    eventually(suite.notes)
    capfd.readouterr()
    suite.start("-k long --fencedlock-run-id=7")
    eventually(lambda: os.fstat(2).st_size)  # reading would race with the run's write
    (suite.folder / "end" / "now").mkdir(parents=True)
    for run in suite.runs:
        assert " 1 passed" in run.communicate()[0]
    assert capfd.readouterr().err.count("runs with the run id '7' have finished") == 1


def test_a_worker_waits_silently_for_the_workers_of_its_own_run(
    suite: Suite, capfd: pytest.CaptureFixture[str]
) -> None:
    code = """
        import fencedlock
        server = shared_fixture(lambda: os.getpid(), name="server")

        def test_it(server, fencedlock_url):
            meet("workers", 2)
            with fencedlock.connect(fencedlock_url, namespace="fencedlock-pytest") as client:
                while server != os.getpid() and not any(i.locked for i in client.locks("waiting/")):
                    time.sleep(0.01)
        """
    assert " 2 passed in" in suite.run("-n2 --dist=each", code)
    assert "waiting" not in capfd.readouterr().err


@pytest.mark.parametrize("options", ["-n2 -x", "-n2", ""])
def test_a_run_that_ends_early_tears_down_shared_fixtures(options: str, suite: Suite) -> None:
    suite.write("""
        @shared_fixture
        def server():
            yield
            note("down")

        @many
        @pytest.mark.fencedlock("db")
        def test_it(server, pytestconfig, n):
            note("use")
            assert not pytestconfig.option.maxfail
            time.sleep(600)
        """)
    run = suite.start(options)
    if "-x" not in options:
        eventually(suite.notes)
        os.killpg(run.pid, signal.SIGINT)
    run.communicate()
    assert suite.notes()[-1] == "down"


@pytest.mark.parametrize(
    ("end", "options"),
    [
        ("pytest.exit('the service is down')", ""),
        ("pytest.exit('the service is down')", "--dist=worksteal"),
        ("pytest.exit('the service is down', returncode=1)", ""),
        ("assert False", "--stepwise"),
    ],
)
def test_all_workers_stop_if_a_shared_fixtures_worker_stops_early(
    end: str, options: str, suite: Suite
) -> None:
    """If the other workers ran the whole suite, this test would time out."""
    suite.run(
        f"-n2 {options}",
        f"""
        made_here = []

        @shared_fixture
        def server():
            made_here.append(True)
            yield
            note("down")

        @pytest.mark.parametrize("n", range(2000))
        def test_it(server, n):
            meet("workers", 2)
            if made_here:
                {end}
            time.sleep(0.2)
        """,
    )
    assert suite.notes() == ["down"]


@pytest.mark.parametrize("options", ["-n2 --dist=loadscope", "-n2", "-n3 --dist=each"])
def test_a_mark_covers_the_set_up_and_teardown_of_its_class(options: str, suite: Suite) -> None:
    said = suite.run(
        options,
        """
        def test_begin():
            pass

        @pytest.mark.fencedlock("db")
        class Base:
            @classmethod
            def setup_class(cls):
                os.mkdir("db")

            @classmethod
            def teardown_class(cls):
                os.rmdir("db")

            @many
            def test_rows(self, n):
                time.sleep(0.05)

            @pytest.mark.fencedlock("a cache", timeout=0)  # it is taken with "db"
            @pytest.mark.fencedlock("z")
            def test_more(self):
                with alone("a cache"), alone("z"): pass

        class TestOrders(Base): ...
        class TestUsers(Base): ...

        @many
        @pytest.mark.fencedlock("a cache", "db")
        def test_both(n):
            with alone("a cache"), alone("db"): pass
        """,
    )
    assert f" {27 * (3 if 'each' in options else 1)} passed in" in said


@pytest.mark.parametrize(("fixture", "holds"), [("database", 1), ("tmp_path", 8)])
def test_a_module_mark_locks_across_tests_only_with_a_module_fixture(
    fixture: str, holds: int, suite: Suite
) -> None:
    said = suite.run(
        "",
        f"""
        import fencedlock
        pytestmark = pytest.mark.fencedlock("db")

        @pytest.fixture(scope="module")
        def database(): pass

        @many
        def test_it({fixture}, fencedlock_url, n):
            with fencedlock.connect(fencedlock_url, namespace="fencedlock-pytest") as client:
                note(client.inspect("db").token_number)
        """,
    )
    assert " 8 passed in" in said
    assert len(set(suite.notes())) == holds


def test_the_plugin_works_with_timeout_asyncio_reruns_and_freezegun(suite: Suite) -> None:
    said = suite.run(
        "-n2 --dist=each -ptimeout -pasyncio -prerunfailures",
        """
        import freezegun, pytest_asyncio

        @shared_fixture
        def server():
            note("up")

        @pytest_asyncio.fixture
        async def connection():
            with alone("db"):
                yield

        @pytest.mark.fencedlock("db")
        @pytest.mark.flaky(reruns=1)
        @pytest.mark.asyncio
        async def test_again(connection, request):
            assert request.node.execution_count == 2

        def test_frozen(request):
            with freezegun.freeze_time("2000-01-01"):
                request.getfixturevalue("server")
            meet("workers", 2)

        @pytest.mark.fencedlock("db")
        @pytest.mark.timeout(7)
        def test_the_wait_does_not_count():
            time.sleep(4)
        """,
    )
    assert " 6 passed, 2 rerun" in said
    assert suite.notes() == ["up"]


def test_a_timeout_names_the_holding_test_and_misuse_is_reported(suite: Suite) -> None:
    suite.write("""
        @pytest.mark.fencedlock("db")
        def test_holder():
            note("use")
            time.sleep(600)

        @pytest.mark.fencedlock("db", timeout=datetime.timedelta(seconds=0.1))
        def test_waiter(): pass

        @pytest.mark.fencedlock(permit=2)
        def test_wrong(): pass

        engine = pytest.fixture(lambda: 1, scope="session", params="ab", name="engine")
        url = shared_fixture(lambda engine: engine, name="url")
        def test_with_parameters(engine, url): pass
        """)
    suite.start("-k holder")
    eventually(suite.notes)
    said = suite.start("-k test_w").communicate()[0]
    assert "waiting for lock 'db': held by pid " in said
    assert "(label 'test_it.py::test_holder') since " in said
    assert "'engine' is parametrized" in said
    assert "fencedlock() got an unexpected keyword argument 'permit'" in said


def test_fencedlock_client_is_the_default_in_tests_and_subprocesses(suite: Suite) -> None:
    said = suite.run(
        "",
        """
        import fencedlock, subprocess, sys

        @pytest.mark.parametrize("n", "12")
        def test_it(fencedlock_client, n):
            program = "import fencedlock; exit(7 * fencedlock.RLock('x').locked())"
            with fencedlock.RLock("x"):
                assert subprocess.call([sys.executable, "-c", program]) == 7
            fencedlock.configure("memory://")

        source, target = one_of("db", [1, 2]), one_of("db", [1, 2])
        def test_two(source, target): pass
        """,
    )
    assert " 2 passed, 1 error" in said
    assert "for the same pool, one_of('db')" in said


def test_only_the_first_test_waits_for_an_unreachable_server(suite: Suite) -> None:
    """If every test waited, the run would exceed the timeout of this test."""
    said = suite.run(
        "--fencedlock-url=redis://127.0.0.1:1",
        """
        @pytest.mark.fencedlock("db")
        @pytest.mark.parametrize("n", range(30))
        def test_it(n): pass
        """,
    )
    assert " 30 errors" in said


def test_the_error_suggests_fencedlock_url_if_no_server_can_start(suite: Suite) -> None:
    said = suite.run(
        "--tb=line --fencedlock-url=embedded://" if sys.platform == "win32" else "--tb=line",
        """
        import sys
        sys.exec_prefix = "/nowhere"  # embedded:// refuses at the same point as on Windows

        @pytest.mark.fencedlock("db")
        def test_mark(): pass

        def test_client(fencedlock_client): pass

        def test_other(): pass
        """,
    )
    assert " 1 passed, 2 errors" in said
    assert said.count("another lock server, pass --fencedlock-url=URL") >= 2


@pytest.mark.parametrize(
    "test",
    [
        partial(test_a_shared_fixture_is_set_up_once_and_torn_down_last, "-n2"),
        partial(test_shared_permits_and_one_of_work_across_workers),
        partial(test_a_shared_fixture_is_set_up_again_after_its_worker_dies),
        partial(
            test_all_workers_stop_if_a_shared_fixtures_worker_stops_early, "pytest.exit('down')", ""
        ),
        partial(test_a_timeout_names_the_holding_test_and_misuse_is_reported),
    ],
    ids=lambda test: test.func.__name__.removeprefix("test_"),
)
def test_the_plugin_works_on_postgresql(
    test: Callable[[Suite], None], postgresql_suite: Suite
) -> None:
    test(postgresql_suite)


@pytest.mark.parametrize("server_kind", ["quorum"])
def test_a_quorum_rejects_only_shared_permits_and_one_of(suite: Suite, backend: LockServer) -> None:
    url = backend.url
    suite.url = f"{url}{'&' if '?' in url else '?'}namespace={suite.folder.name}"
    said = suite.run(
        "--tb=line",
        """
        from fencedlock.testing import lose
        import fencedlock

        browser = one_of("browser", ["a", "b"])
        def test_choice(browser): pass

        @pytest.mark.fencedlock(shared="db")
        def test_reader(): pass

        @pytest.mark.fencedlock("db", permits=2)
        def test_permit(): pass

        @pytest.mark.fencedlock("db")
        def test_alone(fencedlock_client):
            with pytest.raises(fencedlock.NotOwnedError):
                lose("db")
            with pytest.raises(fencedlock.LockLostError), fencedlock.RLock("x"):
                lose("x")
        """,
    )
    assert " 1 passed, 3 errors" in said
    assert said.count("a quorum does not support shared=, permits= and one_of(), which") >= 3


MARKED = "@pytest.mark.fencedlock('db')\ndef test_it(): pass"
WITH_CLIENT = "def test_it(fencedlock_client): pass"


@pytest.mark.parametrize(
    ("options", "code", "is_ignored"),
    [
        ("", WITH_CLIENT, True),
        ("--fencedlock-url=memory://", WITH_CLIENT, False),
        ("--fencedlock-url=embedded://", WITH_CLIENT, False),
        ("-n1", MARKED, True),
        ("", "def test_it(): pass", False),
    ],
    ids=["client", "chosen", "default chosen", "xdist", "unused"],
)
def test_the_plugin_reports_an_ignored_fencedlock_url_variable(
    options: str, code: str, is_ignored: bool, suite: Suite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FENCEDLOCK_URL", "memory://S3cret")
    suite.url = ""
    said = suite.run(f"-q -Werror {options}", code)
    assert "1 passed" in said
    assert said.count("ignored FENCEDLOCK_URL") == is_ignored
    assert "S3cret" not in said


def test_a_marked_test_says_for_whom_it_waits(suite, capfd):
    suite.write("""
        @pytest.mark.fencedlock("db")
        def test_first():
            note("holding")
            time.sleep(600)

        @pytest.mark.fencedlock("db")
        def test_second(): pass
    """)
    suite.start("-k first")
    eventually(suite.notes)
    suite.start("-k second")
    said = eventually(lambda: capfd.readouterr().err)
    assert "test_second is waiting for 'db', held by pid" in said
    assert "label 'test_it.py::test_first'" in said
    command = said.partition("To inspect: ")[2].replace(
        " fencedlock", f" {sys.executable} -m fencedlock"
    )
    assert "label: test_it.py::test_first" in subprocess.getoutput(command)
