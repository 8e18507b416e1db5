"""The application's logging, warnings and credential provider may block or raise.

That must delay neither a renewal nor the report of a loss, and no error may end a service thread.
"""

import logging
import os
import re
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from queue import Queue
from typing import Any

import pytest
import redis

import fencedlock
from fencedlock._backends.redis.thread_pool import ThreadPool
from fencedlock._core.responses import Grant
from fencedlock._platform import log, restarts
from fencedlock._platform.log import logger
from fencedlock._platform.state_mutex import STATE_MUTEX
from fencedlock._platform.threads import Worker
from fencedlock._runtime.claims import acquiring
from fencedlock._runtime.holds import loss
from fencedlock._runtime.state import scheduler
from fencedlock._runtime.upkeep.heartbeat import Heartbeat
from tests.support.fixture_types import Connect, ServerOf
from tests.support.programs import ROOT
from tests.support.servers import LockServer, RedisServer
from tests.support.waiting import collect_garbage, eventually

PLACES = ("handler", "filter of a handler", "filter of the logger", "record factory")


class Obstacle:
    """Stands for code of the application that blocks until the end of the test, or raises."""

    def __init__(self, behavior: str) -> None:
        self._behavior = behavior
        self.was_met = threading.Event()
        self.is_removed = threading.Event()

    def __call__(self, *_: object) -> bool:
        self.was_met.set()
        if self._behavior == "raises":
            raise LookupError("no request id in this thread")
        if self._behavior == "exits":
            sys.exit(1)
        return self.is_removed.wait(300)


Obstruct = Callable[[str, str], Obstacle]


@pytest.fixture
def obstruct() -> Iterator[Obstruct]:
    """Puts an obstacle into one of the ``PLACES`` of the logging, or into the warnings."""
    standard_logger = logging.getLogger("fencedlock")

    def install(place: str, behavior: str) -> Obstacle:
        log.flush()
        obstacle = Obstacle(behavior)
        if place == "record factory":
            factory = logging.getLogRecordFactory()
            logging.setLogRecordFactory(lambda *args: obstacle() and factory(*args))  # type: ignore[arg-type]
            stack.callback(logging.setLogRecordFactory, factory)
        elif place == "filter of the logger":
            standard_logger.addFilter(obstacle)
            stack.callback(standard_logger.removeFilter, obstacle)
        elif place == "warnings":
            stack.enter_context(warnings.catch_warnings(action="always"))
            warnings.showwarning = obstacle  # type: ignore[assignment]
        else:
            handler = Calling(obstacle)
            if place == "filter of a handler":
                handler.addFilter(obstacle)
            standard_logger.addHandler(handler)
            stack.callback(standard_logger.removeHandler, handler)
        stack.callback(log.flush)
        stack.callback(obstacle.is_removed.set)
        return obstacle

    with ExitStack() as stack:
        yield install


class Calling(logging.Handler):
    def __init__(self, function: Callable[[], object]) -> None:
        super().__init__()
        self._function = function

    def emit(self, _record: logging.LogRecord) -> None:
        self._function()


class Holder:
    """A client whose long leases are renewed when the test asks for it."""

    def __init__(self, url: str, connect: Connect, name: str) -> None:
        self._lost: Queue[str] = Queue()
        self.client = connect(url, ttl=600, on_lost=lambda lock, _: self._lost.put(lock.name))
        self._operator = connect(url)
        self._name = name
        self._locks: list[fencedlock.Lock] = []

    def assert_that_a_renewal_reports_a_loss(self) -> None:
        lock = fencedlock.Lock(f"{self._name}/{len(self._locks)}", client=self.client)
        self._locks.append(lock)
        lock.acquire()
        break_lock(self._operator, lock.name)
        self.client._state._switched()  # renews all holds now
        assert self._lost.get(timeout=60) == lock.name
        assert lock.lost.is_set()


def break_lock(operator: fencedlock.Client, name: str) -> None:
    """Like ``force_release()``, but without the log message."""
    token = operator.inspect(name).token_number
    assert token is not None
    assert operator._state.backend.bind_lock(name).force_release(token, 60)


def in_service_thread(function: Callable[[], object], name: str = "a service") -> None:
    worker = Worker(function, name)
    worker.start()
    assert worker.wait(60)


