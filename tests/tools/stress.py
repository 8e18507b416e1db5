"""Two processes compete for every kind of lock, with timeouts, cancellations and signals.

Run it with ``python -m tests.tools.stress redis --seconds 60 --seed 7``. The seed repeats the
random choices, but not the timing. ``test_stress.py`` runs it for a few seconds.

A run fails on an overlap, a token that does not increase, an unexpected exception, a logged error,
a lost lock, a stall, or a table that does not become empty.

The run consists of short rounds. A round ends only when every caller in both processes has returned
and the tables are empty. A single stuck caller therefore stops all progress, and later traffic
can't rescue it.
"""

import argparse
import asyncio
import faulthandler
import itertools
import logging
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import fencedlock
import fencedlock.asyncio
from tests.support.front import leftovers

PROCESSES = 2
THREADS = (0, 1, 3, 8)
TASKS = (0, 0, 1, 1, 3, 8, 8, 80)
"""How many callers a process may have in a round. 80 tasks don't all fit in the server's queue."""

ROUND_SECONDS = 0.15
STALL_SECONDS = 2.0
TICK_SECONDS = 0.05
PATIENCE_SECONDS = 60.0
TTL_SECONDS = 60.0
"""Long enough that a forgotten lock causes a stall before its lease expires."""

KINDS = ("Lock", "Semaphore", "RWLock", "RLock", "FairLock")
"""Callers acquire nested locks in this order, so that the test itself cannot deadlock."""

HANDLERS = ("lock", "raise")
"""The actions of signal handlers: acquire a lock, or raise an exception."""

FOR_HANDLERS = ("RLock", "FairLock")
REENTRANT = ("RWLock", *FOR_HANDLERS)
PERMITS = 2
SEQUENCES = (*KINDS, *(f"Semaphore#slot{slot}" for slot in range(PERMITS)))
"""The names that have a sequence of tokens."""

ALONE = 0
READERS = -1
"""Holders may have the same token only within a group, such as the readers.

A main thread and its signal handlers are also a group, whose number is the process id.
"""

_spawn = multiprocessing.get_context("spawn")


class Interrupt(BaseException):
    """An exception like that of Ctrl+C."""


class TimeLimitError(TimeoutError):
    """An exception like that of the ``signal.alarm`` recipe. It is an OSError."""


INTERRUPTS = (Interrupt, TimeLimitError)


class Plan(NamedTuple):
    """The settings of a run. Its locks have the names ``PREFIX/KIND``."""

    url: str
    prefix: str
    seconds: float
    seed: int = 1
    handlers: tuple[str, ...] = HANDLERS


class Referee:
    """The memory that the processes share. It has no mutex, which an interrupt could leave held."""

    def __init__(self) -> None:
        self.barrier = _spawn.Barrier(PROCESSES)
        self._tokens = _spawn.RawArray("Q", len(SEQUENCES))
        self._groups = _spawn.RawArray("q", len(SEQUENCES))
        self._ticks = _spawn.RawArray("q", PROCESSES)
        self._progress_tick = _spawn.RawValue("q")
        self._has_failed = _spawn.RawValue("b")
        self._is_over = _spawn.RawValue("b")

    def enter(self, token: fencedlock.FencingToken, group: int) -> None:
        """Check and record the token at the start of a critical section."""
        index = _sequence_of(token)
        latest = self._tokens[index]
        may_repeat = group != ALONE and group == self._groups[index]
        if token.value < latest or (token.value == latest and not may_repeat):
            self.fail(f"token does not increase: {token!r} follows {latest}")
        self._groups[index] = group
        self._tokens[index] = token.value

    def confirm(self, token: fencedlock.FencingToken) -> None:
        """Check that no other holder has entered since the holder of this token."""
        latest = self._tokens[_sequence_of(token)]
        if latest != token.value:
            self.fail(f"overlap: {latest} has entered while {token!r} was held")

    def progress(self) -> None:
        self._progress_tick.value = min(self._ticks)

    def tick(self, process: int) -> float:
        """Wait for one tick, and return the seconds since the latest progress.

        A late tick counts only once, and no process gets ahead of another. Time in which one of
        the processes is not scheduled therefore does not count.
        """
        time.sleep(TICK_SECONDS)
        self._ticks[process] = min(self._ticks) + 1
        return float(min(self._ticks) - self._progress_tick.value) * TICK_SECONDS

    def end_round(self, *, is_last: bool) -> bool:
        """Wait for the other process. Return True if this was the last round for either."""
        self.barrier.wait()
        if is_last:
            self._is_over.value = True
        self.barrier.wait()
        self.progress()
        return bool(self._is_over.value)

    def fail(self, reason: str) -> None:
        self._has_failed.value = True
        os.write(2, f"FAILED in process {os.getpid()}: {reason}\n".encode())

    @property
    def has_failed(self) -> bool:
        return bool(self._has_failed.value)


