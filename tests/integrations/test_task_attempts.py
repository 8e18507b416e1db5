"""A skipping Celery task knows its earlier attempts by its id. test_late_jobs.py has workers."""

import asyncio
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from unittest import mock

import pytest

import fencedlock
from fencedlock._core.capabilities import Feature
from tests.support.proxy import LOSE_REPLY_AND_CUT
from tests.support.servers import KEEPS_DATA, free_port
from tests.support.waiting import eventually

celery = pytest.importorskip("celery")

FOREVER = 600


@pytest.fixture
def task():
    """Turns a function into a task."""

    def make(function, **options):
        if function.__name__ == "<lambda>":  # Celery compiles a function with this name.
            function.__name__ = "job"
        return app.task(function, name=uuid.uuid4().hex, shared=False, lazy=False, **options)

    with celery.Celery(set_as_current=False, broker="memory://") as app:
        yield make


@pytest.fixture
def skipping(client, name):
    return partial(fencedlock.exclusive, name, busy="skip", client=client)


def work():
    return "ran"


def fails_once(starts):
    def send():
        starts.append("start")
        if len(starts) == 1:
            raise ConnectionError
        return "sent"

    return send


def leave_dead_attempt(lock):
    lock.acquire()
    lock.detach(ttl=1)  # Nobody renews this lease.


@pytest.mark.needs(Feature.KEEP)
@pytest.mark.parametrize("timeout", [None, 0, 0.1])
def test_a_retry_ends_at_least_of_its_failed_attempt(timeout, task, backend, connect, name):
    client = connect(backend.url)
    once = fencedlock.exclusive(name, busy="skip", at_least=FOREVER, timeout=timeout, client=client)
    starts = []
    send = task(once(fails_once(starts)), autoretry_for=[ConnectionError])
    assert send.apply().result == "sent"
    copy = send.apply()
    assert (copy.state, copy.result, len(starts)) == ("SUCCESS", None, 2)


@pytest.mark.parametrize(
    "task_id", ["7", uuid.UUID(int=7), "é [retry 3] " * 30], ids=["7", "uuid", "long"]
)
@pytest.mark.parametrize("label", ["", "refund", "é" * 100], ids=len)
def test_the_whole_label_is_followed_by_the_whole_id(label, task_id, task, skipping, client, name):
    send = skipping(at_least=FOREVER, label=label)(fails_once([]))
    assert task(send, autoretry_for=[ConnectionError]).apply(task_id=task_id).result == "sent"
    assert client.inspect(name).label == f"{label} [task {task_id} retry 1]".lstrip()


def test_a_retry_does_not_repeat_a_helper_that_has_succeeded(task, skipping):
    mails = []
    mail = skipping(at_least=FOREVER)(lambda: mails.append("mail"))
    send = fails_once([])
    mail_and_send = task(lambda: mail() or send(), autoretry_for=[ConnectionError])
    assert (mail_and_send.apply().result, mails) == ("sent", ["mail"])


def test_a_retry_passes_each_of_two_decorators(task, skipping, client, name):
    other = fencedlock.exclusive(f"{name}/2", busy="skip", at_least=FOREVER, client=client)
    send = other(skipping(at_least=FOREVER)(fails_once([])))
    assert task(send, autoretry_for=[ConnectionError]).apply().result == "sent"


@pytest.mark.parametrize("is_helper", [False, True])
@pytest.mark.parametrize("timeout", [None, 0, 0.1])
def test_a_task_outlasts_the_lease_of_its_dead_attempt(
    timeout, is_helper, task, skipping, connect, server, name
):
    label = "work [task 1 retry 0]"
    leave_dead_attempt(fencedlock.Lock(name, client=connect(server.url), label=label))
    job = skipping(timeout=timeout)(work)
    assert task((lambda: job() or "") if is_helper else job).apply(task_id="1").result == "ran"


@pytest.mark.parametrize("other_id", ["11", "1 retry 0] [task 2", "2"])
def test_a_task_does_not_wait_for_another_task(other_id, task, skipping, client, name):
    with fencedlock.Lock(name, client=client, label=f"work [task {other_id} retry 0]"):
        result = task(skipping(ttl=FOREVER)(work)).apply(task_id="1")
    assert (result.state, result.result) == ("SUCCESS", None)


@pytest.mark.parametrize(("first", "second"), [(0, 0), (1, 0)], ids=["same", "stale"])
def test_a_delivery_of_a_task_that_has_ended_stores_no_result(first, second, task, skipping):
    job = task(skipping(at_least=FOREVER, ttl=FOREVER)(work))
    assert job.apply(task_id="1", retries=first).result == "ran"
    assert job.apply(task_id="1", retries=second).state == "IGNORED"


