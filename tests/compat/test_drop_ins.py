"""The drop-in locks of ``fencedlock.compat``: interoperability, fencing tokens and renewal."""

import asyncio
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import anyio
import fakeredis
import pytest
import redis
import valkey

import fencedlock
from fencedlock.compat import _steps as steps
from fencedlock.compat import redis_lock, redis_py
from fencedlock.compat._keys import _ISSUE_TOKEN, TOKEN_KEY, _is_lasting
from tests.support.commits import commits
from tests.support.drop_ins import DROP_INS, NOT_OWNED, Locks, each_of, original_of
from tests.support.fixture_types import NewProxy, NewRedis
from tests.support.proxy import HOLD, HOLD_AND_CUT
from tests.support.servers import RedisServer
from tests.support.waiting import collect_garbage, eventually

ISSUE_TOKEN = redis.Redis().register_script(_ISSUE_TOKEN).sha.encode()


@each_of(*DROP_INS)
def test_original_and_drop_in_locks_exclude_each_other(cls: type, locks: Locks) -> None:
    old, new = locks(original_of(cls)), locks(cls)
    for holder, competitor in ((old, new), (new, old)):
        assert holder.acquire()
        assert competitor.locked()
        assert not competitor.acquire()
        locks(type(competitor.lock)).adopt(holder).release()
        assert not holder.owned()


@each_of(*DROP_INS)
def test_a_transaction_rejects_the_token_after_its_release(cls: type, locks: Locks) -> None:
    lock = locks(cls)
    assert lock.acquire()
    token = lock.token
    assert commits(token)
    lock.release()
    assert not commits(token)


@each_of(*DROP_INS)
def test_a_lock_expires_at_its_timeout_while_the_holder_is_alive(cls: type, locks: Locks) -> None:
    first, second = locks(cls, 1), locks(cls, 600)
    assert first.acquire()
    stale = first.token
    eventually(second.acquire)
    assert first.token == stale < second.token
    assert not first.owned()
    with pytest.raises(NOT_OWNED):
        first.release()
    assert second.owned()
    second.release()
    for lock in (first, second):
        with pytest.raises(NOT_OWNED, match="no fencing token"):
            _ = lock.token


@pytest.mark.parametrize("end", ["os._exit(0)", "os.kill(os.getpid(), 9)", "sys.exit()"])
@pytest.mark.parametrize(
    "lock",
    [
        "redis_py.Lock(r, 'lock:' + name, 600)",
        "redis_lock.Lock(r, name)",
    ],
)
def test_a_lock_stays_held_after_its_process_exits(
    lock: str, end: str, server: RedisServer, name: str
) -> None:
    program = f"""if True:
        import os, sys, redis
        from fencedlock.compat import redis_lock, redis_py
        r, name = redis.Redis.from_url({server.url!r}), {name!r}
        for _ in range(3):
            if not os.fork():
                print({lock}.acquire(blocking=False), flush=True)
                {end}
            os.wait()
    """
    said = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert said.split() == ["True", "False", "False"]


@each_of(*DROP_INS)
def test_another_lock_object_can_extend_and_release(cls: type, locks: Locks, raw: Any) -> None:
    holder = locks(cls)
    assert holder.acquire()
    worker = locks(cls).adopt(holder)
    worker.set_expiry(6000)
    assert raw.ttl(locks.key) > 5000
    worker.release()
    assert not holder.locked()


@each_of(*DROP_INS)
def test_deleting_the_key_clears_a_stale_lock(cls: type, locks: Locks, raw: Any) -> None:
    stale, following = locks(cls, None), locks(cls)
    assert stale.acquire()
    raw.delete(locks.key)
    assert following.acquire()
    with pytest.raises(NOT_OWNED):
        stale.release()
    assert following.owned()


def test_native_locks_reject_fakeredis() -> None:
    """Each process would have its own server, and so its own holder."""
    with pytest.raises(fencedlock.ConfigurationError, match="fakeredis keeps its data inside"):
        fencedlock.connect(fakeredis.FakeRedis())


