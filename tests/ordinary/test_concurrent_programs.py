"""Programs that use the threads, tasks and decorators of the standard library."""

import asyncio
import copy
import functools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager, suppress
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.ordinary.twice import gives


@gives(list(range(20)))
def test_pool_jobs_make_a_new_lock_object_for_each_call(locks):
    log = Path("log")
    log.touch()

    def append(_job):
        with locks.RLock("log"), locks.RLock("log"):
            lines = log.read_text().split()
            log.write_text(" ".join([*lines, str(len(lines))]))

    with ThreadPoolExecutor(5) as pool:
        list(pool.map(append, range(20)))
    return [int(line) for line in log.read_text().split()]


@gives(2)
def test_a_new_semaphore_object_for_each_call_admits_two_jobs_at_once(locks):
    running = set()
    pair = threading.Barrier(2, timeout=60)

    def render(job):
        with locks.BoundedSemaphore("renderers", 2):
            running.add(job)
            pair.wait()
            count = len(running)
            pair.wait()
            running.remove(job)
            return count

    with ThreadPoolExecutor(4) as pool:
        return max(pool.map(render, range(4)))


@gives([0, 1, 4, 9, 16, 25])
def test_a_semaphore_bounds_the_queue_of_a_pool_and_callbacks_release_it(locks):
    room = locks.BoundedSemaphore("queue", 2)
    jobs = []
    with ThreadPoolExecutor(2) as pool:
        for number in range(6):
            room.acquire()
            jobs.append(pool.submit(pow, number, 2))
            jobs[-1].add_done_callback(lambda _: room.release())
    return [job.result() for job in jobs]


@gives([False, True])
def test_a_pool_job_releases_the_lock_that_its_submitter_acquired(locks):
    lock = locks.Lock("upload")
    lock.acquire()
    attempts = [locks.Lock("upload").acquire(blocking=False)]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.release).result()
    attempts.append(lock.acquire(timeout=60))
    lock.release()
    return attempts


@gives(["A", "B", "C"])
def test_a_holder_spreads_its_work_over_a_pool(locks):
    @locks.requires("catalog")
    def convert(page):
        return page.upper()

    with ThreadPoolExecutor(2) as pool, locks.RLock("catalog"):
        jobs = [pool.submit(copy_context().run, convert, page) for page in "abc"]
        return [job.result() for job in jobs]


@gives(["book", "pen"])
def test_copies_of_an_object_share_its_lock(locks):
    @dataclass
    class Cart:
        lock: object
        items: list = field(default_factory=list)

        def add(self, item):
            with self.lock:
                self.items.append(item)

    cart = Cart(locks.RLock("carts/1"))
    with cart.lock:
        copy.copy(cart).add("book")
        replace(cart).add("pen")
    return cart.items


@gives((55, 11))
def test_a_cached_recursive_method_reenters_its_lock(locks):
    class Series:
        name = "fibonacci"

        @classmethod
        @functools.cache
        @locks.exclusive("series/{cls.name}")
        def term(cls, index):
            return index if index < 2 else cls.term(index - 1) + cls.term(index - 2)

    return Series.term(10), Series.term.cache_info().misses


@gives("first")
def test_a_context_manager_holds_a_lock_around_its_yield(locks):
    @contextmanager
    def draft(path):
        with locks.RLock(f"files/{path}"):
            lines = []
            yield lines
            Path(path).write_text("".join(lines))

    @locks.exclusive("files/{path}")
    def read(path):
        return Path(path).open()

    with draft("notes") as lines:
        lines.append("first")
    with suppress(KeyError), draft("notes") as lines:
        lines.append({}["second"])
    with read("notes") as file:
        return file.read()


@gives([0, 1, 2])
def test_a_consumer_waits_on_a_condition_made_of_a_lock(locks):
    changed = threading.Condition(locks.RLock("inbox"))
    inbox = []

    def deliver(message):
        with changed:
            inbox.append(message)
            changed.notify()

    with ThreadPoolExecutor(1) as pool, changed:
        pool.map(deliver, range(3))
        changed.wait_for(lambda: len(inbox) == 3, timeout=60)
        return inbox.copy()


@gives(["timed out", "next request"])
async def test_a_request_that_times_out_while_it_waits_leaves_the_lock_usable(locks):
    async def request(timeout_seconds):
        try:
            async with asyncio.timeout(timeout_seconds), locks.asyncio.Lock("report"):
                return "next request"
        except TimeoutError:
            return "timed out"

    async with locks.asyncio.Lock("report"):
        first = await asyncio.create_task(request(0.05))
    return [first, await request(60)]


@gives(["cleaned up", "new search"])
async def test_a_new_search_cancels_the_one_that_holds_the_lock(locks):
    started = asyncio.Event()
    events = []

    @locks.exclusive("searches")
    async def search(*, endless):
        if not endless:
            return events.append("new search")
        try:
            started.set()
            return await asyncio.Future()
        finally:
            events.append("cleaned up")

    old = asyncio.create_task(search(endless=True))
    await started.wait()
    old.cancel()
    await asyncio.gather(old, search(endless=False), return_exceptions=True)
    return events


@gives(["a page is broken", "both permits are free"])
async def test_a_failing_task_group_returns_all_permits(locks):
    browsers = locks.asyncio.BoundedSemaphore("browsers", 2)
    events = []

    async def crawl(page):
        async with browsers:
            if not events:
                events.append("a page is broken")
                raise ValueError(page)
            await asyncio.Future()

    with suppress(ValueError):
        async with asyncio.TaskGroup() as group:
            for page in range(5):
                group.create_task(crawl(page))
    async with asyncio.timeout(60), AsyncExitStack() as stack:
        for _ in range(2):
            await stack.enter_async_context(browsers)
        return [*events, "both permits are free"]


@gives("stopped")
async def test_a_cancelled_holder_tells_its_thread_to_stop_and_locks_again(locks):
    loop = asyncio.get_running_loop()
    started = asyncio.Event()
    stop = threading.Event()

    def work():
        loop.call_soon_threadsafe(started.set)
        stop.wait(60)

    async def export():
        async with locks.asyncio.Lock("export"):
            try:
                await asyncio.to_thread(work)
            finally:
                stop.set()

    task = asyncio.create_task(export())
    await started.wait()
    task.cancel()
    await asyncio.wait([task])
    async with asyncio.timeout(60), locks.asyncio.Lock("export"):
        return "stopped" if task.cancelled() and stop.is_set() else "running"
