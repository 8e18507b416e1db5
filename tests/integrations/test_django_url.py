"""``django://`` URLs use Django's database settings.

The example project covers the ordinary test runs.
"""

# ruff: noqa: F811 - fixtures are imported

import os
import subprocess
import sys

import pytest

import fencedlock
from tests.support.django_projects import PRELUDE, SQLITE, Project, project, server_kind  # noqa: F401

psycopg = pytest.importorskip("psycopg", exc_type=ImportError)


TESTS = """
with fencedlock.RLock("at startup"), LOCK:  # before there is a test database
    pass
post_migrate.connect(pay)  # before the test database is copied

class Twice(TestCase):
    setUpTestData = staticmethod(pay)

    def test_twice(self):
        pay(), pay()

    async def test_in_tasks(self):
        async def request():
            async with fencedlock.asyncio.Lock("tickets").within(10) as token:
                await sync_to_async(FENCE.check)("default", token)

        await asyncio.gather(request(), request(), request())

class Untidy(TestCase):
    def test_leaking(self):
        pay()
        Untidy.leaked = fencedlock.Lock("leaked")
        Untidy.leaked.acquire()
"""


@pytest.mark.parametrize("processes", ["1", "2"])
def test_locks_use_the_test_database_without_blocking_clone_or_drop(
    processes: str, project: Project
) -> None:
    project.database["TEST"] = {"NAME": f"{project.name}_scratch"}
    output = project.run(TESTS, "test", "shop.models", "--parallel", processes)
    assert "Ran 3 tests" in output
    assert sorted(project.lock_keys()) == ["fencedlock/at startup", "fencedlock/orders"]
    query = "SELECT datname FROM pg_database WHERE starts_with(datname, %s)"
    assert project.server.sql(query, [project.name]) == [(project.name,)]


STILL_RUNNING = """
import threading

class Untidy(TestCase):
    def test_leaving_a_thread(self):
        inside = threading.Event()

        def work():
            with LOCK:
                inside.set()
                threading.Event().wait()

        threading.Thread(target=work, daemon=True).start()
        inside.wait()
        fencedlock.default_client().close()
"""


def test_a_running_holder_does_not_keep_the_test_database_from_being_dropped(
    project: Project,
) -> None:
    output = project.run(STILL_RUNNING, "test", "shop.models")
    assert "lock 'orders' was lost: its client was closed" in output
    query = "SELECT datname FROM pg_database WHERE datname = %s"
    assert project.server.sql(query, [f"test_{project.name}"]) == []


SPAWNED = """
import multiprocessing
from django.test import TransactionTestCase

multiprocessing.set_start_method("spawn", force=True)
with fencedlock.RLock("at startup"):  # in each test process, before it switches its database
    pass

class First(TransactionTestCase):
    def test_lock_before_the_first_query(self):
        pay()

class Second(First):
    pass
"""


def test_a_spawned_test_process_leaves_the_database_that_it_used_at_startup(
    project: Project,
) -> None:
    assert "Ran 2 tests" in project.run(SPAWNED, "test", "shop.models", "--parallel", "2")
    assert project.lock_keys() == ["fencedlock/at startup"]


WITHOUT_RUNNER = """
from django.test.utils import setup_databases, teardown_databases

def main():
    with fencedlock.RLock("at startup"):
        pass
    databases = setup_databases(verbosity=0, interactive=False)
    pay()
    teardown_databases(databases, verbosity=0)
"""


def test_locks_follow_a_test_database_that_no_test_runner_has_created(project: Project) -> None:
    """``manage.py testserver`` also creates its database without setting up a test environment."""
    project.run(WITHOUT_RUNNER, "shell", "-c", "import shop.models; shop.models.main()")
    assert project.lock_keys() == ["fencedlock/at startup"]


MAINTENANCE = """
with LOCK, connection._nodb_cursor():  # as code does that creates a database for a new tenant
    connection.settings_dict["NAME"] = "postgres"
    connection.ensure_connection()
    print("locked:", LOCK.locked())
"""


def test_no_client_is_closed_outside_a_test_run(project: Project) -> None:
    assert "locked: True" in project.run(MAINTENANCE, "check")


IN_MEMORY = """
class First(SimpleTestCase):
    def test_lock(self):
        with LOCK:
            assert LOCK.locked()

class Second(First):
    pass
"""


