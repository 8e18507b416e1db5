"""A host of test_late_jobs.py, which starts a job in each way that the manual shows.

It is also the application of a Celery worker. Each job adds its name to the file ``BOOK``.
"""

import asyncio
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery

import fencedlock

URL = os.environ["LOCK_URL"]
BOOK = Path(os.environ["BOOK"])
ONCE = {"busy": "skip", "at_least": 600}

client = fencedlock.configure(URL, ttl=int(os.environ["TTL"]))
app = Celery("scheduling", broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])


def record(job):
    with BOOK.open("a") as book:
        book.write(f"{job}\n")


@fencedlock.exclusive("{job}", **ONCE)
def function(job):
    record(job)


@fencedlock.exclusive("coroutine", **ONCE)
async def coroutine():
    record("coroutine")


@fencedlock.exclusive("generator", **ONCE)
def generator():
    yield record("generator")


@app.task(name="limited")
@fencedlock.limited("limited", 1, busy="skip")
def limited():
    record("limited")
    while BOOK.read_text().count("limited-skipped") < 2:  # Nothing keeps a permit after its job.
        time.sleep(0.05)
    return True


@app.task(name="skip")
@fencedlock.exclusive("celery-skip", **ONCE)
def celery_skip():
    record("celery-skip")


@app.task(name="retry", default_retry_delay=1, max_retries=int(os.environ["RETRIES"]))
@fencedlock.exclusive("celery-retry", busy="retry")
def celery_retry():
    record("celery-retry")


def cron():
    url = f"{URL}{'&' if '?' in URL else '?'}ttl={os.environ['TTL']}"
    run = [sys.executable, "-m", "fencedlock", "--url", url, "run", "cron"]
    run += ["--no-wait", "-E", "0", "--at-least", "5m"]
    subprocess.run([*run, "--", "sh", "-c", 'echo cron >> "$BOOK"'], check=True)


def schedule(job, *arguments):
    scheduler = BackgroundScheduler(job_defaults={"misfire_grace_time": None})
    scheduler.start()
    has_ended = threading.Event()
    scheduler.add_job(lambda: (job(*arguments), has_ended.set()))
    has_ended.wait()


def lead(term):
    schedule(record, "leader")
    term.lost.wait()


def main():
    print("ready", flush=True)
    input()
    election = fencedlock.Election("scheduler", ttl=600)
    threading.Thread(target=election.run, args=[lead], daemon=True).start()
    jobs = [
        lambda: function("function"),
        lambda: asyncio.run(coroutine()),
        lambda: list(generator()),
        lambda: limited.apply(throw=True).result or record("limited-skipped"),
        lambda: schedule(function, "apscheduler"),
        lambda: celery_skip.delay().get(),
        cron,
    ]
    with ThreadPoolExecutor(len(jobs)) as threads:
        for result in [threads.submit(job) for job in jobs]:
            result.result()
    print("done", flush=True)
    input()


if __name__ == "__main__":
    main()
