"""PostgreSQLLockFence with each driver. Needs an empty database "shop"."""

import asyncio

import asyncpg
import django
import fencedlock
import psycopg
from django.conf import settings
from django.db import connection, transaction
from fencedlock.asyncio import FairLock
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

# psycopg
URL = "postgresql://localhost/shop"

fencedlock.configure(URL)
fence = PostgreSQLLockFence()

db = psycopg.connect(URL, autocommit=True)
db.execute("CREATE TABLE accounts (id text PRIMARY KEY, balance bigint)")
db.execute("INSERT INTO accounts VALUES ('a', 100)")

with fencedlock.FairLock("accounts/a") as token, db.transaction():
    fence.check(db, token)
    (balance,) = db.execute(
        "SELECT balance FROM accounts WHERE id = 'a'"
    ).fetchone()
    balance -= 30
    db.execute("UPDATE accounts SET balance = %s WHERE id = 'a'", [balance])

print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (70,)

# The lock was released, so its token is stale.
try:
    with db.transaction():
        fence.check(db, token)
except fencedlock.StaleTokenError:
    print("rejected")  # prints: rejected


# asyncpg
async def deposit(amount):
    db = await asyncpg.connect(URL)
    try:
        async with FairLock("accounts/a") as token, db.transaction():
            await fence.check(db, token)
            return await db.fetchval(
                "UPDATE accounts SET balance = balance + $1"
                " WHERE id = 'a' RETURNING balance",
                amount,
            )
    finally:
        await db.close()


print(asyncio.run(deposit(10)))  # prints: 80

# SQLAlchemy
engine = create_engine(URL.replace("postgresql:", "postgresql+psycopg:"))

with (
    fencedlock.FairLock("accounts/a") as token,
    engine.connect() as primary,
    Session(primary) as session,
    session.begin(),
):
    fence.check(session, token)
    session.execute(text("UPDATE accounts SET balance = balance + 5"))

engine.dispose()

# Django
settings.configure(
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}
    },
)
django.setup()

with fencedlock.FairLock("accounts/a") as token, transaction.atomic():
    fence.check("default", token)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE accounts SET balance = balance + 5")

connection.close()
print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (90,)

# Permits, writers and readers
exports = fencedlock.BoundedSemaphore("exports", 3)
ledger = fencedlock.RWLock("ledger")

with exports.permit() as permit, db.transaction():
    fence.check(db, permit.token)
    rows = db.execute("SELECT * FROM accounts").fetchall()

with ledger.write as token, db.transaction():
    fence.check(db, token)
    db.execute("UPDATE accounts SET balance = balance + 10")

with ledger.read as token, db.transaction():
    fence.check(db, token)
    print(
        db.execute("SELECT balance FROM accounts").fetchone()
    )  # prints: (100,)

# Reading and then writing takes two transactions.
FIND = "SELECT 1 FROM accounts WHERE id = 'b'"

with ledger.read as token, db.transaction():
    fence.check(db, token)
    is_missing = db.execute(FIND).fetchone() is None

if is_missing:
    with ledger.write as token, db.transaction():
        fence.check(db, token)
        if db.execute(FIND).fetchone() is None:
            db.execute("INSERT INTO accounts VALUES ('b', 0)")

# Rejecting writes that skip the check
fence.protect(db, "accounts")

try:
    db.execute("UPDATE accounts SET balance = 0")
except psycopg.errors.InsufficientPrivilege:
    print("no check")  # prints: no check

fence.unprotect(db, "accounts")
db.close()
