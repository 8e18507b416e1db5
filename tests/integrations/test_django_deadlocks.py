"""A row lock and a lock of ``django://`` do not wait for each other without end."""

import pytest

from tests.support.django_projects import project, server_kind  # noqa: F401

# ruff: noqa: F811 - the fixtures are imported

SCENE = """
import threading, time
import psycopg
from concurrent.futures import ThreadPoolExecutor

def scene(waits_for, timeout=-1):
    direct = lambda: psycopg.connect(**connection.get_connection_params())
    update = "UPDATE orders SET paid = 1 WHERE id = %s"
    with direct() as db:
        db.execute("CREATE TABLE orders AS SELECT id, 0 AS paid FROM generate_series(1, 3) AS id")
    colleague = direct()
    colleague.execute(update, [2])

    def job():
        with direct() as db, FENCE.transaction(db, fencedlock.RLock("orders")):
            db.execute(update, [1 if waits_for == "the request" else 2])

    def awaited():
        return " ".join(map(str, fencedlock.default_client().inspect("orders").blockers))

    with ThreadPoolExecutor() as pool, transaction.atomic():
        connection.cursor().execute(update, [1])
        running = pool.submit(job)
        while f"waiting for backend" not in awaited():
            time.sleep(0.01)
        owner = connection.connection if waits_for == "the request" else colleague
        assert f"waiting for backend {owner.info.backend_pid})" in awaited()
        if waits_for == "a chain":
            pool.submit(lambda: (colleague.execute(update, [1]), colleague.commit()))
        else:
            threading.Timer(3, colleague.rollback).start()
        try:
            print("outcome:", LOCK.acquire(timeout=timeout) and (LOCK.release() or True))
        except fencedlock.WouldDeadlockError:
            print("outcome: deadlock")
    running.result()
"""


@pytest.mark.parametrize(
    ("arguments", "outcome"),
    [
        (("the request",), "deadlock"),
        (("a chain",), "deadlock"),
        (("a colleague",), "True"),
        (("the request", 3), "False"),
    ],
    ids=["direct", "chain", "colleague", "timeout"],
)
def test_only_the_root_of_a_deadlock_gets_an_error(arguments, outcome, project):
    command = f"from shop.models import scene; scene(*{arguments!r})"
    assert f"outcome: {outcome}" in project.run(SCENE, "shell", "-c", command)
