"""SQLiteFence with sqlite3 and aiosqlite."""

import asyncio
import sqlite3

import aiosqlite
import fencedlock
from fencedlock.asyncio import FairLock
from fencedlock.fencing.sqlite import SQLiteFence

fencedlock.configure("embedded://")
fence = SQLiteFence()

db = sqlite3.connect("shop.db", timeout=30, isolation_level=None)
db.execute("PRAGMA journal_mode = WAL")
fence.create(db)

db.execute("CREATE TABLE accounts (id TEXT PRIMARY KEY, balance INTEGER)")
db.execute("INSERT INTO accounts VALUES ('a', 100)")

# sqlite3
with fence.transaction(db, fencedlock.FairLock("accounts/a")):
    (balance,) = db.execute(
        "SELECT balance FROM accounts WHERE id = 'a'"
    ).fetchone()
    db.execute("UPDATE accounts SET balance = ? WHERE id = 'a'", [balance - 30])

print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (70,)


# aiosqlite
async def deposit(amount):
    async with (
        aiosqlite.connect("shop.db", timeout=30) as db,
        fence.transaction(db, FairLock("accounts/a")),
    ):
        await db.execute(
            "UPDATE accounts SET balance = balance + ? WHERE id = 'a'", [amount]
        )


asyncio.run(deposit(30))
print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (100,)
db.close()
