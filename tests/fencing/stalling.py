"""The worker process of the lost-update tests, in a separate module so that it starts quickly."""

import ctypes
import random
from contextlib import suppress
from multiprocessing.synchronize import Barrier

import fencedlock
from fencedlock.fencing.postgresql import PostgreSQLLockFence

COMMITS = 60


def count_with_stalls(url: str, level: str, table: str, is_fenced: bool, start: Barrier) -> None:
    """Read and increment a counter repeatedly, with random pauses that outlast the lease."""
    import psycopg

    def stall() -> None:
        if random.random() < 0.1:
            ctypes.PyDLL(None).usleep(200_000)  # This keeps the GIL, so nothing renews the lease.

    with fencedlock.connect(url, ttl=0.1) as client:
        fence = PostgreSQLLockFence(client)
        start.wait(120)
        commits = 0
        while commits < COMMITS:
            with (
                suppress(fencedlock.FencedLockError, psycopg.Error),
                psycopg.connect(url, autocommit=True, prepare_threshold=None) as db,
                fencedlock.FairLock(table, client=client) as token,
            ):
                count, commits = db.execute(f"SELECT count, commits FROM {table}").fetchall()[0]
                db.execute(f"BEGIN ISOLATION LEVEL {level}; SELECT 1")
                stall()
                if is_fenced:
                    fence.check(db, token)
                stall()
                db.execute(f"UPDATE {table} SET count = {count + 1}, commits = commits + 1")
                db.execute("COMMIT")
