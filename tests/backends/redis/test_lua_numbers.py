"""Scripts pass only strings to commands. Redis 7.2.0 to 7.2.4 write a round number as ``1e+8``."""

import re
from functools import cache
from typing import Any

import pytest
import redis

import fencedlock
from fencedlock._backends.redis import scripts
from fencedlock.compat._keys import _ISSUE_TOKEN
from fencedlock.fencing.redis import RedisFence
from tests.support.fixture_types import Connect, NewContender, NewRedis
from tests.support.programs import ROOT
from tests.support.waiting import queue_up

STRICT = (
    "local function strict(send) return function(...) "
    "for _, each in ipairs({...}) do if type(each) == 'number' then "
    "error('a number was passed to ' .. select(1, ...)) end end "
    "return send(...) end end "
    "local redis = { call = strict(redis.call), pcall = strict(redis.pcall), "
    "error_reply = redis.error_reply } "
)
"""Makes the script that follows it fail if it passes a number."""


class StrictRedis(redis.Redis):
    """Loads each script together with ``STRICT``."""

    text = ""

    def execute_command(self, *args: Any, **options: Any) -> Any:
        if args[0] == "EVAL":
            self.text = args[1]
        elif args[0] == "EVALSHA" and self.text:
            args = ("EVAL", STRICT + self.text, *args[2:])
        return super().execute_command(*args, **options)


@pytest.fixture
def _strict_scripts(monkeypatch: pytest.MonkeyPatch) -> None:
    prepare = scripts.Script.prepare

    def prepare_strictly(script: scripts.Script) -> None:
        script.text = STRICT + script.text
        prepare(script)

    monkeypatch.setattr(scripts.Script, "prepare", prepare_strictly)
    monkeypatch.setattr(scripts, "_shared_scripts", cache(scripts.Scripts))


@pytest.mark.usefixtures("_strict_scripts")
@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
def test_the_scripts_of_locks_pass_no_numbers(
    policy: str, own_server: NewRedis, connect: Connect, contender: NewContender
) -> None:
    server = own_server(maxmemory="1gb", maxmemory_policy=policy)
    client = connect(server.url, token_memory=700_000, ttl=600)
    waiter = contender("thread", connect(server.url, ttl=600))
    with fencedlock.FairLock("x", client=client) as token:
        queue_up(client, "x", waiter)
    assert waiter.answer()
    waiter.ask("release", "x")
    client.raise_floor(fencedlock.FencingToken("x", int(token) + 10**11))
    for lock in (
        fencedlock.Lock("x", client=client),
        fencedlock.Semaphore("permits", 2, client=client).permit(),
    ):
        with lock:
            lock.renew()
    kept = fencedlock.Lock("kept", client=client)
    kept.acquire()
    kept.release(keep=99_940)
    with server.client() as raw:
        left_ms = raw.pttl("fencedlock:{kept}")
    assert left_ms == -1 if policy == "volatile-lru" else 99_000_000 < left_ms <= 100_000_000


def test_the_fence_passes_no_numbers(own_server: NewRedis) -> None:
    with StrictRedis(port=own_server().port) as raw:
        RedisFence(ttl=1_000_000).set(raw, fencedlock.FencingToken("x", 1), "key", "value")
        (fence,) = set(raw.keys()) - {b"key"}
        assert raw.text
        assert 1_999_000_000 < raw.pttl(fence) <= 2_000_000_000


def test_the_token_of_a_drop_in_lock_is_stored_without_numbers(raw: redis.Redis, name: str) -> None:
    raw.set(name, "holder")
    raw.eval(STRICT + _ISSUE_TOKEN.decode(), 2, name, f"{name}:token", "holder", 10**8)
    assert 99_000_000 < raw.pttl(f"{name}:token") <= 10**8


def test_each_ttl_in_a_script_is_a_string() -> None:
    """This also covers the branches that the other tests do not reach."""
    ttl = re.compile(r"'PEXPIRE', [^,]+,\s+(.*)|'PX',\s+(.*)")
    string = re.compile(
        r"(mark and )?'|ARGV\[\d\]\)|(MEMORY|QUEUE_TTL)_MS\)|string\.format\('%\.0f', "
    )
    found = [
        (path.name, "".join(groups))
        for path in ROOT.glob("fencedlock/**/*.lua")
        for groups in ttl.findall(path.read_text())
    ]
    assert found
    assert [(name, text) for name, text in found if not string.match(text)] == []