@each_of(*DROP_INS)
def test_drop_ins_work_on_fakeredis(cls: type, locks: Locks) -> None:
    pytest.importorskip("lupa")
    fake: Any = fakeredis.FakeAsyncRedis if "Async" in cls.__name__ else fakeredis.FakeRedis
    shared = fakeredis.FakeServer()
    first, second = (locks(cls, server=fake(server=shared)) for _ in range(2))
    elsewhere = locks(cls, server=fake())
    assert first.acquire()
    assert elsewhere.acquire()
    assert not second.acquire()
    first.set_expiry(60)
    token = first.token
    first.release()
    assert second.acquire()
    assert second.token > token
    elsewhere.release()


@each_of(*DROP_INS)
@pytest.mark.parametrize("token_key", [TOKEN_KEY, "lock:last-token"])
def test_tokens_increase_under_an_acl_with_a_key_prefix(
    cls: type, token_key: str, locks: Locks, own_server: NewRedis
) -> None:
    server = own_server()
    with server.client() as admin:
        admin.execute_command("ACL SETUSER shop on >secret ~lock* +@all")
        lock = locks(cls, server=server.url.replace("//", "//shop:secret@"))
        lock.lock.token_key = token_key
        tokens = []
        for _ in range(3):
            assert lock.acquire()
            tokens.append(lock.token)
            lock.release()
        assert tokens == sorted(set(tokens))
        refusals = sum(entry["count"] for entry in admin.acl_log())
        assert (refusals, admin.exists(token_key)) == ((1, 0) if token_key == TOKEN_KEY else (0, 1))


def test_a_forbidden_command_is_not_taken_for_a_forbidden_key() -> None:
    words = "User valkey has no permissions to run the 'evalsha' command"
    assert not _is_lasting(redis.exceptions.NoPermissionError(words))


@each_of(*DROP_INS)
def test_a_server_that_refuses_the_token_still_grants_the_lock(
    cls: type, locks: Locks, own_server: NewRedis
) -> None:
    server = own_server()
    with server.client() as admin:
        admin.execute_command("ACL SETUSER default -time")
    lock = locks(cls, server=server.url)
    assert lock.acquire()
    with pytest.raises(redis.ResponseError, match="request for its fencing token failed"):
        _ = lock.token
    lock.release()


@each_of(*DROP_INS)
def test_a_lost_token_request_fails_fencing_token_but_not_acquire(
    cls: type, locks: Locks, server: RedisServer, proxy: NewProxy
) -> None:
    link = proxy(server)
    link.rule = lambda request: HOLD_AND_CUT if ISSUE_TOKEN in request else None
    lock = locks(cls, server=link.url)
    assert lock.acquire()
    with pytest.raises(redis.ConnectionError):
        _ = lock.token
    lock.release()


@each_of(*DROP_INS)
def test_an_interrupted_acquisition_leaves_no_key(
    cls: type, locks: Locks, server: RedisServer, proxy: NewProxy
) -> None:
    link = proxy(server)
    link.rule = lambda request: HOLD if ISSUE_TOKEN in request else None
    lock = locks(cls, server=link.url).lock

    class TimeLimitError(Exception):
        pass

    interrupts: list[object] = []

    def interrupt(number: int, _frame: object) -> None:
        if not interrupts:
            interrupts.append(number)
            raise TimeLimitError

    async def cancel() -> None:
        task = asyncio.create_task(lock.acquire())
        await asyncio.to_thread(link.wait_for, lambda: bool(link.held))
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    def signal_when_held() -> None:
        link.wait_for(lambda: bool(link.held))
        # A signal that arrives just before recv() blocks is not handled until that call returns.
        while not interrupts:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
            time.sleep(0.05)

    if "Async" in cls.__name__:
        asyncio.run_coroutine_threadsafe(cancel(), locks.loop).result()
    else:
        before = signal.signal(signal.SIGUSR1, interrupt)
        sender = threading.Thread(target=signal_when_held)
        try:
            with pytest.raises(TimeLimitError):
                sender.start()
                lock.acquire()
        finally:
            interrupts.append(None)
            sender.join()
            signal.signal(signal.SIGUSR1, before)
    assert not locks(cls).locked()


