"""``python -m tests.tools.benchmarks.cloned_databases`` times the recipes for test databases.

Each recipe ``docs/examples/recipes/clone_*.py`` takes turns with the usual set-up, in which each
worker migrates. Each of the four workers runs one trivial test. CPU times are the sum of pytest,
its workers, PostgreSQL and the lock server.

- The *set-up* is a run minus a run of the same project whose test needs no database. It includes
  the teardown.
- The *set-up and imports* also counts what the recipe costs a run without a database: each process
  imports fencedlock, and each worker connects to the lock server.
- The *whole run* also counts the start of Python and pytest.

The migrations are generated, and each has one operation. The stack ``wagtail`` runs the migrations
of that package instead, and is not run by default, because it needs ``pip install wagtail``.
"""

import argparse
import compileall
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from tests.docs.pages import DOCS
from tests.support.migrations import (
    MIGRATIONS_PER_TABLE,
    URL,
    write_alembic_project,
    write_django_project,
)
from tests.support.servers import RedisServer, any_redis_server, find_redis_server
from tests.tools.benchmarks.cpu import cpu_with_children
from tests.tools.benchmarks.servers import DatabaseServer, new_postgresql
from tests.tools.benchmarks.tables import Table, ratio

WORKERS = 4

WAGTAIL_APPS = """
django.contrib.admin django.contrib.sessions taggit wagtail wagtail.admin wagtail.documents
wagtail.embeds wagtail.images wagtail.search wagtail.snippets wagtail.users wagtail.contrib.forms
wagtail.contrib.redirects wagtail.contrib.search_promotions wagtail.contrib.simple_translation
"""

USUAL_ALEMBIC = f"""
import pytest
from alembic import command
from alembic.config import Config
from sqlalchemy import create_engine, make_url

@pytest.fixture(scope="session")
def db_engine(worker_id):
    url = make_url("{URL}_" + worker_id)
    with create_engine("{URL}", isolation_level="AUTOCOMMIT").connect() as server:
        server.exec_driver_sql("CREATE DATABASE " + url.database)
        config = Config("alembic.ini")
        config.set_main_option("sqlalchemy.url", str(url))
        command.upgrade(config, "heads")
        engine = create_engine(url)
        yield engine
        engine.dispose()
        server.exec_driver_sql("DROP DATABASE " + url.database)
"""

DJANGO_TEST = """
from django.db import connection

def test_database(db):
    connection.cursor().execute("SELECT name FROM auth_group")
"""

ALEMBIC_TEST = """
def test_database(db_engine):
    with db_engine.connect() as connection:
        connection.exec_driver_sql("SELECT parent_id FROM t0")
"""


class Stack(NamedTuple):
    title: str
    write_project: Callable[[Path, int], None]
    recipe: str
    usual_conftest: str
    test: str
    options: list[str]


def write_wagtail_project(folder: Path, _tables: int) -> None:
    write_django_project(folder, tables=0)
    with (folder / "settings.py").open("a") as settings:
        settings.write(f"INSTALLED_APPS += {WAGTAIL_APPS.split()}\nSTATIC_URL = '/static/'\n")


DJANGO = Stack(
    "Django", write_django_project, "clone_django", "", DJANGO_TEST, ["-pdjango", "--ds=settings"]
)
STACKS = {
    "django": DJANGO,
    "alembic": Stack(
        "Alembic", write_alembic_project, "clone_alembic", USUAL_ALEMBIC, ALEMBIC_TEST, []
    ),
    "wagtail": DJANGO._replace(title="Wagtail", write_project=write_wagtail_project),
}


class Cost(NamedTuple):
    cpu_seconds: float
    wall_seconds: float