@pytest.mark.parametrize("behavior", ["blocks", "raises", "exits"])
@pytest.mark.parametrize("place", PLACES)
def test_renewals_and_reports_of_losses_continue_whatever_the_logging_does(
    place: str,
    behavior: str,
    family: str,
    server_of: ServerOf,
    connect: Connect,
    obstruct: Obstruct,
    name: str,
) -> None:
    holder = Holder(server_of(family).url, connect, name)
    obstacle = obstruct(place, behavior)
    holder.assert_that_a_renewal_reports_a_loss()
    assert obstacle.was_met.wait(60)
    holder.assert_that_a_renewal_reports_a_loss()


@pytest.mark.parametrize("behavior", ["blocks", "raises"])
def test_a_warning_about_a_collected_statement_does_not_stop_the_heartbeat(
    behavior: str, server: RedisServer, connect: Connect, obstruct: Obstruct, name: str
) -> None:
    holder = Holder(server.url, connect, name)
    held = [fencedlock.Lock(name, client=holder.client).within(1)]
    obstacle = obstruct("warnings", behavior)

    def drop_lock(_timeout_seconds: float) -> None:
        held.clear()
        collect_garbage()

    holder.client._state.scheduler.clean_up("a test", drop_lock, lambda: float("inf"))
    assert obstacle.was_met.wait(60)
    holder.assert_that_a_renewal_reports_a_loss()


def test_a_caller_that_holds_a_mutex_does_not_wait_for_a_log_handler(obstruct: Obstruct) -> None:
    obstacle = obstruct("handler", "blocks")
    has_logged = threading.Event()

    def log_like_a_finalizer() -> None:
        with STATE_MUTEX:
            logger.warning("a message")
        has_logged.set()

    threading.Thread(target=log_like_a_finalizer).start()
    assert obstacle.was_met.wait(60)
    assert has_logged.wait(60)


@pytest.mark.parametrize("behavior", ["blocks", "raises"])
def test_logging_a_failed_callback_does_not_delay_the_next_callback(
    behavior: str, client: fencedlock.Client, obstruct: Obstruct, name: str
) -> None:
    obstruct("filter of a handler", behavior)
    was_called = threading.Event()
    client._state.callback_threads.add("on_at_risk", name, "", lambda: 1 / 0)
    client._state.callback_threads.add("on_lost", name, "", was_called.set)
    assert was_called.wait(60)