def test_a_failed_release_after_an_interrupted_acquisition_is_logged(
    own_server: NewRedis, caplog: pytest.LogCaptureFixture
) -> None:
    server = own_server()

    class Interrupted(redis.Redis):
        def evalsha(self, sha: Any, numkeys: int, *arguments: Any) -> Any:
            if sha.encode() == ISSUE_TOKEN:
                self.execute_command("ACL", "SETUSER", "default", "-evalsha")
                raise KeyboardInterrupt
            return super().evalsha(sha, numkeys, *arguments)

    with Interrupted(port=server.port) as client, pytest.raises(KeyboardInterrupt):
        redis_py.Lock(client, "orders").acquire()
    assert "lock 'orders' could not be released" in caplog.text


@each_of(*DROP_INS)
def test_tokens_rise_after_a_clock_step_and_an_empty_restart(
    cls: type, locks: Locks, own_server: NewRedis
) -> None:
    server = own_server()

    def token() -> int:
        lock = locks(cls, server=server.url)
        assert lock.acquire(60)
        return int(lock.token)

    before = token()
    server.kill()
    server.start()
    with server.client() as admin:
        admin.flushall()
        assert token() > before
        admin.delete(locks.key)
        an_hour_ahead = before + 3600 * 10**6
        admin.set(TOKEN_KEY, an_hour_ahead)
        assert token() > an_hour_ahead


@each_of(*DROP_INS)
def test_only_the_token_key_remains_after_release(
    cls: type, locks: Locks, own_server: NewRedis
) -> None:
    server = own_server()
    for number in range(5):
        locks.key = f"lock:{number}"
        lock = locks(cls, server=server.url)
        assert lock.acquire()
        lock.release()
    with server.client(decode_responses=True) as admin:
        eventually(lambda: admin.keys() == [TOKEN_KEY])  # python-redis-lock's signals expire
        assert admin.ttl(TOKEN_KEY) > 0


@pytest.mark.parametrize("topology", ["cluster", "sentinel"])
def test_tokens_increase_on_clusters_and_sentinel(
    topology: str, locks: Locks, own_server: Any
) -> None:
    server = own_server(topology)
    sentinel = None
    if topology == "sentinel":
        hosts = server.url.split("/")[2].split(",")
        sentinel = redis.Sentinel([(each.split(":")[0], int(each.split(":")[1])) for each in hosts])
    raw = sentinel.master_for(server.url.split("/")[3]) if sentinel else server.client()
    for locks.key in ("plain", "{user}:tagged", "odd}brace", "empty{}tag"):
        tokens = []
        for _ in range(3):
            lock = locks(redis_py.Lock, server=raw)
            assert lock.acquire()
            lock.set_expiry(6000)
            tokens.append(lock.token)
            lock.release()
        assert tokens == sorted(set(tokens))
    assert len(list(raw.scan_iter(f"{TOKEN_KEY}*"))) == (1 if sentinel else 4)
    for each in sentinel.sentinels if sentinel else ():
        each.close()


@pytest.mark.parametrize("key", [3312345, b"\xff", "", "x#slot1"])
def test_any_redis_py_key_is_accepted_as_a_name(raw: Any, key: object) -> None:
    lock = redis_py.Lock(raw, key)
    with lock:
        assert lock.fencing_token
        assert not redis_py.Lock(raw, key).acquire(blocking=False)


def test_a_valkey_py_client_is_accepted(server: RedisServer, name: str) -> None:
    class ValkeyLock(redis_py.Lock):
        # redis-py keeps the first client's scripts in the class, and those of one package do not
        # catch the other package's NoScriptError.
        lua_release = lua_extend = lua_reacquire = None

    raw = valkey.Valkey(port=server.port)
    lock = ValkeyLock(raw, name)
    with raw, lock:
        assert lock.fencing_token.lock == name