def _sequence_of(token: fencedlock.FencingToken) -> int:
    return SEQUENCES.index(token.lock.rpartition("/")[2])


class Step(NamedTuple):
    """One ``with`` statement. A turn is a list of steps, each nested in the previous one."""

    kind: str
    timeout: float | None
    work_seconds: float
    reads: bool
    has_new_object: bool


def short_seconds(rng: random.Random) -> float:
    """Return 20 microseconds to 20 milliseconds. Each order of magnitude is equally likely."""
    return 2 * 10 ** rng.uniform(-5, -2)


def draw_step(rng: random.Random, kind: str) -> Step:
    return Step(
        kind,
        timeout=rng.choice([None, None, None, 0, short_seconds(rng)]),
        work_seconds=rng.choice([0, short_seconds(rng) / 10]),
        reads=kind == "RWLock" and rng.random() < 0.6,
        has_new_object=rng.random() < 0.3,
    )


def draw_turn(rng: random.Random, kinds: list[str]) -> list[Step]:
    chosen = set(rng.choices(kinds, k=rng.choice([1, 1, 1, 2])))
    steps = [draw_step(rng, kind) for kind in KINDS if kind in chosen]
    if steps[-1].kind in REENTRANT and rng.random() < 0.3:
        steps.append(steps[-1]._replace(timeout=None))
    return steps


class Locks:
    """The lock objects of ``fencedlock`` or of ``fencedlock.asyncio``."""

    def __init__(self, module: ModuleType, client: fencedlock.Client, prefix: str) -> None:
        self._module = module
        self._client = client
        self._prefix = prefix
        self._reused = {kind: self._make(kind) for kind in KINDS}

    def manager(self, step: Step) -> Any:
        """Return the context manager for a step."""
        lock = self._make(step.kind) if step.has_new_object else self._reused[step.kind]
        if step.kind == "Semaphore":
            return lock.permit(timeout=step.timeout)
        if step.kind == "RWLock":
            lock = lock.read if step.reads else lock.write
        return lock if step.timeout is None else lock.within(step.timeout)

    def owns_rwlock(self) -> bool:
        lock = self._reused["RWLock"]
        return bool(lock.read.owned() or lock.write.owned())

    def _make(self, kind: str) -> Any:
        limit = [PERMITS] if kind == "Semaphore" else []
        return getattr(self._module, kind)(f"{self._prefix}/{kind}", *limit, client=self._client)


