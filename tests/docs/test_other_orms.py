"""The examples for Peewee and Tortoise ORM write with a current token, and with no other."""

import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

import pytest

from tests.docs.pages import DOCS, TIMEOUT_SECONDS, named_block
from tests.support.postgresql_servers import any_postgresql

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")

MODELS = {
    "with-peewee": """
import peewee

database = peewee.PostgresqlDatabase(URL)

class Account(database.Model):
    balance = peewee.BigIntegerField()
""",
    "with-tortoise": """
from tortoise import Model, Tortoise, fields

class Account(Model):
    id = fields.CharField(20, primary_key=True)
    balance = fields.BigIntField()

async def main():
    url = URL.replace("postgresql", "asyncpg", 1)
    await Tortoise.init(db_url=url, modules={"shop": ["__main__"]})
    try:
        await deposit(5)
    finally:
        await Tortoise.close_connections()
""",
}

PROGRAM = """
import asyncio

import fencedlock
import psycopg
from fencedlock.asyncio import FairLock
from fencedlock.fencing.postgresql import PostgreSQLFence, PostgreSQLLockFence

URL = {url!r}
fencedlock.configure(URL)
db = psycopg.connect(URL, autocommit=True)
db.execute("CREATE TABLE account AS SELECT text 'a' AS id, 100 AS balance")
{models}

def run_example():
    try:
        exec({example!r}, globals())
        if "main" in globals():
            asyncio.run(main())
    except fencedlock.StaleTokenError:
        print("stale")
    print(*db.execute("SELECT balance FROM account").fetchone())

# The triggers refuse the write unless the check has run in the ORM's own transaction.
PostgreSQLFence().create(db)
for fence in PostgreSQLLockFence(), PostgreSQLFence():
    fence.protect(db, "account")
    run_example()
    fence.unprotect(db, "account")
db.execute("UPDATE fences SET token = 2 * token")
run_example()
"""


@pytest.mark.parametrize("block", MODELS)
def test_the_example_checks_the_token_in_the_transaction_of_the_orm(
    block: str, own_server: Callable[..., Any]
) -> None:
    package = block.removeprefix("with-")
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    program = PROGRAM.format(
        url=own_server(any_postgresql()).url,
        models=MODELS[block],
        example=named_block(DOCS / "fencing" / "postgresql.rst", block),
    )
    output = subprocess.check_output(
        [sys.executable, "-c", program], text=True, timeout=TIMEOUT_SECONDS
    )
    assert output.split() == ["105", "110", "stale", "110"]
