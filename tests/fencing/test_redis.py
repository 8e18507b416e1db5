"""RedisFence: fenced writes, Lua scripts and MULTI transactions."""

import re
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

import pytest
import redis
import valkey

import fencedlock
from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.fencing._redis_watch import watch
from fencedlock.fencing.redis import RedisFence
from tests.support.fixture_types import NewRedis
from tests.support.servers import RedisServer
from tests.support.waiting import eventually

DAY_MS = 24 * 3600 * 1000


@pytest.fixture(params=["valkey", "redis", "redis6"])
def server_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def data(backend: RedisServer) -> Any:
    with backend.client(decode_responses=True) as client:
        yield client


@pytest.fixture
def fence(name: str) -> RedisFence:
    return RedisFence(f"fences/{name}".replace("{", "").replace("}", ""))


@pytest.fixture
def lock(name: str) -> str:
    return f"accounts/{name}"


class TestWrites:
    def test_set_accepts_equal_or_higher_tokens_and_rejects_lower_tokens(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        big = 1_795_217_931_444_040
        for value in (9, 9, 10, big, big, big + 1):
            fence.set(data, FencingToken(lock, value), lock, str(value))
        for value in (big, 11, 9):
            with pytest.raises(StaleTokenError) as caught:
                fence.set(data, FencingToken(lock, value), lock, "late")
            assert (caught.value.presented, caught.value.stored) == (value, big + 1)
        assert data.get(lock) == str(big + 1)

    def test_tokens_are_compared_exactly(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        highest = 2**63 - 1
        fence.set(data, FencingToken(lock, highest), lock, "x")
        with pytest.raises(StaleTokenError):
            fence.set(data, FencingToken(lock, highest - 1), lock, "y")

    def test_set_hset_and_delete_write_unless_the_token_is_stale(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        old, new = FencingToken(lock, 5), FencingToken(lock, 6)
        fence.set(data, new, lock, "x", ttl=50)
        assert 0 < int(data.pttl(lock)) <= 50_000
        assert fence.hset(data, new, f"{lock}/h", {"a": 1, "b": 2}) == 2
        assert data.hgetall(f"{lock}/h") == {"a": "1", "b": "2"}
        for late in (
            lambda: fence.set(data, old, lock, "y"),
            lambda: fence.hset(data, old, f"{lock}/h", {"a": 3}),
            lambda: fence.delete(data, old, lock, f"{lock}/h"),
        ):
            with pytest.raises(StaleTokenError):
                late()
        assert (data.get(lock), data.hget(f"{lock}/h", "a")) == ("x", "1")
        assert fence.delete(data, new, lock, f"{lock}/h", f"{lock}/none") == 2

    def test_an_oversized_hset_and_an_empty_delete_are_rejected(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        with pytest.raises(ValueError, match="several"):
            fence.hset(data, FencingToken(lock, 5), lock, dict.fromkeys(range(4000), 1))
        with pytest.raises(ValueError, match="values"):
            fence.delete(data, FencingToken(lock, 5))

    def test_a_resource_rejects_the_tokens_of_another_lock(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        fence.set(data, FencingToken(lock, 5), lock, "x")
        with pytest.raises(ConfigurationError, match="guarded by lock"):
            fence.set(data, FencingToken("other", 9), lock, "y", resource=lock)
        with (
            data.pipeline() as pipeline,
            pytest.raises(ConfigurationError, match="guarded by lock"),
        ):
            fence.check(pipeline, FencingToken("other", 9), lock)

    def test_the_fence_key_lasts_at_least_a_week_after_its_last_use(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        fence.set(data, FencingToken(lock, 5), lock, "x")
        key = fence.key(lock)
        assert 13.9 * DAY_MS < int(data.pttl(key)) <= 14 * DAY_MS
        for left_ms, then_ms in ((7.1 * DAY_MS, 7 * DAY_MS), (6.9 * DAY_MS, 13.9 * DAY_MS)):
            data.pexpire(key, int(left_ms))
            fence.set(data, FencingToken(lock, 5), lock, "x")
            assert int(data.pttl(key)) > then_ms

    def test_the_fence_key_never_expires_with_ttl_none(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        fence.set(data, FencingToken(lock, 5), lock, "x")
        for_ever = RedisFence(fence.prefix, ttl=None)
        for_ever.set(data, FencingToken(lock, 5), lock, "x")
        assert data.pttl(for_ever.key(lock)) == -1

    @pytest.mark.parametrize("wrong", [0.5, -1, True, "7", float("nan")])
    def test_an_invalid_fence_ttl_is_rejected(self, wrong: Any) -> None:
        with pytest.raises(ConfigurationError, match="ttl"):
            RedisFence(ttl=wrong)

    def test_a_client_or_token_of_the_wrong_type_is_rejected(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        with pytest.raises(TypeError, match="FencingToken"):
            fence.set(data, 5, lock, "x")  # type: ignore[arg-type]
        for wrong in (data.pipeline(), redis.asyncio.Redis(), None):
            with pytest.raises(TypeError, match="takes a blocking client"):
                fence.set(wrong, FencingToken(lock, 5), lock, "x")
        assert repr(fence).startswith("RedisFence('fences/")

    def test_clients_with_different_encodings_share_one_fence(
        self, backend: RedisServer, fence: RedisFence, lock: str
    ) -> None:
        name = f"{lock}/é"
        with (
            backend.client(encoding="latin-1", decode_responses=True) as latin,
            backend.client() as utf,
        ):
            fence.set(utf, FencingToken(name, 6), lock, "x")
            with pytest.raises(StaleTokenError):
                fence.set(latin, FencingToken(name, 5), lock, "y")
            with (
                pytest.raises(ConfigurationError, match=re.escape(f"guarded by lock '{name}'")),
                latin.pipeline() as pipeline,
            ):
                fence.check(pipeline, FencingToken("other", 9), name)

    @pytest.mark.parametrize("wrong", [0, -1, "5", True], ids=repr)
    def test_set_rejects_an_invalid_expiry(
        self, data: redis.Redis, fence: RedisFence, lock: str, wrong: Any
    ) -> None:
        with pytest.raises(ValueError, match="ttl"):
            fence.set(data, FencingToken(lock, 5), lock, "x", ttl=wrong)

    def test_the_fence_works_with_a_valkey_py_client(
        self, backend: RedisServer, fence: RedisFence, lock: str
    ) -> None:
        with valkey.Valkey(port=backend.port) as client:
            fence.set(client, FencingToken(lock, 6), lock, "x")
            with pytest.raises(StaleTokenError):
                fence.set(client, FencingToken(lock, 5), lock, "y")
            with client.pipeline() as pipeline, pytest.raises(StaleTokenError):
                fence.check(pipeline, FencingToken(lock, 5))


class TestScripts:
    def test_a_script_sees_only_its_own_keys_and_arguments(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        script = fence.script("return {#KEYS, KEYS[1], KEYS[2], #ARGV, ARGV[1]}")
        assert script(data, FencingToken(lock, 5), ["a", "b"], ["x"]) == [2, "a", "b", 1, "x"]
        assert script(data, FencingToken(lock, 5)) == [0]

    def test_a_script_does_not_run_with_a_stale_token(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        script = fence.script("return redis.call('INCR', KEYS[1])")
        assert script(data, FencingToken(lock, 5), [lock]) == 1
        with pytest.raises(StaleTokenError):
            script(data, FencingToken(lock, 4), [lock])
        assert data.get(lock) == "1"

    def test_script_errors_keep_their_messages_and_line_numbers(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        with pytest.raises(redis.ResponseError, match=r"user_script:3:"):
            fence.script("local a = 1\n\nreturn a.b.c\n")(data, FencingToken(lock, 5))
        assert (
            fence.script(
                "\n".join(f"local a{n} = {n}" for n in range(200)) + "\nreturn a199 -- the end"
            )(data, FencingToken(lock, 5))
            == 199
        )
        with pytest.raises(redis.ResponseError, match="MINE broke"):
            fence.script("return redis.error_reply('MINE broke')")(data, FencingToken(lock, 5))

    def test_a_script_is_reloaded_after_script_flush(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        script = fence.script("return redis.call('INCR', KEYS[1])")
        script(data, FencingToken(lock, 5), [lock])
        data.script_flush()
        assert script(data, FencingToken(lock, 5), [lock]) == 2

    def test_a_script_accepts_many_keys_and_arguments(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        script = fence.script("return {#KEYS, #ARGV}")
        assert script(data, FencingToken(lock, 5), range(20_000), range(20_000)) == [20_000, 20_000]


class TestMulti:
    def transfer(
        self,
        data: redis.Redis,
        fence: RedisFence,
        token: FencingToken,
        between: Callable[[], object] = lambda: None,
    ) -> None:
        with data.pipeline() as pipeline:
            fence.check(pipeline, token)
            balance = int(pipeline.get(token.lock) or 0)
            between()
            pipeline.multi()
            pipeline.set(token.lock, balance + 1)
            pipeline.execute()

    def test_a_transaction_writes_unless_the_token_is_stale(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        for value in (5, 5, 6):
            self.transfer(data, fence, FencingToken(lock, value))
        with pytest.raises(StaleTokenError):
            self.transfer(data, fence, FencingToken(lock, 5))
        assert data.get(lock) == "3"

    def test_check_stores_the_token_without_execute(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        with data.pipeline() as pipeline:
            fence.check(pipeline, FencingToken(lock, 6))
        with pytest.raises(StaleTokenError):
            self.transfer(data, fence, FencingToken(lock, 5))

    def test_a_newer_token_between_check_and_execute_raises_watch_error(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        with pytest.raises(redis.WatchError):
            self.transfer(
                data,
                fence,
                FencingToken(lock, 5),
                lambda: self.transfer(data, fence, FencingToken(lock, 6)),
            )
        assert data.get(lock) == "1"
        with pytest.raises(StaleTokenError):
            self.transfer(data, fence, FencingToken(lock, 5))

    def test_a_newer_token_during_check_raises_stale_token_error(
        self, data: redis.Redis, fence: RedisFence, lock: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        with data.pipeline() as pipeline:

            def overtaken(*arguments: Any) -> None:
                fence.set(data, FencingToken(lock, 6), lock, "1")
                watch(*arguments)

            monkeypatch.setattr("fencedlock.fencing.redis.watch", overtaken)
            with pytest.raises(StaleTokenError):
                fence.check(pipeline, FencingToken(lock, 5))

    def test_a_write_with_the_same_token_does_not_abort_the_transaction(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        token = FencingToken(lock, 5)
        self.transfer(data, fence, token, lambda: fence.set(data, token, f"{lock}/other", "x"))
        assert data.get(lock) == "1"

    def test_a_second_check_keeps_watching_the_first_resource(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        one, two = FencingToken(lock, 5), FencingToken(f"{lock}/2", 5)
        with pytest.raises(redis.WatchError), data.pipeline() as pipeline:
            fence.check(pipeline, one)
            fence.check(pipeline, two)
            fence.set(data, FencingToken(lock, 6), lock, "x")
            pipeline.multi()
            pipeline.set(f"{lock}/2", "y")
            pipeline.execute()
        assert data.get(f"{lock}/2") is None

    def test_check_requires_an_unused_sync_transaction_pipeline(
        self, data: redis.Redis, fence: RedisFence, lock: str
    ) -> None:
        token = FencingToken(lock, 5)
        with data.pipeline() as pipeline:
            pipeline.set(lock, 1)
            with pytest.raises(ConfigurationError, match="must be the first call"):
                fence.check(pipeline, token)
        with data.pipeline() as pipeline:
            pipeline.multi()
            with pytest.raises(ConfigurationError, match="must be the first call"):
                fence.check(pipeline, token)
        with (
            data.pipeline(transaction=False) as pipeline,
            pytest.raises(ConfigurationError, match="transaction=True"),
        ):
            fence.check(pipeline, token)
        for wrong in (data, redis.asyncio.Redis().pipeline()):
            with pytest.raises(TypeError, match="takes a pipeline"):
                fence.check(wrong, token)


def test_a_fenced_write_refuses_each_client_that_does_not_reply_at_once(
    data: redis.Redis, fence: RedisFence, lock: str
) -> None:
    class Traced(redis.asyncio.Redis):
        def execute_command(self, *arguments: Any, **options: Any) -> Any:
            return super().execute_command(*arguments, **options)

    clients = [data.pipeline(), redis.asyncio.Redis(), Traced()]
    with suppress(ImportError):  # It came with redis-py 7, and needs the package pybreaker.
        clients.append(import_module("redis.multidb.client").Pipeline(data))
    for client in clients:
        with pytest.raises(TypeError, match="takes a blocking client"):
            fence.set(client, FencingToken(lock, 5), lock, "x")


def _cluster_is_up(node: Any) -> bool:
    return bool(node.cluster("INFO")["cluster_state"] == "ok")


def test_in_a_cluster_the_resource_is_the_hash_tag(own_server: NewRedis) -> None:
    server = own_server(cluster_enabled="yes")
    with server.client() as plain:
        plain.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
        # Old versions of redis-py do not retry for as long as a new cluster takes to come up.
        eventually(lambda: _cluster_is_up(plain))
    with redis.RedisCluster(port=server.port, host="127.0.0.1", decode_responses=True) as cluster:
        fence, token = RedisFence(), FencingToken("accounts/a", 6)
        fence.set(cluster, token, "{accounts/a}:balance", "1")
        assert fence.hset(cluster, token, "{accounts/a}:h", {"x": 1}) == 1
        assert (
            fence.script("return redis.call('INCR', KEYS[1])")(
                cluster, token, ["{accounts/a}:balance"]
            )
            == 2
        )
        with pytest.raises(StaleTokenError):
            fence.set(cluster, FencingToken("accounts/a", 5), "{accounts/a}:balance", "3")
        with pytest.raises(ConfigurationError, match=r"'\{accounts/a\}:…'"):
            fence.set(cluster, token, "elsewhere", "1")
        # redis-py 5 has no transactions in a cluster.
        is_transaction = not redis.__version__.startswith("5.")
        with (
            cluster.pipeline(transaction=is_transaction) as pipeline,
            pytest.raises(TypeError, match=r"in a cluster.*script\(\)"),
        ):
            fence.check(pipeline, token)
        assert cluster.get("{accounts/a}:balance") == "2"


def test_a_fence_does_not_write_into_the_key_of_a_lock(
    data: redis.Redis, backend: RedisServer, connect: Callable[..., Any], name: str
) -> None:
    orders = fencedlock.RLock(name, client=connect(backend.url))
    with orders, pytest.raises(ConfigurationError, match="give the fence a prefix that"):
        RedisFence("fencedlock").set(data, FencingToken("b", 1), f"{{{name}}}:x", 1, resource=name)
