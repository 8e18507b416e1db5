"""A call for which no thread could be started is refused for good."""

import asyncio
import threading
from unittest.mock import patch

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._platform.threads import service_executor
from tests.support.waiting import eventually


def test_a_later_thread_does_not_make_a_refused_call():
    made = []
    with service_executor(1, "test") as executor:
        with patch.object(threading.Thread, "start", side_effect=RuntimeError):
            with pytest.raises(RuntimeError):
                executor.submit(made.append, "refused")
        executor.submit(made.append, "accepted").result(60)
    assert made == ["accepted"]


def test_a_task_that_got_no_thread_at_first_sends_its_request_once(server_of, connect, name):
    client = connect(server_of("etcd").url)
    lock = fencedlock.asyncio.RLock(name, client=client)
    bound = type(client._state.entry(name).bound)
    acquire = bound.acquire
    start = threading.Thread.start
    failures = [RuntimeError("can't start new thread")]
    requests = []

    def start_unless_first(thread):
        if thread.name.startswith("fencedlock-asyncio") and failures:
            raise failures.pop()
        start(thread)

    def record(*arguments, **options):
        requests.append(None)
        return acquire(*arguments, **options)

    async def main():
        async with lock:
            assert (failures, len(requests)) == ([], 1)

    with patch.object(threading.Thread, "start", start_unless_first):
        with patch.object(bound, "acquire", record):
            asyncio.run(main())
    eventually(lambda: not client.inspect(name).locked)
