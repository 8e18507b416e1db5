"""Three workers number invoices without duplicates, although one freezes."""

import multiprocessing
import os
import signal
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import fencedlock
from fencedlock.fencing.sqlite import SQLiteFence

fence = SQLiteFence()
lock = fencedlock.FairLock("invoice-numbers", ttl=2)


def connect(database):
    return closing(sqlite3.connect(database, timeout=30, isolation_level=None))


def issue_invoice(db, customer, render):
    """Issue the customer's invoice unless it exists, so a retry is safe."""
    with lock as token:
        with fence.transaction(db, token):
            numbers = dict(db.execute("SELECT customer, number FROM invoices"))
        if customer in numbers:
            return numbers[customer]
        number = max(numbers.values(), default=0) + 1

        document = render(number, customer)  # slow, so not in a transaction

        with fence.transaction(db, token):
            row = (number, customer, document)
            db.execute("INSERT INTO invoices VALUES (?, ?, ?)", row)
    return number


def render_invoice(number, customer):
    return f"Invoice {number} for {customer}"


def render_and_freeze(number, customer):
    print(f"{customer}: frozen while rendering invoice {number}", flush=True)
    signal.raise_signal(signal.SIGSTOP)  # also stops the lease renewals
    return render_invoice(number, customer)


def work(database, customer, render):
    os.environ.setdefault("FENCEDLOCK_URL", "embedded://")
    fencedlock.configure()
    with connect(database) as db:
        while True:
            try:
                number = issue_invoice(db, customer, render)
            except fencedlock.StaleTokenError, fencedlock.LockLostError:
                print(f"{customer}: write rejected, retrying", flush=True)
                render = render_invoice  # do not freeze a second time
            else:
                print(f"{customer}: issued invoice {number}", flush=True)
                return


def start_worker(*args):
    worker = multiprocessing.Process(target=work, args=args)
    worker.start()
    return worker


def main(database):
    with connect(database) as db:
        db.execute("CREATE TABLE invoices (number, customer, document)")
        fence.create(db)

    alice = start_worker(database, "alice", render_and_freeze)
    os.waitpid(alice.pid, os.WUNTRACED)  # returns when the worker is frozen

    bob = start_worker(database, "bob", render_invoice)
    carol = start_worker(database, "carol", render_invoice)
    bob.join()
    carol.join()

    os.kill(alice.pid, signal.SIGCONT)
    alice.join()

    with connect(database) as db:
        rows = db.execute("SELECT number FROM invoices ORDER BY number")
        print("invoice numbers:", [number for (number,) in rows])


if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    with tempfile.TemporaryDirectory() as folder:
        main(Path(folder, "billing.db"))