def test_a_filter_that_raises_does_not_hide_a_loss_from_the_caller(
    client: fencedlock.Client, obstruct: Obstruct, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    obstruct("filter of a handler", "raises")
    with pytest.raises(fencedlock.LockLostError), fencedlock.RLock(name, client=client):
        client.force_release(name)
    log.flush()
    assert re.search(
        r"fencedlock: lock .* was lost: .* raised LookupError", capsys.readouterr().err
    )


def test_a_loss_is_logged_before_on_lost_can_end_the_process(
    server: RedisServer,
    connect: Connect,
    obstruct: Obstruct,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(loss, "LOG_SECONDS", 600)
    obstacle = obstruct("handler", "blocks")
    was_called = threading.Event()
    client = connect(server.url, ttl=600, on_lost=lambda *_: was_called.set())
    lock = fencedlock.Lock(name, client=client)
    lock.acquire()
    in_service_thread(lambda: logger.warning("a message that is ahead in the queue"))
    break_lock(client, name)
    client._state._switched()
    assert lock.lost.wait(60)
    assert not was_called.wait(0.2)
    obstacle.is_removed.set()
    assert was_called.wait(60)


def test_a_grant_that_has_waited_for_a_blocked_caller_is_renewed_before_it_expires(
    client: fencedlock.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_hold = acquiring.make_hold

    def make_hold_late(settings: Any, claim: Any, grant: Grant, slot: Any) -> bool:
        token, deadline, abandoned, is_brief = grant
        return make_hold(settings, claim, (token, deadline - 500, abandoned, is_brief), slot)

    monkeypatch.setattr(acquiring, "make_hold", make_hold_late)
    with (lock := fencedlock.RLock(name, ttl=600, client=client)):
        eventually(lambda: lock.remaining() > 500)


def test_a_blocked_credential_provider_does_not_delay_the_report_of_a_loss(
    server: RedisServer, proxy: Callable[[LockServer], Any], connect: Connect, name: str
) -> None:
    is_available = threading.Event()

    class Provider(redis.CredentialProvider):
        def get_credentials(self) -> tuple[str, str]:
            is_available.wait(300)
            return "default", "any"

    wire = proxy(server)
    is_available.set()
    with redis.Redis(port=wire.port, credential_provider=Provider()) as original:
        lock = fencedlock.Lock(name, client=connect(original, ttl=2))
        lock.acquire()
        is_available.clear()
        wire.cut()
        try:
            assert lock.lost.wait(60)
        finally:
            is_available.set()


# --- the queue


def test_queued_records_keep_their_order_time_thread_and_origin(
    obstruct: Obstruct, caplog: pytest.LogCaptureFixture
) -> None:
    obstacle = obstruct("filter of the logger", "blocks")

    def write_three() -> None:
        logger.warning("record %d", 1)
        logger.warning("record %d", 2)
        try:
            raise KeyError("cause")
        except KeyError:
            logger.exception("record %d", 3)

    began_at = time.time()
    in_service_thread(write_three, "the origin")
    ended_at = time.time()
    obstacle.is_removed.set()
    eventually(lambda: "record 3" in caplog.text)
    records = [each for each in caplog.records if each.msg == "record %d"]
    assert [each.getMessage() for each in records] == ["record 1", "record 2", "record 3"]
    assert {(each.threadName, each.funcName) for each in records} == {("the origin", "write_three")}
    assert all(began_at - 1e-3 <= each.created <= ended_at + 1e-3 for each in records)
    assert "KeyError: 'cause'" in caplog.text


def test_a_callers_record_is_written_at_once_and_names_its_origin() -> None:
    records: list[logging.LogRecord] = []
    standard_logger = logging.getLogger("fencedlock")
    standard_logger.addFilter(records.append)  # type: ignore[arg-type]
    try:
        logger.warning("at once")
    finally:
        standard_logger.removeFilter(records.append)  # type: ignore[arg-type]
    assert [each.pathname for each in records if each.msg == "at once"] == [__file__]


def test_an_overflow_is_counted_and_reported_once(
    obstruct: Obstruct, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "MAX_RECORDS", 5)
    obstacle = obstruct("handler", "blocks")
    in_service_thread(lambda: logger.warning("first"))
    assert obstacle.was_met.wait(60)
    for number in range(12):
        in_service_thread(lambda number=number: logger.warning("%d", number))  # type: ignore[misc]
    obstacle.is_removed.set()
    eventually(lambda: "dropped" in caplog.text)
    assert caplog.messages == [
        "first",
        *"01234",
        "7 log messages of fencedlock were dropped, because a log handler was too slow",
    ]


def test_a_forked_child_writes_its_own_records_but_not_its_parents(
    obstruct: Obstruct, caplog: pytest.LogCaptureFixture
) -> None:
    obstacle = obstruct("filter of the logger", "blocks")
    in_service_thread(lambda: logger.warning("being written"))
    assert obstacle.was_met.wait(60)
    in_service_thread(lambda: logger.warning("queued in the parent"))
    pid = os.fork()
    if pid == 0:
        try:
            logging.getLogger("fencedlock").removeFilter(obstacle)
            in_service_thread(lambda: logger.warning("of the child"))
            os._exit(eventually(lambda: caplog.messages) != ["of the child"])
        finally:
            os._exit(2)
    assert os.waitpid(pid, 0)[1] == 0


EXITING_PROGRAM = """
import logging, sys, time, fencedlock

class Slow(logging.Handler):
    def emit(self, record):
        time.sleep(float(sys.argv[1]))
        print(record.getMessage(), flush=True)

logging.basicConfig(level=logging.INFO, handlers=[Slow()])
client = fencedlock.connect("memory://")
locks = [fencedlock.Lock(f"lock-{number}", client=client) for number in range(int(sys.argv[2]))]
for lock in locks:
    lock.acquire()
client._state.scheduler.start()
"""


def messages_at_exit(seconds_per_record: float, locks: int) -> int:
    command = [sys.executable, "-c", EXITING_PROGRAM, str(seconds_per_record), str(locks)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=ROOT)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.count("because the process is exiting")


def test_queued_records_are_written_at_exit() -> None:
    assert messages_at_exit(seconds_per_record=0.02, locks=5) == 5


def test_a_slow_handler_delays_the_exit_only_for_a_limited_time() -> None:
    assert 0 < messages_at_exit(seconds_per_record=0.5, locks=1000) < 100


def test_every_module_uses_the_logger_with_the_queue() -> None:
    pattern = re.compile(r"getLogger\(|\bwarnings\.warn\(")
    users = {
        path.relative_to(ROOT / "fencedlock").as_posix()
        for path in (ROOT / "fencedlock").rglob("*.py")
        if path.parent.name != "_cli" and pattern.search(path.read_text(encoding="utf-8"))
    }
    assert users == {"_platform/log.py"}


# --- errors in service threads


def fail_once(monkeypatch: pytest.MonkeyPatch, target: object, method: str) -> threading.Event:
    """Make the next call of a method raise SystemExit. Return an event that is set then."""
    original = getattr(target, method)
    has_failed = threading.Event()

    def fail(*arguments: object) -> object:
        if has_failed.is_set():
            return original(*arguments)
        has_failed.set()
        raise SystemExit

    monkeypatch.setattr(target, method, fail)
    return has_failed


@pytest.mark.parametrize("method", ["plan_wakeup", "sleep", "take_connection_check"])
def test_the_heartbeat_survives_an_error_in_any_step(
    method: str,
    server: RedisServer,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    holder = Holder(server.url, connect, name)
    has_failed = fail_once(monkeypatch, holder.client._state.scheduler, method)
    holder.assert_that_a_renewal_reports_a_loss()
    assert has_failed.is_set()
    assert "unexpected error in a background thread" in caplog.text


def test_a_heartbeat_that_has_ended_all_the_same_is_replaced(
    server: RedisServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    has_failed = fail_once(monkeypatch, Heartbeat, "run")
    Holder(server.url, connect, name).assert_that_a_renewal_reports_a_loss()
    assert has_failed.is_set()


def test_an_acquisition_fails_if_the_heartbeat_keeps_ending(
    server: RedisServer, connect: Connect, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    endings: list[object] = []
    monkeypatch.setattr(threading, "excepthook", endings.append)
    monkeypatch.setattr(Heartbeat, "run", lambda _: 1 / 0)
    client = connect(server.url)
    client._state.scheduler.start()
    eventually(lambda: len(endings) > scheduler.MAX_RESTARTS)
    lock = fencedlock.Lock(name, client=client)
    with pytest.raises(RuntimeError, match="has failed repeatedly"):
        lock.acquire()
    assert not lock.owned()
    assert not client.inspect(name).locked


def test_the_thread_that_listens_for_releases_survives_an_error(
    family: str, server_of: ServerOf, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = connect(server_of(family).url)._state
    backend: Any = state.backend
    target, method = {
        "redis": lambda: (backend._subscriber, "_reconnect"),
        "etcd": lambda: (backend.session.inbox, "_read_until_cut"),
        "postgresql": lambda: (backend._server.listening, "_listen"),
    }[family]()
    has_failed = fail_once(monkeypatch, target, method)
    has_reconnected = threading.Event()
    monkeypatch.setattr(state, "reconnected", has_reconnected.set)
    state.listen(60)
    assert has_failed.wait(60)
    assert has_reconnected.wait(60)


def test_a_pool_keeps_its_thread_after_an_error() -> None:
    pool = ThreadPool(1, "pool")
    has_run = threading.Event()
    pool.begin(sys.exit)
    pool.begin(has_run.set)
    assert has_run.wait(60)
    pool.close()


def test_an_error_that_repeats_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(restarts, "PAUSE_SECONDS", 0)
    errors = [KeyError("other"), ValueError("same"), ValueError("same")]

    @restarts.restart_after_errors
    def loop() -> None:
        if errors:
            raise errors.pop()

    in_service_thread(loop)
    assert [each.exc_info[0] for each in caplog.records if each.exc_info] == [ValueError, KeyError]


def test_a_loop_survives_a_second_error_during_its_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [MemoryError(), MemoryError()]
    runs = []

    def fail(*_: object) -> None:
        if errors:
            raise errors.pop()

    @restarts.restart_after_errors
    def loop() -> None:
        fail()
        runs.append("ended")

    monkeypatch.setattr(restarts, "sleep", fail)
    loop()
    assert runs == ["ended"]
