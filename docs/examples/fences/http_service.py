"""Services that check fencing tokens, and a caller that sends them."""

import sqlite3
from contextlib import closing

import fencedlock
import httpx
from fencedlock.fencing.http import (
    ASGIFencing,
    TokenHeader,
    WSGIFencing,
    raise_if_stale,
)
from fencedlock.fencing.memory import MonotonicFence
from fencedlock.fencing.sqlite import SQLiteFence

# The service
fence = SQLiteFence()

with closing(sqlite3.connect("shop.db", isolation_level=None)) as db:
    fence.create(db)
    db.execute("CREATE TABLE accounts (id TEXT PRIMARY KEY, balance INTEGER)")
    db.execute("INSERT INTO accounts VALUES ('a', 100)")


def withdraw(environ, start_response):
    with closing(sqlite3.connect("shop.db", isolation_level=None)) as db:
        db.execute("BEGIN IMMEDIATE")
        fence.check(db, environ["fencedlock.token"], resource="accounts/a")
        db.execute("UPDATE accounts SET balance = balance - 30 WHERE id = 'a'")
        (balance,) = db.execute("SELECT balance FROM accounts").fetchone()
        db.commit()
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"balance: %d" % balance]


app = WSGIFencing(withdraw, fence=None)  # withdraw() checks the token

# The caller, here without a web server
fencedlock.configure("embedded://")
lock = fencedlock.FairLock("accounts/a")
transport = httpx.WSGITransport(app)
http = httpx.Client(base_url="http://bank", transport=transport)

with lock as token:
    response = http.post("/withdraw", auth=TokenHeader(lock))
    raise_if_stale(response)

print(response.text)  # prints: balance: 70

# A stale token gets status 409.
stale_token = fencedlock.FencingToken("accounts/a", int(token) - 1)
response = http.post("/withdraw", auth=TokenHeader(stale_token))

print(response.status_code)  # prints: 409
print(response.json()["type"])  # prints: urn:fencedlock:stale-token
assert response.json()["stored"] == int(token)

# A service in one process, with its state in memory
memory_fence = MonotonicFence()
balances = {"a": 100}


async def withdraw_in_memory(scope, _receive, send):
    token = scope["state"]["fencing_token"]
    with memory_fence.guard(token, "accounts/a"):  # do not await in here
        balances["a"] -= 30
    await send({"type": "http.response.start", "status": 204, "headers": []})
    await send({"type": "http.response.body"})


asgi_app = ASGIFencing(
    withdraw_in_memory, memory_fence, resource=lambda _scope: "accounts/a"
)
