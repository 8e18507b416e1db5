"""The recipes ``docs/examples/recipes/clone_*.py``, in real projects on a real PostgreSQL."""

import subprocess
from collections.abc import Callable
from textwrap import dedent
from typing import Any

import psycopg
import pytest

from tests.docs.pages import DOCS
from tests.support.migrations import URL, write_alembic_project, write_django_project
from tests.support.postgresql_servers import PostgreSQLLockServer, any_postgresql
from tests.support.programs import kill_group
from tests.support.suites import HEAD, Suite
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")

FOLDER = DOCS / "examples" / "recipes"

LAST_MIGRATION = """
def migrate(database):
    note("migrated:" + database)
    assert not os.path.exists("broken"), "this migration is broken"
"""

DJANGO_MIGRATION = """
import fencedlock
from django.db import migrations

def add_group(apps, editor):
    with fencedlock.Lock("seed data"):
        apps.get_model("auth", "Group").objects.using(editor.connection.alias).create(name="staff")
    migrate(editor.connection.settings_dict["NAME"])

class Migration(migrations.Migration):
    dependencies = [("app0", "m4"), ("auth", "__latest__")]
    operations = [migrations.RunPython(add_group)]
"""

ALEMBIC_MIGRATION = """
from alembic import op

revision, down_revision = "last", "m4"

def upgrade():
    migrate(op.get_bind().engine.url.database)
"""

DJANGO_FIXTURE = """
import fencedlock
from django.db import connection, connections

@pytest.fixture
def database(db):
    with fencedlock.Lock("orders"), connection.cursor() as cursor:
        cursor.execute("SELECT current_database(), count(parent_id) FROM app0_t0")
        return cursor.fetchone()[0]
"""

ALEMBIC_FIXTURE = """
import logging

LOG = logging.getLogger("shop")

@pytest.fixture
def database(db_engine):
    assert not LOG.disabled
    with db_engine.connect() as connection:
        return connection.exec_driver_sql(
            "SELECT current_database(), count(parent_id) FROM t0"
        ).scalar()
"""

ONE_TEST = "def test_it(database): note('used:' + database); meet('workers', {workers})"


class Project:
    """A project with a recipe as its ``conftest.py``, and an empty development database."""

    def __init__(self, suite: Suite, server: PostgreSQLLockServer, recipe: str) -> None:
        self.suite = suite
        self.folder = suite.folder
        self.server = server
        code = (FOLDER / f"{recipe}.py").read_text("utf-8")
        code = code.replace("postgresql+psycopg://localhost/shop", URL)
        (self.folder / "conftest.py").write_text(code)
        if recipe == "clone_django":
            write_django_project(self.folder, tables=1)
            self.append("settings.py", "import fencedlock; fencedlock.configure('django://')")
            self.append("app0/migrations/last.py", HEAD + LAST_MIGRATION + DJANGO_MIGRATION)
            self._fixture = DJANGO_FIXTURE
            self._options = "-pdjango --ds=settings"
        else:
            write_alembic_project(self.folder, tables=1)
            self.append("migrations/versions/last.py", HEAD + LAST_MIGRATION + ALEMBIC_MIGRATION)
            self._fixture = ALEMBIC_FIXTURE
            self._options = ""

    def append(self, file: str, code: str) -> None:
        with (self.folder / file).open("a") as opened:
            opened.write(dedent(code) + "\n")

    def replace(self, file: str, old: str, new: str) -> None:
        code = (self.folder / file).read_text()
        assert old in code
        (self.folder / file).write_text(code.replace(old, new))

    def start(self, options: str, tests: str) -> subprocess.Popen[str]:
        self.suite.write(self._fixture + dedent(tests))
        return self.suite.start(f"{self._options} {options}")

    def run(self, options: str = "", tests: str = ONE_TEST.format(workers=1)) -> str:
        output = self.start(options, tests).communicate()[0]
        print(output)  # pytest shortens it in a failed assertion
        return output

    def run_with_free_numbers(self, workers: int = 0) -> str:
        """Run with a new lock server, as if the leases of all killed workers had expired."""
        options = f"--fencedlock-url={self.suite.url}2"
        if workers:
            options += f" -n{workers} --dist=each"
        return self.run(options, ONE_TEST.format(workers=workers))

    def noted(self, event: str) -> list[str]:
        """Return the databases that have been ``migrated`` or ``used``."""
        notes = [note.split(":") for note in self.suite.notes()]
        return sorted(database for kind, database in notes if kind == event)

    def databases_left(self) -> list[str]:
        """Return the test databases, after checking that ``shop`` is still there and empty."""
        with psycopg.connect(dbname="shop") as shop:
            assert not shop.execute("SELECT relname FROM pg_stat_user_tables").fetchall()
        rows = self.server.sql("SELECT datname FROM pg_database WHERE datname LIKE 'test%'")
        return sorted(name for (name,) in rows)