class Worker:
    """One process. Its threads and its loop outlive the rounds, as their exit would free locks."""

    def __init__(self, referee: Referee, number: int, plan: Plan) -> None:
        self._referee = referee
        self._number = number
        self._plan = plan
        self._client = fencedlock.connect(plan.url, ttl=TTL_SECONDS, on_lost=self._on_lost)
        self._locks = Locks(fencedlock, self._client, plan.prefix)
        self._task_locks = Locks(fencedlock.asyncio, self._client, plan.prefix)
        self._threads = ThreadPoolExecutor(max(THREADS), "stress")
        self._loop = asyncio.new_event_loop()
        self._turns: dict[str, list[Step]] = {}
        """What each caller is doing, for the report of a failure."""
        self._signals: list[Step | type[BaseException]] = []
        """What the next signals do, from last to first: take a lock, or raise an exception."""
        self._events: list[str] = []
        self._longest_pause_seconds = 0.0

    def run(self) -> None:
        self._start()
        common = random.Random(self._plan.seed)
        own = random.Random(f"{self._plan.seed}/{self._number}")
        end = time.monotonic() + self._plan.seconds
        for first in itertools.cycle(KINDS):
            self._round(own, [first, *common.sample(KINDS, common.choice([0, 0, 1, 5]))])
            if self._referee.end_round(is_last=time.monotonic() > end):
                break
        self._client.close()
        counts = [f"{event} {count}" for event, count in sorted(Counter(self._events).items())]
        counts.append(f"longest pause {self._longest_pause_seconds:.2f} s")
        sys.stdout.write(", ".join(counts) + "\n")

    def _start(self) -> None:
        sys.setswitchinterval(0.0002)
        sys.unraisablehook = self._on_unraisable
        threading.excepthook = lambda args: self._on_error(args.exc_value)
        signal.signal(signal.SIGALRM, self._on_signal)
        for logger in ("fencedlock", "asyncio"):
            logging.getLogger(logger).addFilter(self._on_log)
        threading.Thread(target=self._loop.run_forever, name="loop", daemon=True).start()
        with fencedlock.RLock(f"first connection/{os.getpid()}", client=self._client):
            self._referee.barrier.wait()
        threading.Thread(target=self._watch, name="watchdog", daemon=True).start()

    def _round(self, rng: random.Random, kinds: list[str]) -> None:
        end = time.monotonic() + ROUND_SECONDS

        def arguments() -> tuple[random.Random, list[str], float]:
            return random.Random(rng.random()), kinds, end

        callers: list[Future[None]] = [
            self._threads.submit(self._thread, *arguments()) for _ in range(rng.choice(THREADS))
        ]
        callers += [
            asyncio.run_coroutine_threadsafe(self._task(*arguments()), self._loop)
            for _ in range(rng.choice(TASKS))
        ]
        self._thread(*arguments())
        for caller in callers:
            caller.result()
        while leftovers(self._client):
            time.sleep(0.002)
        self._events.append("rounds")

    @contextmanager
    def _turn(self, caller: str, steps: list[Step]) -> Iterator[None]:
        self._turns[caller] = steps
        try:
            yield
        except fencedlock.AcquireTimeoutError as error:
            self._on_timeout(error, steps)
        except BaseException as error:
            self._on_error(error)
        del self._turns[caller]
        self._referee.progress()

    def _enter(self, step: Step, entered: Any, outer: str, group: int) -> fencedlock.FencingToken:
        """Check the value of a ``with`` statement, and return its token."""
        token: fencedlock.FencingToken = entered.token if step.kind == "Semaphore" else entered
        if step.kind != outer:
            self._referee.enter(token, READERS if step.reads else group)
        self._events.append(step.kind)
        return token

    # --- threads

    def _thread(self, rng: random.Random, kinds: list[str], end: float) -> None:
        thread = threading.current_thread()
        for steps in _turns_until(end, rng, kinds):
            with self._turn(thread.name, steps):
                if thread is threading.main_thread() and self._plan.handlers:
                    self._hold_with_signals(rng, steps)
                else:
                    self._hold(steps, ALONE)

    def _hold(self, steps: list[Step], group: int, outer: str = "") -> None:
        step, *inner = steps
        with self._locks.manager(step) as entered:
            token = self._enter(step, entered, outer, group)
            if inner:
                self._hold(inner, group, step.kind)
            time.sleep(step.work_seconds)
            self._referee.confirm(token)

    def _hold_with_signals(self, rng: random.Random, steps: list[Step]) -> None:
        allowed = [kind for kind in KINDS[KINDS.index(steps[-1].kind) :] if kind in FOR_HANDLERS]
        kind = rng.choice(allowed)  # only one, because a handler may interrupt another
        planned: list[Step | type[BaseException]] = [
            draw_step(rng, kind) if handler == "lock" else rng.choice(INTERRUPTS)
            for handler in rng.choices(self._plan.handlers, k=rng.choice([1, 2]))
        ]
        try:
            try:
                self._signals = planned
                signal.setitimer(signal.ITIMER_REAL, short_seconds(rng), short_seconds(rng))
                self._hold(steps, os.getpid())
            finally:
                self._signals = []
        except INTERRUPTS:
            self._events.append("interrupts")
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        # An interrupted with block may leave its release to the background. Until then, taking the
        # other side of a read-write lock would count as an upgrade, or as a read by the writer.
        while self._locks.owns_rwlock():
            time.sleep(0.002)

    def _on_signal(self, *_: object) -> None:
        if len(self._signals) <= 1:
            signal.setitimer(signal.ITIMER_REAL, 0)  # further signals could wake a stuck caller
        try:
            action = self._signals.pop()
        except IndexError:
            return
        if not isinstance(action, Step):
            raise action
        try:
            self._hold([action], os.getpid())
            self._events.append("locks in handlers")
        except fencedlock.AcquireTimeoutError as error:
            self._on_timeout(error, [action])
        except INTERRUPTS:
            raise
        except Exception as error:  # the interrupted call might mistake this error for its own
            self._on_error(error)

    # --- tasks

    async def _task(self, rng: random.Random, kinds: list[str], end: float) -> None:
        for steps in _turns_until(end, rng, kinds):
            with self._turn(f"task {id(rng):x}", steps):
                way = rng.choice([self._hold_with_deadline, self._hold_with_cancellations])
                await way(rng, steps)

    async def _hold_in_task(self, steps: list[Step], outer: str = "") -> None:
        step, *inner = steps
        async with self._task_locks.manager(step) as entered:
            token = self._enter(step, entered, outer, ALONE)
            if inner:
                await self._hold_in_task(inner, step.kind)
            await asyncio.sleep(step.work_seconds)
            self._referee.confirm(token)

    async def _hold_with_deadline(self, rng: random.Random, steps: list[Step]) -> None:
        """Take a turn in the calling task, which continues after its cancellation."""
        deadline = asyncio.timeout(rng.choice([None, short_seconds(rng)]))
        try:
            async with deadline:
                await self._hold_in_task(steps)
        except TimeoutError:
            if not deadline.expired():
                raise
            self._events.append("cancellations")

    async def _hold_with_cancellations(self, rng: random.Random, steps: list[Step]) -> None:
        """Take a turn in a new task, which is cancelled up to two times."""
        task = asyncio.create_task(self._hold_in_task(steps))
        for _ in range(rng.randrange(3)):
            await asyncio.wait([task], timeout=short_seconds(rng))
            task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            if not task.cancelling():
                raise
            self._events.append("cancellations")

    # --- failures

    def _on_timeout(self, error: BaseException, steps: list[Step]) -> None:
        self._events.append("timeouts")
        if all(step.timeout is None for step in steps):
            self._on_error(error)

    def _on_error(self, error: BaseException | None) -> None:
        self._referee.fail(f"unexpected exception:\n{''.join(traceback.format_exception(error))}")

    def _on_unraisable(self, args: sys.UnraisableHookArgs) -> None:
        if not isinstance(args.exc_value, INTERRUPTS):  # Python ignores them in a destructor
            self._on_error(args.exc_value)

    def _on_lost(self, *arguments: object) -> None:
        self._referee.fail(f"lost lock: {arguments}")

    def _on_log(self, record: logging.LogRecord) -> bool:
        if record.levelno >= logging.ERROR:
            self._referee.fail(f"logged error: {record.getMessage()}")
        return True

    def _watch(self) -> None:
        """Detect stalls. After a failure in either process, describe this process and end it."""
        while not self._referee.has_failed:
            pause_seconds = self._referee.tick(self._number)
            self._longest_pause_seconds = max(self._longest_pause_seconds, pause_seconds)
            if pause_seconds > STALL_SECONDS:
                self._referee.fail(f"stall: callers or tables are stuck for {STALL_SECONDS} s")
        try:
            os.write(2, self._describe().encode())
            for kind in KINDS:
                info = self._client.inspect(f"{self._plan.prefix}/{kind}")
                if info.locked or info.waiters:
                    os.write(2, f"\n=== on the server: {info!r}\n".encode())
            time.sleep(4 * TICK_SECONDS)  # the end of this process may end the other's stall
        finally:
            os._exit(1)

    def _describe(self) -> str:
        lines = [f"\n=== process {os.getpid()}", f"tables: {leftovers(self._client)}"]
        lines += [f"{caller}: {steps}" for caller, steps in self._turns.copy().items()]
        names = {thread.ident: thread.name for thread in threading.enumerate()}
        stacks = defaultdict(list)
        for ident, frame in sys._current_frames().items():
            stacks["".join(traceback.format_stack(frame))].append(f"thread {names.get(ident)}")
        for task in asyncio.all_tasks(self._loop):
            stacks[_stack_of(task)].append(task.get_name())
        lines += [f"--- {', '.join(callers)}\n{stack}" for stack, callers in stacks.items()]
        return "\n".join(lines)