@each_of(redis_py.Lock, redis_lock.Lock)
def test_acquire_works_with_a_mock_redis_client(cls: type, locks: Locks) -> None:
    locks(cls)  # the originals keep the scripts of their first client for ever
    assert locks(cls, server=mock.MagicMock()).acquire()


@each_of(*DROP_INS)
def test_a_subclass_may_use_any_private_name(cls: type, locks: Locks) -> None:
    lock, original = locks(cls).lock, locks(original_of(cls)).lock
    added = {name for name in set(dir(lock)) - set(dir(original)) if not name.startswith("__")}
    assert added <= {"_fencedlock", "fencing_token", "renews", "token_key"}


def test_a_task_whose_lock_has_expired_keeps_its_stale_token(
    server: RedisServer, name: str
) -> None:
    async def main() -> None:
        async with redis.asyncio.Redis(port=server.port) as raw:
            shared = redis_py.AsyncLock(raw, name)

            async def acquire() -> fencedlock.FencingToken:
                assert await shared.acquire()
                return shared.fencing_token

            stale = await acquire()
            await raw.delete(name)
            assert await asyncio.create_task(acquire()) > shared.fencing_token == stale

    asyncio.run(main())


def test_a_forked_child_can_release_the_parents_lock(server: RedisServer, name: str) -> None:
    program = f"""if True:
        import os, redis, fencedlock.compat.redis_py as ours
        lock = ours.Lock(redis.Redis.from_url({server.url!r}), {name!r}, 60)
        lock.renews = True
        lock.acquire()
        os.wait() if os.fork() else lock.release()
        os._exit(lock.locked())
    """
    subprocess.run([sys.executable, "-c", program], check=True)


def test_the_original_works_after_our_class_was_used_first(server: RedisServer, name: str) -> None:
    program = f"""if True:
        import redis, redis_lock, fencedlock.compat.redis_lock as ours
        for cls in (ours.Lock, redis_lock.Lock):
            with cls(redis.Redis.from_url({server.url!r}), {name!r}):
                pass
    """
    subprocess.run([sys.executable, "-c", program], check=True)


# --- renewal


def renewed(cls: type) -> type:
    return type("Renewed", (cls,), {"renews": True})


RENEWABLE = each_of(*[cls for cls in DROP_INS if not issubclass(cls, redis_lock.Lock)])


def wait_for_renewal(raw: Any, key: str) -> None:
    """Wait until the key expires later than it does now."""

    def expires_at() -> float:
        (seconds, micros), left_ms = raw.pipeline().time().pttl(key).execute()
        assert left_ms > 0
        return float(seconds + micros / 1e6 + left_ms / 1000)

    before = expires_at()
    eventually(lambda: expires_at() > before + 0.1)


@RENEWABLE
def test_renews_extends_the_ttl_until_release(
    cls: type,
    locks: Locks,
    raw: Any,
    server: RedisServer,
    proxy: NewProxy,
) -> None:
    link = proxy(server)
    lock = locks(renewed(cls), 6, link.url)
    assert lock.acquire()
    link.cut()
    wait_for_renewal(raw, locks.key)
    lock.set_expiry(600)
    sent = len(link.requests)
    eventually(lambda: len(link.requests) > sent + 1)
    assert raw.ttl(locks.key) > 500  # a renewal never shortens the TTL
    lock.release()
    assert "fencedlock-renewal" not in [thread.name for thread in threading.enumerate()]