class Runner:
    """Runs pytest against one PostgreSQL and one lock server, and counts the time of all three."""

    def __init__(self, database: DatabaseServer, locks: RedisServer) -> None:
        assert database.direct.process is not None
        assert locks.process is not None
        self._pids = [database.direct.process.pid, locks.process.pid]
        self._options = ["-pxdist", f"-n{WORKERS}", "--dist=each"]
        self._options += ["-pfencedlock", f"--fencedlock-url={locks.url}"]
        self._environment = os.environ | {
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTHONDONTWRITEBYTECODE": "",
            "PGHOST": "127.0.0.1",
            "PGPORT": str(database.port),
            "PGUSER": "postgres",
        }

    def _now(self) -> Cost:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)  # pytest waits for its workers
        servers = sum(map(cpu_with_children, self._pids))
        return Cost(ended.ru_utime + ended.ru_stime + servers, time.monotonic())

    def run(self, folder: Path, options: list[str]) -> Cost:
        command = [sys.executable, "-m", "pytest", *self._options, *options]
        before = self._now()
        done = subprocess.run(
            command, cwd=folder, env=self._environment, capture_output=True, text=True
        )
        after = self._now()
        assert f" {WORKERS} passed" in done.stdout, done.stdout + done.stderr
        return Cost(
            after.cpu_seconds - before.cpu_seconds, after.wall_seconds - before.wall_seconds
        )


def compare(
    runner: Runner, stack: Stack, folder: Path, tables: int, rounds: int
) -> list[list[str]]:
    """Return the rows for one recipe."""
    recipe = (DOCS / "examples" / "recipes" / f"{stack.recipe}.py").read_text("utf-8")
    conftests = {
        "recipe": recipe.replace("postgresql+psycopg://localhost/shop", URL),
        "usual": stack.usual_conftest,
    }
    for side, conftest in conftests.items():
        (folder / side).mkdir(parents=True)
        stack.write_project(folder / side, tables)
        (folder / side / "conftest.py").write_text(conftest)
        (folder / side / "test_it.py").write_text(f"{stack.test}\ndef test_nothing(): pass\n")
    compileall.compile_dir(folder, quiet=1)
    runner.run(folder / "recipe", [*stack.options, "-knothing"])  # a warm-up
    cpu = defaultdict(list)
    wall = defaultdict(list)
    bare_cpu = defaultdict(list)
    for _ in range(rounds):
        for side in conftests:
            cost = runner.run(folder / side, [*stack.options, "-kdatabase"])
            cpu[side].append(cost.cpu_seconds)
            wall[side].append(cost.wall_seconds)
            bare = runner.run(folder / side, [*stack.options, "-knothing"])
            bare_cpu[side].append(bare.cpu_seconds)

    def beyond(side: str, bare_side: str) -> list[float]:
        return [seconds - statistics.median(bare_cpu[bare_side]) for seconds in cpu[side]]

    set_up = {side: beyond(side, side) for side in conftests}
    with_imports = {side: beyond(side, "usual") for side in conftests}
    return [
        [
            f"{stack.title}: {title}",
            f"{statistics.median(seconds['recipe']):.1f}",
            f"{statistics.median(seconds['usual']):.1f}",
            ratio(seconds["recipe"], seconds["usual"]),
        ]
        for title, seconds in (
            ("CPU time of the set-up", set_up),
            ("CPU time of the set-up and imports", with_imports),
            ("CPU time of the whole run", cpu),
            ("wall time of the whole run", wall),
        )
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.cloned_databases",
        description="Compare cloning a migrated database with migrating in each worker.",
    )
    parser.add_argument(
        "stacks",
        nargs="*",
        default=["django", "alembic"],
        metavar="STACK",
        help=f"some of {', '.join(STACKS)}",
    )
    parser.add_argument("--rounds", type=int, default=5, help="rounds (default: %(default)s)")
    parser.add_argument(
        "--tables",
        type=int,
        default=60,
        help=f"tables, with {MIGRATIONS_PER_TABLE} migrations each (default: %(default)s)",
    )
    options = parser.parse_args()
    if unknown := set(options.stacks) - set(STACKS):
        parser.error(f"no such stack: {', '.join(sorted(unknown))}")
    headings = [f"{WORKERS} workers", "Recipe, s", "Each worker migrates, s", "Ratio"]
    with ExitStack() as servers:
        folder = Path(servers.enter_context(tempfile.TemporaryDirectory(prefix="flb")))
        database = servers.enter_context(new_postgresql(with_pooler=False))
        database.sql("CREATE DATABASE shop")
        locks = RedisServer(folder, find_redis_server(any_redis_server())).start()
        servers.callback(locks.kill)
        runner = Runner(database, locks)
        for name in options.stacks:
            rows = compare(runner, STACKS[name], folder / name, options.tables, options.rounds)
            Table(f"cloned-{name}", headings, rows).show()


if __name__ == "__main__":
    main()
