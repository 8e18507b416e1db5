"""Server lists, constants and helpers that several contract test modules share."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from tests.support.any_server import contract_kinds_and
from tests.support.postgresql_servers import POSTGRESQL_KINDS
from tests.support.servers import REDIS_KINDS, SERVER_KINDS, TOPOLOGIES

ALL_SERVER_KINDS = [
    *contract_kinds_and(*REDIS_KINDS, "etcd", *POSTGRESQL_KINDS),
    *[kind for kind in (*TOPOLOGIES, "memory") if kind not in SERVER_KINDS],
]
"""Every kind of lock server."""

SHARED_LOCK_SERVER_KINDS = [
    *("valkey", "sentinel", "cluster/valkey", "etcd35", "memory"),
    *("postgresql18", "pgbouncer/postgresql"),
    "redis6",
    "etcd",
    "postgresql",
]
"""The kinds of lock server on which Semaphore and RWLock are tested."""


# The ttl and socket_timeout of the ``remote`` fixture.
TTL_SECONDS = 3
REQUEST_SECONDS = 0.5


Queue = Callable[..., Future[Any]]


def in_thread(action: Callable[[], object]) -> None:
    """Call the action in a new thread, wait for it, and re-raise its exception."""
    errors: list[BaseException] = []

    def run() -> None:
        try:
            action()
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    for error in errors:
        raise error
