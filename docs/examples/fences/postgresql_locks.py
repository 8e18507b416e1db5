"""PostgreSQLLockFence with each driver. Needs an empty database "shop"."""

import asyncio

import asyncpg
import django
import fencedlock
import psycopg
from django.conf import settings
from django.db import connection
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

with fence.transaction(db, fencedlock.FairLock("accounts/a")) as token:
    (balance,) = db.execute(
        "SELECT balance FROM accounts WHERE id = 'a'"
    ).fetchone()
    balance -= 30
    db.execute("UPDATE accounts SET balance = %s WHERE id = 'a'", [balance])

print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (70,)

# The lock was released, so its token is stale.
try:
    with fence.transaction(db, token):
        db.execute("UPDATE accounts SET balance = 0")
except fencedlock.StaleTokenError:
    print("rejected")  # prints: rejected


# asyncpg
async def deposit(amount):
    db = await asyncpg.connect(URL)
    try:
        async with fence.transaction(db, FairLock("accounts/a")):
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

lock = fencedlock.FairLock("accounts/a")
with Session(engine) as session, fence.transaction(session, lock):
    session.execute(text("UPDATE accounts SET balance = balance + 5"))

engine.dispose()

# Django
settings.configure(
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}
    },
)
django.setup()

with fence.transaction("default", lock), connection.cursor() as cursor:
    cursor.execute("UPDATE accounts SET balance = balance + 5")

connection.close()
print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (90,)

# Permits, writers and readers
exports = fencedlock.BoundedSemaphore("exports", 3)
ledger = fencedlock.RWLock("ledger")

with fence.transaction(db, exports.permit()):
    rows = db.execute("SELECT * FROM accounts").fetchall()

with fence.transaction(db, ledger.write):
    db.execute("UPDATE accounts SET balance = balance + 10")

with fence.transaction(db, ledger.read):
    print(
        db.execute("SELECT balance FROM accounts").fetchone()
    )  # prints: (100,)

# Reading and then writing takes two transactions.
FIND = "SELECT 1 FROM accounts WHERE id = 'b'"

with fence.transaction(db, ledger.read):
    is_missing = db.execute(FIND).fetchone() is None

if is_missing:
    with fence.transaction(db, ledger.write):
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
