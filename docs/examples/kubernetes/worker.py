"""A worker for deployment.yaml. The replicas process one batch at a time."""

import logging
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import fencedlock


class Health(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()


log = logging.getLogger(__name__)
client = fencedlock.configure(exit_on_sigterm=True)

# The pod may start before the lock server does.
while True:
    try:
        client.ping()
        break
    except fencedlock.BackendUnavailableError as error:
        log.warning("waiting for the lock server: %s", error)
        time.sleep(1)

health = ThreadingHTTPServer(("", int(os.environ["PORT"])), Health)
threading.Thread(target=health.serve_forever, daemon=True).start()

lock = fencedlock.FairLock("invoices")
while True:
    try:
        with lock as token:
            print("processing a batch with token", token, flush=True)
            time.sleep(10)  # stands for the real work
    except fencedlock.BackendUnavailableError, fencedlock.LockLostError:
        log.exception("the lock was unavailable or lost")
        time.sleep(1)
