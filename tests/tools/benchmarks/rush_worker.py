"""The web application that ``rush.py`` runs in a gunicorn worker.

This file imports nothing from the tests, so that it can run with the package of another checkout.
"""

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import redis

import fencedlock

if TYPE_CHECKING:
    import flask

OURS = "fencedlock"
REDIS_PY = "redis-py Lock"

LEASE_SECONDS = 30
WORK_SECONDS = 0.02
"""The CPU time of a request. One half is spent before the lock, and the other half inside it."""


class Outcome(NamedTuple):
    acquire_seconds: float
    failure: str | None


def compute(seconds: float) -> None:
    end = time.thread_time() + seconds  # a count of loops would vary with the speed of the machine
    while time.thread_time() < end:
        for _ in range(500):
            pass


def pay(acquire: Callable[[], bool], release: Callable[[], object]) -> Outcome:
    compute(WORK_SECONDS / 2)
    began = time.monotonic()
    try:
        try:
            is_acquired = acquire()
        finally:
            acquire_seconds = time.monotonic() - began
        if not is_acquired:
            return Outcome(acquire_seconds, "acquire() returned False for a free lock")
        compute(WORK_SECONDS / 2)
        release()
    except Exception as error:
        return Outcome(acquire_seconds, f"{type(error).__name__}: {error}")
    return Outcome(acquire_seconds, None)


def create_app(library: str, url: str, timeout_seconds: float) -> flask.Flask:
    import flask  # rush.py imports this module too, and does not need Flask

    logging.getLogger("fencedlock").setLevel(logging.ERROR)  # the server does not persist its data
    app = flask.Flask(__name__)
    client: Any
    if library == OURS:
        client = fencedlock.connect(url, ttl=LEASE_SECONDS)
    else:
        client = redis.Redis.from_url(url, max_connections=1000)  # one for each request

    @app.get("/package")
    def package() -> list[str]:
        return [fencedlock.__file__]

    @app.get("/orders/<number>")
    def order(number: str) -> list[object]:
        name = f"orders/{number}"
        if library == OURS:
            ours = fencedlock.RLock(name, client=client)
            return list(pay(partial(ours.acquire, timeout=timeout_seconds), ours.release))
        theirs = client.lock(name, timeout=LEASE_SECONDS, blocking_timeout=timeout_seconds)
        return list(pay(theirs.acquire, theirs.release))

    return app
