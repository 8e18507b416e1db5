"""A lock for a whole workflow, whose engine may repeat any step.

The engine stores the secret, so whoever can read the workflow's history and
reach the lock server can release the lock. finish() is safe to repeat, and
never frees the lock of a later workflow.
"""

import sqlite3
from contextlib import closing, suppress

import fencedlock
from fencedlock.fencing.sqlite import SQLiteFence


def begin(name):  # the first step
    lock = fencedlock.Lock(name)
    with lock.within(10) as token:
        return {"token": str(token), "secret": lock.detach(ttl=24 * 3600)}


def step(workflow):  # any other step, on any worker
    with closing(sqlite3.connect("shop.db", isolation_level=None)) as db, db:
        db.execute("BEGIN IMMEDIATE")
        fence = SQLiteFence()  # use the fence of your database
        fence.create(db)
        fence.check(db, fencedlock.FencingToken.parse(workflow["token"]))
        # Read and write your data here.


def finish(workflow):  # a final step of its own, and the failure handler
    lock = fencedlock.Lock(
        fencedlock.FencingToken.parse(workflow["token"]).lock
    )
    with suppress(fencedlock.NotOwnedError):  # already finished, or expired
        lock.attach(workflow["secret"])
        lock.release()
