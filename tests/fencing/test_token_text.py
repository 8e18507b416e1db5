"""str(FencingToken) round-trips through parse(), and can't bypass a token comparison in SQL."""

import json
import re
import subprocess
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencedlock import FencingToken
from fencedlock._token import MAX_TOKEN

AWKWARD = FencingToken("9@ü \"'\\%20\r\n*$x,;#slot1", MAX_TOKEN)


@given(st.builds(FencingToken, st.text(min_size=1), st.integers(0, MAX_TOKEN)))
def test_every_token_survives_json(token: FencingToken) -> None:
    assert re.fullmatch(r"[!-~]+", str(token))
    assert FencingToken.parse(json.loads(f'"{token}"')) == token


def test_a_token_survives_an_unquoted_environment_variable() -> None:
    text = subprocess.check_output(["/bin/sh", "-c", "echo $T"], env={"T": str(AWKWARD)}, text=True)
    assert FencingToken.parse(text) == AWKWARD


def test_a_token_survives_as_a_celery_task_argument() -> None:
    celery = pytest.importorskip("celery")
    with celery.Celery(broker="memory://", set_as_current=False) as app:
        app.send_task("write", [str(AWKWARD)], queue="tokens")
        with app.connection() as broker, broker.SimpleQueue("tokens", no_ack=True) as queue:
            (text,), _, _ = queue.get(timeout=60).payload
    assert FencingToken.parse(text) == AWKWARD


@pytest.mark.parametrize(
    "text", ["", "5", "5@", "@a", "-5@a", "1@a 2@b", "5@%ff", "5@%zz", f"{MAX_TOKEN + 1}@a"]
)
def test_parse_rejects_malformed_text(text: str) -> None:
    with pytest.raises(ValueError, match="looks like"):
        FencingToken.parse(text)


@pytest.mark.parametrize("lock", ["orders", "9e18", "e9"])
@pytest.mark.parametrize(
    "store_name", ["pymysql", "mysqlclient", "mysql-connector", "psycopg", "psycopg2", "sqlite3"]
)
def test_a_stale_token_that_is_bound_without_int_changes_nothing(
    store_name: str, lock: str, open_store: Callable[..., Any]
) -> None:
    store = open_store(store_name)
    if store.database_kind == "mysql":
        store.run("SET sql_mode = ''")  # converts text to a number without an error
    mark = "?" if store_name == "sqlite3" else "%s"
    for number in (10, 9):
        token = FencingToken(lock, number)
        with suppress(Exception):  # most drivers refuse the object
            store.connection.cursor().execute(
                f"UPDATE accounts SET balance = {number}, credit = {mark} "
                f"WHERE credit IS NULL OR credit <= {mark}",
                (token, token),
            )
        store.commit()
    assert store.read() != 9
