"""A ticket shop that grows from one process to three."""

import multiprocessing
import os
import sqlite3
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import fencedlock

SEATS = 10
CUSTOMERS = 30


def query(database, sql):
    with closing(sqlite3.connect(database, timeout=30)) as db, db:
        return db.execute(sql).fetchone()


def sell_ticket(database, lock):
    """Sell one ticket. Return False if the concert is sold out."""
    with lock:
        (sold,) = query(database, "SELECT count(*) FROM tickets")
        if sold >= SEATS:
            return False
        time.sleep(0.05)  # stands for a call to the payment provider
        query(database, "INSERT INTO tickets DEFAULT VALUES")
        return True


def make_lock(library):
    if library == "threading":
        return threading.RLock()
    os.environ.setdefault("FENCEDLOCK_URL", "embedded://")
    fencedlock.configure()
    return fencedlock.RLock("concerts/42")


def serve(database, library, ports):
    """Run one process of the service, with a thread for each request."""
    lock = make_lock(library)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            sold = sell_ticket(database, lock)
            status = HTTPStatus.CREATED if sold else HTTPStatus.CONFLICT
            self.send_response_only(status)
            self.end_headers()

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    ports.put(server.server_port)
    server.serve_forever()


def buy_ticket(port):
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("POST", "/tickets")
        return connection.getresponse().status == HTTPStatus.CREATED


def run_sale(database, library, processes):
    """Start the service, send all customers to it, and count the sales."""
    query(database, "CREATE TABLE tickets (id INTEGER PRIMARY KEY)")
    queue = multiprocessing.Queue()
    workers = [
        multiprocessing.Process(
            target=serve, args=(database, library, queue), daemon=True
        )
        for _ in range(processes)
    ]
    for worker in workers:
        worker.start()
    ports = [queue.get(timeout=60) for _ in workers]

    # Spread the requests over the processes, as a load balancer would.
    targets = [ports[i % processes] for i in range(CUSTOMERS)]
    with ThreadPoolExecutor(max_workers=6) as customers:
        sold = sum(customers.map(buy_ticket, targets))

    for worker in workers:
        worker.terminate()
        worker.join()
    return sold


def main():
    multiprocessing.set_start_method("spawn")
    sales = [("threading", 1), ("threading", 3), ("fencedlock", 3)]
    for library, processes in sales:
        with tempfile.TemporaryDirectory() as folder:
            sold = run_sale(Path(folder, "shop.db"), library, processes)
        setup = f"{library}.RLock, processes={processes}"
        print(f"{setup}: sold {sold} tickets for {SEATS} seats")


if __name__ == "__main__":
    main()