def test_parallel_test_processes_may_use_memory(project: Project) -> None:
    output = project.run(IN_MEMORY, "test", "shop.models", "--parallel", "2", url="memory://")
    assert "Ran 2 tests" in output


WITHOUT_DATABASE = """
class Simple(SimpleTestCase):
    def test_refused(self):
        with self.assertRaisesRegex(fencedlock.ConfigurationError, "has no test database"):
            LOCK.acquire()
        fencedlock.configure("memory://")
        with LOCK:
            pass
"""


def test_a_simpletestcase_cannot_lock_in_the_real_database(project: Project) -> None:
    assert "Ran 1 test" in project.run(WITHOUT_DATABASE, "test", "shop.models")
    assert project.lock_keys() == []


REFUSED = """
import atexit, threading

CLIENT = fencedlock.connect("django://")

class Simple(SimpleTestCase):
    def refused(self):
        return self.assertRaisesRegex(fencedlock.ConfigurationError, "has no test database")

    def test_thread(self):
        for lock in (
            fencedlock.RLock("a", client=CLIENT),
            fencedlock.FairLock("b", client=CLIENT),
            fencedlock.Semaphore("c", 2, client=CLIENT),
        ):
            with self.refused():
                lock.acquire()

    async def test_task(self):
        for kind in (fencedlock.asyncio.Lock, fencedlock.asyncio.FairLock):
            with self.refused():
                await kind("d", client=CLIENT).acquire()

@atexit.register
def after_the_tests():  # Nothing is refused any more.
    print("listens:", "fencedlock-listener" in [thread.name for thread in threading.enumerate()])
    CLIENT.close()
    print("database:", CLIENT._state.backend.django_database)
"""


@pytest.mark.parametrize("test", ["test_thread", "test_task"])
def test_a_refused_test_does_not_reach_the_real_database_later(test: str, project: Project) -> None:
    output = project.run(REFUSED, "test", f"shop.models.Simple.{test}")
    assert "Ran 1 test" in output
    assert "Traceback" not in output
    assert "listens: False" in output
    assert "database: None" in output
    assert not project.has_schema()


WORKERS = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

def attempt(lock=LOCK):
    try:
        return "acquired" if lock.acquire(blocking=False) else "busy"
    except fencedlock.ConfigurationError as error:
        return str(error)

def in_worker(*arguments, method="spawn", **options):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method), **options) as pool:
        return pool.submit(*arguments).result()

def use_database(name):
    connection.settings_dict["NAME"] = name

class Workers(TestCase):
    def test_workers(self):
        name = connection.settings_dict["NAME"]
        last = multiprocessing.get_all_start_methods()[-1]
        with LOCK:
            for outcome in (
                in_worker(attempt, method=last),
                in_worker(in_worker, attempt),
                in_worker(attempt, fencedlock.RLock("orders", client=fencedlock.connect("django://"))),
                in_worker(attempt, initializer=fencedlock.configure, initargs=["django://"]),
            ):
                self.assertIn(f"instead of 'NAME={name} ", outcome)
            self.assertEqual(in_worker(attempt, initializer=use_database, initargs=[name]), "busy")
"""

WORKER_WITHOUT_DATABASE = """
class Simple(SimpleTestCase):
    def test_worker(self):
        self.assertIn("has no test database", in_worker(attempt))
"""


@pytest.mark.parametrize("case", ["Workers", "Simple"])
def test_a_worker_of_a_test_cannot_lock_in_the_real_database(case: str, project: Project) -> None:
    code = WORKERS + WORKER_WITHOUT_DATABASE
    assert "Ran 1 test" in project.run(code, "test", f"shop.models.{case}")
    assert project.lock_keys() == []


WORKERS_IN_PRODUCTION = """
def ask_for(name):
    use_database(name)
    fencedlock.configure("django://")

def main():
    with LOCK:
        print("same:", in_worker(attempt))
        print("asked:", in_worker(attempt, initializer=ask_for, initargs=["postgres"]))
    use_database("postgres")
    print("changed:", in_worker(attempt))
