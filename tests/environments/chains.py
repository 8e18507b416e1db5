"""The application of the workers in test_late_jobs.py. Tasks list their events in the broker."""

import os
import signal
import time

import redis
from celery import Celery
from celery.exceptions import Reject
from celery.signals import task_postrun, task_prerun

import fencedlock

BROKER_URL = os.environ["BROKER_URL"]

fencedlock.configure(os.environ["LOCK_URL"], ttl=int(os.environ["TTL"]))
broker = redis.Redis.from_url(BROKER_URL, socket_timeout=None)
app = Celery("chains", broker=BROKER_URL, backend=BROKER_URL)
app.conf.update(task_acks_late=True, worker_lost_wait=1, worker_enable_remote_control=False)
app.conf[f"task_{os.environ['ON_LOST']}_on_worker_lost"] = True


def record(story, event):
    """Return the number of the story's events."""
    return broker.rpush(f"events/{story}", event)


@app.task(name="step", bind=True, default_retry_delay=0)
@fencedlock.exclusive("{story}", busy="skip", at_least=600)
def step(self, story):
    is_first = record(story, "start") == 1
    if is_first and story == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if is_first and story == "retry":
        raise self.retry()
    if is_first and story == "requeue":
        raise Reject(requeue=True)
    if story == "visibility":
        broker.blpop("go")
    record(story, "end")
    return "exported"


def read_pages(self, story):
    """Replace the task with itself once, and hold the lock until the second task has begun."""
    if record(story, "start") > 1:
        return "exported"
    try:
        raise self.replace(self.s(story))
    finally:
        while broker.get(f"deliveries/{story}") == b"1":
            time.sleep(0.01)
        time.sleep(1)


for name, at_least in ("pages", 0), ("kept pages", 600):
    skipping = fencedlock.exclusive("{story}", busy="skip", at_least=at_least)
    app.task(skipping(read_pages), name=name, bind=True)


@app.task(name="after")
def after(result, story):
    record(story, "after")
    return result


@app.task(name="occupy")
def occupy():
    record("occupy", "start")
    broker.blpop("go")


@app.task(name="retrying", default_retry_delay=1, max_retries=1)
@fencedlock.exclusive("{story}", busy="retry")
def retrying(story):
    record(story, "start")


@task_prerun.connect
def count_delivery(args, **_):
    if len(args) == 1:
        broker.incr(f"deliveries/{args[0]}")


@task_postrun.connect
def record_ignored(args, state, **_):
    if state == "IGNORED":
        record(args[0], state)
