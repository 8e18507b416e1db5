"""The handovers in ``docs/howto/recipes.rst`` and ``docs/examples/recipes/workflow_lock.py``."""

import json
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import fencedlock
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.docs.pages import DOCS
from tests.support.fixture_types import ServerOf

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


@pytest.fixture
def recipe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    monkeypatch.chdir(tmp_path)
    path = DOCS / "examples" / "recipes" / "workflow_lock.py"
    return SimpleNamespace(**runpy.run_path(str(path)))


def test_repeated_and_late_steps_do_not_disturb_the_next_workflow(
    recipe: SimpleNamespace, family: str, server_of: ServerOf, name: str
) -> None:
    url = server_of(family).url
    with fencedlock.configure(url):
        first = json.loads(json.dumps(recipe.begin(name)))
    with fencedlock.configure(url) as client:  # another worker
        assert client.inspect(name).locked
        for _ in range(2):
            recipe.step(first)
        for _ in range(2):
            recipe.finish(first)
        with (lock := fencedlock.Lock(name)).within(60):
            assert not lock.abandoned

        second = recipe.begin(name)
        recipe.step(second)
        with pytest.raises(fencedlock.StaleTokenError):
            recipe.step(first)
        recipe.finish(first)
        assert client.inspect(name).locked
        recipe.finish(second)
        assert not client.inspect(name).locked


def test_finish_does_not_end_an_open_transaction_on_postgresql(
    recipe: SimpleNamespace, server_of: ServerOf, name: str
) -> None:
    psycopg = pytest.importorskip("psycopg", reason="psycopg is not installed")
    server: Any = server_of("postgresql")
    url = server.new_database()
    with fencedlock.configure(url), psycopg.connect(url, autocommit=True) as db:
        db.execute("CREATE TABLE results (step int)")
        workflows = []
        for step in (1, 2):
            workflows.append(recipe.begin(name))
            with db.transaction():
                token = fencedlock.FencingToken.parse(workflows[-1]["token"])
                PostgreSQLLockFence().check(db, token)
                db.execute("INSERT INTO results VALUES (%s)", [step])
                for workflow in workflows * 2:
                    recipe.finish(workflow)
        assert db.execute("SELECT step FROM results ORDER BY step").fetchall() == [(1,), (2,)]


def test_the_locks_of_a_multilock_can_be_handed_over_one_at_a_time(name: str) -> None:
    with fencedlock.configure("memory://", namespace=name) as client:
        locks = [fencedlock.Lock("alice"), fencedlock.Lock("bob")]
        with fencedlock.MultiLock(locks) as tokens:
            secrets = [lock.detach(ttl=60) for lock in locks]
        for token, secret in zip(tokens, secrets, strict=True):
            with fencedlock.Lock(token.lock).attaching(secret) as attached:
                assert attached == token
            assert not client.inspect(token.lock).locked
