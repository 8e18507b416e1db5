"""PostgreSQLFence with each driver. Needs an empty database "shop"."""

import asyncio

import asyncpg
import fencedlock
import psycopg
import psycopg2
from fencedlock.asyncio import FairLock
from fencedlock.fencing.postgresql import PostgreSQLFence

fencedlock.configure("embedded://")
fence = PostgreSQLFence()

db = psycopg.connect("dbname=shop", autocommit=True)
fence.create(db)

db.execute("CREATE TABLE accounts (id text PRIMARY KEY, balance bigint)")
db.execute("INSERT INTO accounts VALUES ('a', 100)")

# psycopg
with fence.transaction(db, fencedlock.FairLock("accounts/a")):
    (balance,) = db.execute(
        "SELECT balance FROM accounts WHERE id = 'a'"
    ).fetchone()
    balance -= 30
    db.execute("UPDATE accounts SET balance = %s WHERE id = 'a'", [balance])

print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (70,)

# psycopg2
connection = psycopg2.connect("dbname=shop")

lock = fencedlock.FairLock("accounts/a")
with fence.transaction(connection, lock), connection.cursor() as cursor:
    cursor.execute("UPDATE accounts SET balance = balance + 5 WHERE id = 'a'")

connection.close()


# asyncpg
async def deposit(amount):
    db = await asyncpg.connect(database="shop")
    try:
        async with fence.transaction(db, FairLock("accounts/a")):
            return await db.fetchval(
                "UPDATE accounts SET balance = balance + $1"
                " WHERE id = 'a' RETURNING balance",
                amount,
            )
    finally:
        await db.close()


print(asyncio.run(deposit(10)))  # prints: 85

# Rejecting writes that skip the check
fence.protect(db, "accounts")

try:
    db.execute("UPDATE accounts SET balance = 0")
except psycopg.errors.InsufficientPrivilege:
    print("rejected")  # prints: rejected

# Manual maintenance
with db.transaction():
    db.execute(
        "SELECT set_config('fencedlock.passed', txid_current()::text, true)"
    )
    db.execute("UPDATE accounts SET balance = 100 WHERE id = 'a'")

fence.unprotect(db, "accounts")
db.close()
