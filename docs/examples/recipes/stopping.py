"""Stop a job that runs in a thread, from any host."""

import time

from fencedlock import Lock


def run_job(name, steps):
    with Lock(name) as token:
        signal = Lock(f"{name}/stop/{int(token)}")
        for step in steps:
            if signal.locked():
                return "stopped"
            step(token)
        return "finished"


def stop_job(name, number=None, timeout=30):  # on any host
    deadline = time.monotonic() + timeout
    lock = Lock(name)
    number = number or lock.info().token_number
    if number is None:  # no job is running
        return
    with Lock(f"{name}/stop/{number}"):
        while lock.info().token_number == number:
            if time.monotonic() > deadline:
                raise TimeoutError(f"job {name} has not stopped")
            time.sleep(0.1)