@each_of(*DROP_INS)
@pytest.mark.parametrize("fault", ["refusal", "lost connection"])
def test_renewal_goes_on_after_an_error(
    cls: type,
    fault: str,
    locks: Locks,
    own_server: NewRedis,
    proxy: NewProxy,
    caplog: pytest.LogCaptureFixture,
) -> None:
    server = own_server()
    link = proxy(server)
    lock = locks(renewed(cls), 9, link.url)
    if issubclass(cls, redis_lock.Lock):
        lock.lock._lock_renewal_interval = 3  # the documented way to choose the interval
    assert lock.acquire()
    with server.client() as admin:
        if fault == "refusal":
            admin.config_set("min-replicas-to-write", 1)
        else:
            link.rule = lambda _request: HOLD_AND_CUT
        eventually(lambda: "could not be renewed" in caplog.text)
        admin.config_set("min-replicas-to-write", 0)
        link.rule = lambda _request: None
        wait_for_renewal(admin, locks.key)
    lock.release()
    assert lock.acquire()
    lock.release()


def test_auto_renewal_retries_early_and_then_returns_to_its_interval(raw: Any, name: str) -> None:
    class Failing(redis_lock.Lock):
        def extend(self, expire: float | None = None) -> None:
            if errors:
                raise errors.pop()
            assert expire == 9

    errors = [redis.ConnectionError(), redis.TimeoutError()]
    lock = Failing(raw, name, expire=9, auto_renewal=True)
    stop = mock.Mock(**{"wait.side_effect": [False, False, False, True]})
    lock._lock_renewer(name, lambda: lock, 6, stop)
    assert [each.args[0] for each in stop.wait.call_args_list] == [6, 0.6, 0.6, 6]


def test_auto_renewal_reports_a_lost_lock_as_the_original_does(
    raw: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports: list[Any] = []
    monkeypatch.setattr(threading, "excepthook", reports.append)
    lock = redis_lock.Lock(raw, name, expire=1, auto_renewal=True)
    assert lock.acquire(timeout=60)  # without auto_renewal, this timeout would be too large
    lock.reset()
    eventually(lambda: reports)
    assert reports[0].exc_type is redis_lock.NotAcquired


def test_auto_renewal_stops_for_a_dropped_lock_after_an_error(
    own_server: NewRedis, caplog: pytest.LogCaptureFixture
) -> None:
    with own_server().client() as admin:
        lock: Any = redis_lock.Lock(admin, "x", expire=1, auto_renewal=True)
        admin.execute_command("ACL SETUSER default -evalsha")
        assert lock.acquire()
        eventually(lambda: "could not be renewed" in caplog.text)
        thread = lock._lock_renewal_thread
        del lock
        collect_garbage()
        eventually(lambda: not thread.is_alive())


@RENEWABLE
def test_renewal_stops_when_the_lock_is_garbage_collected(
    cls: type, locks: Locks, raw: Any
) -> None:
    assert locks(renewed(cls), 1).acquire()
    collect_garbage()
    eventually(lambda: not raw.exists(locks.key))


def test_renewal_stops_when_the_acquiring_thread_exits(raw: Any, name: str) -> None:
    lock = renewed(redis_py.Lock)(raw, name, 1)
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lock.acquire).result()
    eventually(lambda: not lock.locked())


@RENEWABLE
def test_renewal_logs_a_lost_lock(
    cls: type, locks: Locks, raw: Any, caplog: pytest.LogCaptureFixture
) -> None:
    lock = locks(renewed(cls), 2)
    assert lock.acquire()
    raw.set(locks.key, "somebody else")
    eventually(lambda: f"lock {locks.key!r} was lost" in caplog.text)
    assert raw.ttl(locks.key) == -1


@each_of(redis_py.AsyncLock)
def test_the_lock_is_released_in_a_cancelled_anyio_scope(
    cls: type, server: RedisServer, name: str
) -> None:
    """anyio, and so FastAPI, cancels every await in a cancelled scope."""

    async def main() -> None:
        async with redis.asyncio.Redis(port=server.port) as raw:
            lock = renewed(cls)(raw, name, 600)
            with anyio.CancelScope() as scope:
                async with lock:
                    scope.cancel()
            async with asyncio.timeout(60):
                await asyncio.gather(*steps._tasks, return_exceptions=True)
            assert not await lock.locked()

    asyncio.run(main())
