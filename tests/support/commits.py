"""Finds out whether ``transaction()`` accepts a token."""

import sqlite3
from contextlib import closing

import fencedlock
import fencedlock.asyncio
from fencedlock.fencing.sqlite import SQLiteFence

FENCE = SQLiteFence()


def commits(token, inside=lambda: None):
    """Return False if the token is stale, although the fence has seen no other token."""
    with closing(sqlite3.connect(":memory:", autocommit=True)) as db:
        FENCE.create(db)
        try:
            with FENCE.transaction(db, token):
                inside()
        except fencedlock.StaleTokenError as error:
            assert "this process has released the lock" in str(error)
            return False
    return True