@pytest.fixture(params=["clone_django", "clone_alembic"])
def project(
    request: pytest.FixtureRequest,
    suite: Suite,
    own_server: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> Project:
    server = own_server(any_postgresql())
    server.sql("CREATE ROLE developer LOGIN CREATEDB")
    server.sql("CREATE DATABASE shop OWNER developer")
    monkeypatch.setenv("PGHOST", "127.0.0.1")
    monkeypatch.setenv("PGPORT", str(server.port))
    monkeypatch.setenv("PGUSER", "developer")
    return Project(suite, server, request.param)


only_django = pytest.mark.parametrize("project", ["clone_django"], indirect=True)
only_alembic = pytest.mark.parametrize("project", ["clone_alembic"], indirect=True)


def test_one_worker_migrates_and_each_worker_gets_a_clone(project: Project) -> None:
    assert " 4 passed in" in project.run("-n4 --dist=each", ONE_TEST.format(workers=4))
    assert len(project.noted("migrated")) == 1
    assert project.noted("used") == [f"test_shop_{number}" for number in range(4)]
    assert project.databases_left() == []


def test_a_run_without_xdist_replaces_the_databases_of_a_killed_run(project: Project) -> None:
    killed = project.start("", ONE_TEST.format(workers=2))
    eventually(lambda: project.noted("used"))
    kill_group(killed.pid)
    killed.wait()
    assert project.databases_left() == ["test_shop_0", "test_shop_0_template"]
    assert " 1 passed in" in project.run_with_free_numbers()
    assert project.noted("migrated") == ["test_shop_0_template"] * 2
    assert project.databases_left() == []


def test_concurrent_runs_get_different_databases(project: Project) -> None:
    first = project.start("", ONE_TEST.format(workers=2))
    eventually(lambda: project.noted("used"))
    assert " 1 passed in" in project.run("", ONE_TEST.format(workers=2))
    assert " 1 passed in" in first.communicate()[0]
    assert project.noted("used") == ["test_shop_0", "test_shop_1"]
    assert project.databases_left() == []


@pytest.mark.parametrize("victim", ["maker", "other"])
def test_a_killed_worker_is_replaced(project: Project, victim: str) -> None:
    tests = f"""
        @many
        def test_it(database, n):
            meet("started", 2)
            is_maker = f"migrated:{{database}}_template" in pathlib.Path("notes").read_text()
            if is_maker == {victim == "maker"} and not os.path.exists("killed"):
                os.mkdir("killed")
                os._exit(1)
            meet("started", 3)
        """
    assert " 1 failed, 7 passed in" in project.run("-n2 --dist=worksteal", tests)
    assert len(project.noted("migrated")) == (2 if victim == "maker" else 1)
    assert " 2 passed in" in project.run_with_free_numbers(workers=2)
    assert project.databases_left() == []


def test_a_failed_migration_is_reported_and_leaves_no_database(project: Project) -> None:
    (project.folder / "broken").touch()
    output = project.run("-n2 --dist=each")
    assert " 2 errors in" in output
    assert "this migration is broken" in output
    assert project.databases_left() == []


def test_a_test_that_is_rerun_keeps_its_clone(project: Project) -> None:
    tests = """
        def test_flaky(database, request): assert request.node.execution_count == 2
        def test_later(database): pass
        """
    assert " 2 passed, 1 rerun in" in project.run("-prerunfailures --reruns=1", tests)
    assert len(project.noted("migrated")) == 1
    assert project.databases_left() == []


@only_django
@pytest.mark.parametrize("cloned", [["default"], ["default", "archive"]], ids="+".join)
def test_django_test_cases_work_with_several_databases(project: Project, cloned: list[str]) -> None:
    project.replace("conftest.py", 'ALIASES = ["default"]', f"ALIASES = {cloned}")
    project.append(
        "settings.py",
        """
        DATABASES["archive"] = {**DATABASES["default"], "NAME": "archive"}
        DATABASES["replica"] = {**DATABASES["default"], "TEST": {"MIRROR": "default"}}
        DATABASES["unused"] = {**DATABASES["default"], "PORT": 1}
        """,
    )
    tests = """
        from django import test
        from django.contrib.auth.models import Group

        class TestPlain(test.TestCase):
            databases = {"default", "archive"}

            def test_it(self):
                assert Group.objects.using("archive").get().name == "staff"
                note("used:" + connections["archive"].settings_dict["NAME"])

        class TestWithAFlush(test.TransactionTestCase):
            databases = {"default", "replica"}
            serialized_rollback = True

            def test_it(self):
                assert Group.objects.using("replica").get().name == "staff"
                note("used:" + connections["replica"].settings_dict["NAME"])
                meet("workers", 2)

        class TestAfterTheFlush(TestWithAFlush):
            pass
        """
    assert " 6 passed in" in project.run("-n2 --dist=each", tests)
    assert len(project.noted("migrated")) == (2 if "archive" in cloned else 3)
    used = {f"test_{name}_{number}" for name in ("shop", "archive") for number in range(2)}
    assert set(project.noted("used")) == used
    assert project.databases_left() == []


@only_django
def test_django_can_use_a_connection_pool(project: Project) -> None:
    pytest.importorskip("psycopg_pool")
    project.append("settings.py", "DATABASES['default']['OPTIONS'] = {'pool': True}")
    assert " 2 passed in" in project.run("-n2 --dist=each", ONE_TEST.format(workers=2))
    assert project.noted("used") == ["test_shop_0", "test_shop_1"]
    assert project.databases_left() == []


@only_django
def test_reuse_db_keeps_the_clone_and_does_not_migrate_again(project: Project) -> None:
    for options in ("--reuse-db --create-db", "--reuse-db"):
        assert " 1 passed in" in project.run(options)
        assert project.noted("migrated") == ["test_shop_0_template"]
        assert project.databases_left() == ["test_shop_0"]


@only_django
def test_no_migrations_runs_no_migration(project: Project) -> None:
    tests = """
        from django.contrib.auth.models import Group
        def test_it(db): assert not Group.objects.exists()
        """
    assert " 1 passed in" in project.run("--no-migrations", tests)
    assert project.noted("migrated") == []
    assert project.databases_left() == []


@only_alembic
def test_an_env_py_with_its_own_url_cannot_migrate_the_real_database(project: Project) -> None:
    own_url = f"config = context.config; config.set_main_option('sqlalchemy.url', '{URL}')"
    project.replace("migrations/env.py", "config = context.config", own_url)
    assert "RuntimeError: env.py must use sqlalchemy.url" in project.run()
    assert project.databases_left() == []


@only_alembic
def test_an_env_py_may_leave_a_connection_open(project: Project) -> None:
    project.replace("migrations/env.py", "pool.NullPool,\n    )", "pool.QueuePool,\n    )")
    project.replace(
        "migrations/env.py",
        "    with connectable",
        "    pool.kept = connectable\n    with connectable",
    )
    assert " 1 passed in" in project.run()
    assert project.databases_left() == []
