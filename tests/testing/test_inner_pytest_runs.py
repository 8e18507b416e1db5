"""A test that starts pytest, which needs what the run of that test holds."""

from textwrap import dedent

import pytest

from tests.support.servers import RedisServer
from tests.support.suites import Suite

INNER_RUN = """
import subprocess, sys

def run_inner(config, *options):
    # A shell stands between the two runs, and the environment tells nothing about the outer one.
    pytest = [sys.executable, "-m", "pytest", "-pfencedlock", "-k", "test_inner", *options]
    url = f"--fencedlock-url={config.option.fencedlock_url}"
    kept = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    environment = kept | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        ["sh", "-c", '"$@"; :', "sh", *pytest, url], env=environment, capture_output=True, text=True
    )
    return done.stdout

def assert_names_us(output):
    assert "is a parent of this pytest run" in output, output
    assert f"before pid {os.getpid()} on " in output, output
"""

pytestmark = pytest.mark.skipif("sys.platform == 'win32'", reason="the tests need a POSIX shell")


def assert_passes(suite: Suite, code: str, options: str = "") -> None:
    output = suite.run(f"-k test_outer {options}", INNER_RUN + dedent(code))
    assert " passed" in output.splitlines()[-1], output
    assert "failed" not in output.splitlines()[-1], output
    assert "error" not in output.splitlines()[-1], output


@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ("'db'", "'db'"),
        ("shared='db'", "'db'"),
        ("'db'", "shared='db'"),
        ("'db', permits=1", "'db', permits=1"),
    ],
)
def test_a_marked_test_fails_and_names_the_parent_that_has_its_resource(
    outer: str, inner: str, suite: Suite
) -> None:
    code = f"""
        @pytest.mark.fencedlock({inner})
        def test_inner(): pass

        @pytest.mark.fencedlock({outer})
        def test_outer(pytestconfig): assert_names_us(run_inner(pytestconfig))
        """
    assert_passes(suite, code)


def test_an_inner_test_shares_a_resource_with_its_parent_although_its_request_is_slow(
    suite: Suite,
) -> None:
    code = """
        import fencedlock
        from fencedlock.testing import _waiting

        if "test_inner" in sys.argv:
            acquire = fencedlock.Permit.acquire

            def acquire_after_the_first_check(permit, **options):
                url = sys.argv[-1].partition("=")[2]
                with fencedlock.connect(url, namespace="fencedlock-pytest") as client:
                    while not (options["cancel"].cancelled or any(client.locks("waiting/"))):
                        time.sleep(0.01)
                return acquire(permit, **options)

            fencedlock.Permit.acquire = acquire_after_the_first_check
            _waiting.CONFIRMATIONS = 600

        pytestmark = pytest.mark.fencedlock(shared="db")
        def test_inner(): pass
        def test_outer(pytestconfig): assert "1 passed" in run_inner(pytestconfig)
        """
    assert_passes(suite, code)


ONLY_DATABASE = """
name = one_of("db", ["shop"], scope="session")

@shared_fixture(autouse=True)
def database(name): yield name

def test_inner(): pass
"""


def test_the_only_value_is_not_awaited_from_a_parent(suite: Suite, server: RedisServer) -> None:
    code = "def test_outer(pytestconfig): assert_names_us(run_inner(pytestconfig))"
    assert_passes(suite, ONLY_DATABASE + code, f"--fencedlock-url={server.url}")


def test_the_only_value_is_not_awaited_from_a_worker_that_waits_for_the_parent(
    suite: Suite,
) -> None:
    code = """
        @shared_fixture
        def maker(database): yield os.getpid()

        def test_outer(pytestconfig, maker):
            if maker != os.getpid():
                assert_names_us(run_inner(pytestconfig))
        """
    first = ONLY_DATABASE.replace("(autouse=True)", "").replace("test_inner()", "test_inner(name)")
    assert_passes(suite, first + dedent(code), "-n2 --dist=each")


def test_a_run_with_the_same_id_does_not_wait_for_its_parent_to_finish(suite: Suite) -> None:
    code = """
        database = shared_fixture(lambda: 1, name="database")
        def test_inner(database): pass

        def test_outer(pytestconfig):
            assert_names_us(run_inner(pytestconfig, "--fencedlock-run-id=same"))
        """
    assert_passes(suite, code, "--fencedlock-run-id=same")


def test_a_run_in_the_same_process_names_its_parent(suite: Suite) -> None:
    code = """
        pytestmark = pytest.mark.fencedlock("db")
        def test_inner(): pass

        def test_outer(fencedlock_url, capsys):
            pytest.main(["-pfencedlock", "-k", "test_inner", f"--fencedlock-url={fencedlock_url}"])
            assert_names_us(capsys.readouterr().out)
        """
    assert_passes(suite, code)


def test_an_inner_run_waits_for_a_value_that_somebody_else_has(suite: Suite) -> None:
    code = """
        import threading, fencedlock
        db = one_of("db", [1, 2])

        def test_inner(db): pass

        def test_other(db):
            note("other")
            meet("end", 2)

        def test_outer(db, pytestconfig, fencedlock_url):
            def end_other_run():
                with fencedlock.connect(fencedlock_url, namespace="fencedlock-pytest") as client:
                    while not any(client.locks("waiting/")):
                        time.sleep(0.01)
                meet("end", 2)

            while not os.path.getsize("notes"):
                time.sleep(0.01)
            threading.Thread(target=end_other_run, daemon=True).start()
            assert "1 passed" in run_inner(pytestconfig)
        """
    suite.write(INNER_RUN + dedent(code))
    runs = [suite.start("-k test_other"), suite.start("-k test_outer")]
    for run in reversed(runs):
        assert " 1 passed" in run.communicate()[0]
