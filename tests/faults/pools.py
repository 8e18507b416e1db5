"""What a contender does with a semaphore, a read-write lock and an election, in runs with --pools.

``rules.pools`` judges its notes. A leaked permit lets a wait for all permits hang.
"""

from __future__ import annotations

import os
import random
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import fencedlock
from tests.faults.history import NOTE, Recorder

LIMIT = 3


def visit(
    client: fencedlock.Client,
    rng: random.Random,
    timeout: float | None,
    note: Callable[..., None],
    think: Callable[[], None],
) -> None:
    """Hold something of a pool for a while."""
    semaphore, rw = client.Semaphore("permits", LIMIT), client.RWLock("rw")
    term = client.Election("leader")._new_term(None)
    part: Any = rng.choice(
        [*map(semaphore.permit, (1, 1, 1, 2, LIMIT)), rw.read, rw.read, rw.write, term]
    )
    with suppress(fencedlock.BackendError, fencedlock.LockLostError):
        if part.acquire(timeout=-1 if timeout is None else timeout):
            hold(part, LIMIT, note, think)


def hold(part: Any, limit: int, note: Callable[..., None], think: Callable[[], None]) -> None:
    """Write down when a hold begins and ends, and release it."""
    held = part._owned()
    slots, floor = held.claim.shares[held.token].slots, part.token.floor
    about = {
        "token": held.token,
        "floor": floor,
        "permits": held.permits,
        "slots": slots,
        "limit": limit,
    }
    note(NOTE, "share", part.name, **about)
    think()
    note(NOTE, "share ends", part.name, token=held.token, deadline=held.deadline)
    part.release()


def take_permits(semaphore: fencedlock.Semaphore, folder: Path) -> None:
    """Take permits of a semaphore of 10 for ever."""
    who = str(os.getpid())
    note = partial(Recorder(folder, who).write, who)
    while True:
        permit = semaphore.permit(random.choice([1] * 9 + [3]))
        with suppress(fencedlock.LockLostError):
            permit.acquire()
            hold(permit, 10, note, partial(time.sleep, 0.002))


def serve_queries(connections: fencedlock.Semaphore, database: dict[str, Any]) -> None:
    """Be a service with ten threads, as docs/semaphores.rst has it."""
    import psycopg

    def serve() -> None:
        while True:
            with connections, psycopg.connect(**database, autocommit=True) as db:
                db.execute("SELECT 1")
                time.sleep(random.uniform(1, 4))
                # close() does not wait until PostgreSQL's process has ended. Its socket ends then.
                with socket.socket(fileno=os.dup(db.fileno())) as copy:
                    db.close()
                    select.select([copy], [], [])

    for _ in range(9):
        threading.Thread(target=serve, daemon=True).start()
    serve()
