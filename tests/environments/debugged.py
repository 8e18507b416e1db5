"""Holds a lock under debugpy. Usage: ``python -m tests.environments.debugged URL NAME TTL WHEN``.

WHEN says where the test's breakpoint is: ``at once`` is the first line of the block, when the
client's threads are just starting, and ``later`` is after they have renewed the lease.
"""

import sys

import debugpy  # noqa: T100

import fencedlock
from tests.support.waiting import eventually


def stop_here() -> None:
    return  # the breakpoint


def main(url: str, name: str, ttl: str, when: str) -> None:
    _, port = debugpy.listen(("127.0.0.1", 0))  # noqa: T100
    print(port, flush=True)
    debugpy.wait_for_client()  # noqa: T100
    lock = fencedlock.RLock(name, client=fencedlock.connect(url, ttl=float(ttl)))
    with lock:
        if when == "later":
            eventually(lambda: lock.remaining() < 0.8 * float(ttl))
            eventually(lambda: lock.remaining() > 0.8 * float(ttl))
        stop_here()
    print("kept", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
