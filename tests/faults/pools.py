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
import fencedlock.asyncio
from fencedlock.core.claims import Hold
from tests.faults.history import NOTE, Recorder
from tests.faults.tasks import Task

LIMITS = (3, 3, 3, 5)
"""The contenders disagree about the limit, as they do during a deploy."""


def visit(
    client: fencedlock.Client,
    rng: random.Random,
    timeout: float | None,
    note: Callable[..., None],
    think: Callable[[], None],
    task: Task | None,
) -> None:
    """Hold something of a pool for a while, as this task or else as the calling thread."""

    def do(function: Callable[[], Any]) -> Any:
        return function() if task is None else task.call(function)

    package: Any = fencedlock if task is None else fencedlock.asyncio
    limit = rng.choice(LIMITS)
    semaphore = package.Semaphore("permits", limit, client=client)
    rw = package.RWLock("rw", client=client)
    term = package.Election("leader", client=client)._new_term()
    part = rng.choice(
        [*map(semaphore.permit, (1, 1, 1, 2, limit)), rw.read, rw.read, rw.write, term]
    )
    with suppress(fencedlock.BackendError, fencedlock.LockLostError):
        if not do(partial(part.acquire, timeout=-1 if timeout is None else timeout)):
            return
        record(do(part._owned), limit, note, think)
        downgrades = part is rw.write and rng.random() < 0.5
        try:
            if downgrades:
                do(rw.downgrade)
                record(do(rw.read._owned), limit, note, think)
        finally:
            with suppress(fencedlock.NotOwnedError):  # a failed downgrade may have released it
                do(part.release)


def record(hold: Hold, limit: int, note: Callable[..., None], think: Callable[[], None]) -> None:
    """Write down when the work under a hold begins and ends."""
    about = {
        "grant": hold.token,
        "token": hold.fencing_tokens[0].value,
        "permits": hold.permits,
        "slots": hold.slots,
        "limit": limit,
    }
    note(NOTE, "share", hold.bound.name, **about)
    think()
    note(NOTE, "share ends", hold.bound.name, grant=hold.token, deadline=hold.deadline)


def take_permits(semaphore: fencedlock.Semaphore, folder: Path) -> None:
    """Take permits of a semaphore of 10 for ever."""
    who = str(os.getpid())
    note = partial(Recorder(folder, who).write, who)
    while True:
        permit = semaphore.permit(random.choice([1] * 9 + [3]))
        with suppress(fencedlock.LockLostError):
            permit.acquire()
            record(permit._owned(), 10, note, partial(time.sleep, 0.002))
            permit.release()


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
