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
with fencedlock.FairLock("accounts/a") as token:
    db.execute("BEGIN IMMEDIATE")
    with db:  # commits, or rolls back after an exception
        fence.check(db, token)
        (balance,) = db.execute(
            "SELECT balance FROM accounts WHERE id = 'a'"
        ).fetchone()
        db.execute(
            "UPDATE accounts SET balance = ? WHERE id = 'a'", [balance - 30]
        )

print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (70,)


# aiosqlite
async def deposit(amount):
    async with (
        FairLock("accounts/a") as token,
        aiosqlite.connect("shop.db", timeout=30, isolation_level=None) as db,
    ):
        await db.execute("BEGIN IMMEDIATE")
        await fence.check(db, token)
        await db.execute(
            "UPDATE accounts SET balance = balance + ? WHERE id = 'a'", [amount]
        )
        await db.commit()  # closing without a commit rolls back


asyncio.run(deposit(30))
print(db.execute("SELECT balance FROM accounts").fetchone())  # prints: (100,)
db.close()