@pytest.mark.parametrize(("retries", "state"), [(0, "IGNORED"), (1, "SUCCESS")])
def test_only_a_retry_waits_longer_than_a_lease_for_an_attempt_that_is_alive(
    retries, state, task, skipping, client, name
):
    may_end = threading.Event()
    job = task(skipping(ttl=2)(lambda seconds: may_end.wait(seconds)))
    with ThreadPoolExecutor(2) as threads:
        threads.submit(job.apply, [FOREVER], task_id="1")
        eventually(lambda: client.inspect(name).locked)
        second = threads.submit(job.apply, [0], task_id="1", retries=retries)
        if retries:
            with pytest.raises(TimeoutError):
                second.result(8)
        else:
            second.result()
        may_end.set()
        assert second.result().state == state


def test_the_helpers_of_a_task_wait_for_one_lease_in_all(task, skipping, connect, server, name):
    helper = skipping(timeout=0, ttl=1)(work)
    job = task(lambda: [helper() for _ in range(200)])  # 200 waits would exceed the test's timeout.
    with fencedlock.Lock(name, client=connect(server.url), label="work [task 1 retry 0]"):
        assert job.apply(task_id="1").result == [None] * 200


def test_calls_of_one_attempt_skip_each_other_at_once(task, skipping):
    @skipping(ttl=FOREVER)
    async def refresh(skipped):
        await skipped.wait()
        return "ran"

    async def call(skipped):
        result = await refresh(skipped)
        skipped.set()
        return str(result)

    async def two_calls():
        skipped = asyncio.Event()
        return sorted(await asyncio.gather(call(skipped), call(skipped)))

    assert task(lambda: asyncio.run(two_calls())).apply().result == ["None", "ran"]


def test_a_task_that_calls_itself_is_its_own_helper(task, client, name):
    @task
    @fencedlock.exclusive(name + "/{page}", busy="skip", at_least=FOREVER, client=client)
    def crawl(page):
        return [crawl("b"), crawl("b")] if page == "a" else page

    assert crawl.apply(["a"]).result == ["b", None]


def test_a_task_runs_with_a_mocked_request(task, skipping):
    job = task(skipping()(work))
    with mock.patch("celery.app.task.Task.request", called_directly=False):
        assert job() == "ran"


@pytest.mark.parametrize("step", range(1, 5))
def test_a_retry_waits_for_the_server_at_each_of_its_steps(step, task, own_server, proxy, connect):
    server = own_server(**KEEPS_DATA)
    link = proxy(server)
    starts = []
    requests = []

    def fail_at_step(request):
        if b"{job}" in request and len(starts) == 2 and len(requests) < step:
            requests.append(request)
            if len(requests) == step:
                link.switch(free_port())
                threading.Timer(1, link.switch, [server.port]).start()
                return LOSE_REPLY_AND_CUT
        return None

    once = fencedlock.exclusive("job", busy="skip", at_least=FOREVER, client=connect(link.url))
    link.rule = fail_at_step
    send = task(
        once(fails_once(starts)),
        autoretry_for=[ConnectionError],
        on_retry=lambda *_: starts.append("retry"),
    )
    assert (send.apply().result, len(requests)) == ("sent", step)


@pytest.mark.parametrize(("error", "is_kept"), [(SystemExit, False), (ValueError, True)])
def test_a_terminated_task_keeps_no_lock_from_its_next_delivery(
    error, is_kept, task, skipping, client, name
):
    def fail():
        raise error

    with pytest.raises(error):
        task(skipping(at_least=FOREVER)(fail), acks_late=True).apply(throw=True)
    assert client.inspect(name).locked == is_kept


def logged(function):
    return wraps(function)(lambda: function())


def django_task(_function):
    """Return an empty task, because its constructor needs the settings of a project."""
    return object.__new__(pytest.importorskip("django.tasks").Task)


@pytest.mark.parametrize(
    "decorator",
    [fencedlock.exclusive("x"), fencedlock.limited("x", 2), fencedlock.requires("x")],
    ids=["exclusive", "limited", "requires"],
)
@pytest.mark.parametrize("kind", ["task", "lazy task", "wrapped task", "django"])
def test_a_decorator_refuses_a_task_object(kind, decorator, task):
    with celery.Celery(set_as_current=False) as app:
        make = {
            "task": task,
            "lazy task": app.task(shared=False),
            "wrapped task": lambda function: logged(task(function)),
            "django": django_task,
        }[kind]
        with pytest.raises(fencedlock.ConfigurationError, match="below the task's decorator"):
            decorator(make(work))


def test_a_decorator_accepts_an_object_that_only_resembles_a_task(skipping):
    class Task:
        apply_async = enqueue = delay = work

        def __call__(self):
            return "ran"

    assert skipping()(Task())() == "ran"