def _turns_until(end: float, rng: random.Random, kinds: list[str]) -> Iterator[list[Step]]:
    yield draw_turn(rng, kinds)  # even if a busy machine has started the caller late
    while time.monotonic() < end:
        yield draw_turn(rng, kinds)


def _stack_of(task: asyncio.Task[Any]) -> str:
    """Return the chain of awaits, of which ``Task.print_stack`` shows only the first."""
    lines = []
    awaited: Any = task.get_coro()
    while frame := getattr(awaited, "cr_frame", None):
        lines += traceback.format_stack(frame, limit=1)
        awaited = awaited.cr_await
    return "".join(lines)


def _work(referee: Referee, number: int, plan: Plan) -> None:
    # This ends the process even if its watchdog can't run.
    faulthandler.dump_traceback_later(plan.seconds + PATIENCE_SECONDS, exit=True)
    try:
        Worker(referee, number, plan).run()
    except BaseException:
        referee.fail(f"unexpected exception:\n{traceback.format_exc()}")
        referee.barrier.abort()


def run(plan: Plan) -> bool:
    """Run the test. Return False after a failure, which stderr describes."""
    referee = Referee()
    processes = [
        _spawn.Process(target=_work, args=(referee, number, plan)) for number in range(PROCESSES)
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    return not referee.has_failed and all(process.exitcode == 0 for process in processes)


def main() -> None:
    # The workers import this module too, and start faster without the servers' libraries.
    from tests.support.any_server import any_kind_of, end_server, make_server

    parser = argparse.ArgumentParser(prog="python -m tests.tools.stress")
    parser.add_argument("backend", choices=["redis", "etcd", "postgresql"])
    parser.add_argument("--seconds", type=float, default=30, help="default: %(default)s")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: random")
    parser.add_argument(
        "--without",
        action="append",
        default=[],
        choices=HANDLERS,
        help="leave out the signal handlers that take a lock, or that raise",
    )
    options = parser.parse_args()
    handlers = tuple(each for each in HANDLERS if each not in options.without)
    print(f"seed {options.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="fl") as folder:
        server = make_server(Path(folder), any_kind_of(options.backend))
        try:
            server.start()
            has_passed = run(Plan(server.url, "stress", options.seconds, options.seed, handlers))
        finally:
            end_server(server)
    print("passed" if has_passed else "failed")
    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()