"""


def test_a_worker_uses_another_database_only_if_it_asks(project: Project) -> None:
    command = ["shell", "-c", "import shop.models; shop.models.main()"]
    output = project.run(WORKERS + WORKERS_IN_PRODUCTION, *command)
    assert "same: busy\nasked: acquired\nchanged: this worker would not share locks" in output


IN_PRODUCTION = """
import pickle
connection.cursor().execute("CREATE TABLE orders ()")
connection.cursor().execute(FENCE.protect_ddl("orders"))  # before the locks have their schema
pay()
with pickle.loads(pickle.dumps(LOCK)):
    pass
print("role", connection.cursor().execute(
    "SELECT nspowner::regrole::text FROM pg_namespace WHERE nspname = 'fencedlock'"
).fetchone()[0])
for url in ("django://nowhere", "django://lite"):
    try:
        fencedlock.connect(url).ping()
    except fencedlock.ConfigurationError as error:
        print(error)
"""


def test_the_options_of_django_apply_and_wrong_aliases_are_explained(project: Project) -> None:
    project.server.sql(f"CREATE ROLE {project.name} SUPERUSER")
    project.database["PASSWORD"] = "unused"
    project.database["OPTIONS"] = {"assume_role": project.name, "server_side_binding": True}
    output = project.run(IN_PRODUCTION, "check", url="django://default?ttl=600&sslmode=disable")
    assert f"role {project.name}" in output
    assert "'nowhere', which is not in DATABASES: use one of default, lite" in output
    assert "'lite' is SQLite: use the URL of a lock server" in output
    assert project.lock_keys() == ["fencedlock/orders"]


@pytest.mark.parametrize("url", ["django://app:secret@db", "django://db:5432", "django://db/shop"])
def test_a_url_with_more_than_an_alias_is_refused(url: str) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="only the alias") as caught:
        fencedlock.connect(url)
    assert "secret" not in str(caught.value)


def test_settings_that_cannot_be_imported_are_explained() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "fencedlock", "ls", "--url", "django://"],
        capture_output=True,
        text=True,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "nowhere.settings"},
    )
    assert "in the folder of manage.py" in done.stderr
    assert "Traceback" not in done.stderr


READING_AND_WRITING = """
import threading
from concurrent.futures import ThreadPoolExecutor
from django.http import HttpResponse
from django.test import Client, TransactionTestCase, override_settings
from django.urls import path

CATALOG, have_read = fencedlock.RWLock("catalog"), threading.Barrier(2)

def use(request, side):
    with getattr(CATALOG, side).within(10) as token, transaction.atomic():
        FENCE.check("default", token)
    return HttpResponse("done")

def both(request):
    use(request, "read")
    have_read.wait(60)
    try:
        return use(request, "write")
    except fencedlock.WouldDeadlockError:
        return HttpResponse("refused")

urlpatterns = [
    path("atomic", both),
    path("separate", transaction.non_atomic_requests(lambda request: both(request))),
    path("<side>", use),
]

def get(url):
    try:
        return Client().get(url).content.decode()
    finally:
        connection.close()

@override_settings(ROOT_URLCONF=__name__)
class AsInProduction(TransactionTestCase):
    def test_two_requests(self):
        with ThreadPoolExecutor(2) as threads:
            for url, outcome in {"/atomic": "refused", "/separate": "done"}.items():
                self.assertEqual(list(threads.map(get, [url] * 2)), [outcome] * 2)

@override_settings(ROOT_URLCONF=__name__)
class InOneTransaction(TestCase):
    def test_one_request_reads_and_the_next_writes(self):
        for url in ("/read", "/write"):
            self.assertContains(self.client.get(url), "done")
"""


@pytest.mark.parametrize("url", ["django://", "memory://"])
def test_a_read_to_write_upgrade_in_an_atomic_request_is_rejected(
    url: str, project: Project
) -> None:
    project.database["ATOMIC_REQUESTS"] = True
    assert "Ran 2 tests" in project.run(READING_AND_WRITING, "test", "shop.models", url=url)


TWO_CONNECTIONS = """
from fencedlock._client.client import state_of

for client in (fencedlock.default_client(), fencedlock.connect("django://", max_connections=2)):
    print(state_of(client).backend.diagnose(60).describe())
"""


def test_max_connections_applies_in_the_url_and_as_an_argument(project: Project) -> None:
    output = project.run(TWO_CONNECTIONS, "check", url="django://?max_connections=2")
    assert output.count("max_connections=2 leaves no connection for notifications") == 2
