"""The complete examples and the tutorial give the results that their pages show."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.docs.pages import DOCS, TIMEOUT_SECONDS, Addresses, blocks_of, named_block, run_page
from tests.support.postgresql_servers import any_postgresql

EXAMPLES = DOCS / "examples"

pytestmark = [
    pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here"),
    pytest.mark.skipif(sys.platform == "win32", reason="embedded:// does not work on Windows"),
]


def documented_command(words: str) -> str:
    """Return the command with these words, from the tutorial or the README of an example."""
    blocks = [
        block.code for page in EXAMPLES.glob("*_orders/README.md") for block in blocks_of(page)
    ]
    blocks.append(named_block(DOCS / "tutorial.rst", "run-examples"))
    (command,) = [line for line in "".join(blocks).splitlines() if words in line]
    return command


@pytest.fixture
def url(short_folder: Path) -> str:
    """An embedded server that no other test uses."""
    return f"embedded://{short_folder}/{uuid4().hex[:8]}"


@pytest.fixture
def run_example(url: str, tmp_path: Path) -> Callable[..., str]:
    """Runs a documented command on a copy of the examples, and returns its output."""
    caches = shutil.ignore_patterns(".*", "__pycache__")
    shutil.copytree(EXAMPLES, tmp_path / "docs" / "examples", ignore=caches)
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("FENCEDLOCK_", "PYTEST_"))
    }

    def run(words: str, *options: str, **variables: str) -> str:
        python, *arguments = shlex.split(documented_command(words))
        assert python == "python"
        done = subprocess.run(
            [sys.executable, *arguments, *options],
            capture_output=True,
            text=True,
            cwd=tmp_path,
            env={**environment, "FENCEDLOCK_URL": url, **variables},
            timeout=TIMEOUT_SECONDS,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return done.stdout

    return run


def test_the_threaded_service_sells_each_seat_once(run_example: Callable[..., str]) -> None:
    one_process, unprotected, protected = run_example("threaded_service").splitlines()
    assert one_process == "threading.RLock, processes=1: sold 10 tickets for 10 seats"
    # The race is likely but not certain, so 10 is allowed too.
    assert re.fullmatch(r"threading.RLock, processes=3: sold 1[012] tickets .*", unprotected)
    assert protected == "fencedlock.RLock, processes=3: sold 10 tickets for 10 seats"


def test_the_frozen_worker_saves_no_duplicate_number(run_example: Callable[..., str]) -> None:
    lines = run_example("fenced_writes").splitlines()
    assert lines[0] == "alice: frozen while rendering invoice 1"
    assert lines[-3:] == [
        "alice: write rejected, retrying",
        "alice: issued invoice 3",
        "invoice numbers: [1, 2, 3]",
    ]


def test_xdist_workers_share_one_database(
    run_example: Callable[..., str], url: str, tmp_path: Path
) -> None:
    folder = tmp_path / "workers"
    options = [f"--fencedlock-url={url}", f"--basetemp={folder}"]
    assert " 6 passed" in run_example("shared_test_database", *options)
    assert len({path.resolve() for path in folder.rglob("shop.db")}) == 1


@pytest.mark.parametrize("words", ["manage.py test", "-n 2 docs/examples/django_orders"])
def test_the_django_tests_pass_without_using_the_development_database(
    words: str, run_example: Callable[..., str], own_server: Callable[..., Any]
) -> None:
    server = own_server(any_postgresql())
    server.sql("CREATE DATABASE shop ALLOW_CONNECTIONS false")  # The server logs every attempt.
    databases = server.sql("SELECT datname FROM pg_database ORDER BY 1")
    variables = {"PGHOST": "127.0.0.1", "PGPORT": str(server.port), "PGUSER": "postgres"}

    output = run_example(words, **variables)

    assert ("Found 5 test(s)" if "manage.py" in words else " 5 passed in") in output
    assert server.sql("SELECT datname FROM pg_database ORDER BY 1") == databases
    assert "not currently accepting connections" not in (server.folder / "log").read_text()


def test_the_fastapi_tests_pass_without_using_the_development_database(
    run_example: Callable[..., str], own_server: Callable[..., Any]
) -> None:
    server = own_server(any_postgresql())
    server.sql("CREATE DATABASE shop")
    url = server.url.replace("postgresql:", "postgresql+psycopg:").removesuffix("postgres") + "shop"
    run_example("alembic.ini upgrade", DATABASE_URL=url)
    # The server now refuses and logs every attempt to use the development database.
    server.sql("ALTER DATABASE shop ALLOW_CONNECTIONS false")
    databases = server.sql("SELECT datname FROM pg_database ORDER BY 1")

    output = run_example("-n 2 docs/examples/fastapi_orders", "-v", DATABASE_URL=url)

    passed = dict(re.findall(r"\[(gw\d)\].* PASSED \S+::(\w+)", output))
    assert passed.keys() == {"gw0", "gw1"}
    assert " 5 passed" in output
    assert server.sql("SELECT datname FROM pg_database ORDER BY 1") == databases
    assert "not currently accepting connections" not in (server.folder / "log").read_text()


def test_the_tutorial_prints_the_documented_output(url: str, tmp_path: Path) -> None:
    page = DOCS / "tutorial.rst"
    output = run_page(page, tmp_path, Addresses(embedded=url, redis="", etcd=""), {})
    shown = "".join(block.code for block in blocks_of(page) if block.language == "text")
    # The first line is the result of the race in step 1, which the page does not show.
    _, *lines = output.splitlines()
    # On a very busy machine, Bob's short lease can expire too.
    assert [line for line in lines if line != "bob lost the lock"] == shown.splitlines()
