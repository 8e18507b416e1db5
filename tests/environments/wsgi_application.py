"""WSGI app for test_uwsgi.py.

The client is created at import time. If ``USE_AT_IMPORT`` is set, it is also used then.
"""

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import fencedlock
from tests.support.forks import settle

client = fencedlock.connect(os.environ["LOCK_URL"], ttl=60)
lock = fencedlock.FairLock(os.environ["LOCK_NAME"], client=client)
counter, meeting = Path(os.environ["COUNTER"]), Path(os.environ["MEETING"])

if os.environ["USE_AT_IMPORT"]:
    with lock:
        pass
    settle()  # avoids a hang of CPython in the workers


def count(times: int) -> dict[str, Any]:
    """Increase the counter while all other workers do so too, and return the tokens."""
    (meeting / str(os.getpid())).touch()
    while len(list(meeting.iterdir())) < int(os.environ["WORKERS"]):
        time.sleep(0.002)
    tokens = []
    for _ in range(times):
        with lock as token:
            counter.write_text(str(int(counter.read_text()) + 1))
            tokens.append(int(token))
    return {"tokens": tokens}


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    """Serve ``/count/TIMES``, and ``/hold``, which acquires the lock and never releases it."""
    said: dict[str, Any]
    try:
        what, _, times = environ["PATH_INFO"].strip("/").partition("/")
        said = count(int(times)) if what == "count" else {"held": lock.acquire(timeout=30)}
        said["client"] = client.id
    except BaseException as error:
        said = {"error": repr(error)}
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps({"pid": os.getpid(), **said}).encode()]
