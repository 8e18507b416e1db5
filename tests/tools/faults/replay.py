"""Replays the steps of a real Redis server against the protocol model in ``tests/tools/models``.

``MONITOR`` reports each script call, and each command that the script executes. So the state of
every lock is known before and after each step, and the model has to make the same step.
"""

import contextlib
import hashlib
import json
import re
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

import redis

from fencedlock._backends.redis.scripts import Script, Scripts, scripts_of
from tests.tools.simulation.comparison import Comparison
from tests.tools.simulation.redis_comparison import STEPS, awaited_in, equal, lock_of
from tests.tools.simulation.redis_store import COMMANDS, RedisStore

EARLIER_US = (0, 100, 1000, 5000)
"""How much later than ``MONITOR`` says a script may have looked at the clock."""

DUMP = """
local found = {}
for _, key in ipairs(redis.call('KEYS', 'fencedlock:*')) do
  local kind = redis.call('TYPE', key).ok
  local read = {hash = {'HGETALL', key}, zset = {'ZRANGE', key, 0, -1, 'WITHSCORES'}}
  if read[kind] then
    found[key] = {kind, redis.call(unpack(read[kind])), redis.call('PTTL', key)}
  end
end
return cjson.encode(found)
"""

_LINE = re.compile(rb"(\d+)\.(\d+) \[\d+ ([^\]]*)\] (.*)", re.DOTALL)
_ARGUMENT = re.compile(rb'"((?:[^"\\]|\\.)*)"', re.DOTALL)
_ESCAPED = re.compile(rb"\\(x[0-9a-f]{2}|.)", re.DOTALL)
_READS = {"TIME", "PUBSUB", "EXISTS", "PTTL", "HGET", "HMGET", "HLEN", "ZSCORE", "ZRANGE"}


class Replay(Comparison):
    """Compares the steps of one server while this context is open."""

    def __init__(self, connect: Callable[[], redis.Redis]) -> None:
        super().__init__()
        self._connect = connect
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="replay")
        self._now_us = 0
        self._published: set[str] = set()
        self._store = RedisStore(lambda: self._now_us, lambda _to, _what: 0, lambda _channel: 0)
        # A new client pins its locks if faults have hidden INFO from it.
        plain, pinning = scripts_of(), scripts_of(pins=True)
        ordinary = _names_by_sha(plain) | _names_by_sha(pinning)
        reclaiming = _names_by_sha(plain.reclaiming) | _names_by_sha(pinning.reclaiming)
        self._scripts = ordinary | reclaiming
        self._reclaiming = reclaiming.keys() - ordinary.keys()
        self._call: list[str] = []
        """The call of a script whose commands are being read."""
        self._done: list[list[str]] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._ending.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._ending.wait(0.05):
            with contextlib.suppress(
                redis.ConnectionError, redis.TimeoutError, redis.ResponseError
            ):
                self._follow()

    def _follow(self) -> None:
        """Read until the connection is lost. What happens before the next one is not compared."""
        with self._connect() as client:
            connection = client.connection_pool.get_connection()
            try:
                connection.send_command("MONITOR")
                connection.read_response()
                marker = f"-- {id(connection)} {self._now_us}"
                dump = json.loads(client.eval(DUMP + marker, 0))
                is_known = False
                while not self._ending.is_set():
                    if not connection.can_read(0.1):
                        continue
                    at_us, who, arguments = _parsed(connection.read_response())
                    if is_known:
                        self._take(at_us, who, arguments)
                    elif who != "lua" and arguments[1:] and arguments[1].endswith(marker):
                        self._load(dump, at_us)
                        is_known = True
            finally:
                connection.disconnect()
                client.connection_pool.release(connection)

    def _load(self, dump: Any, at_us: int) -> None:
        self._store.data, self._store.expires_ms = {}, {}
        self._call, self._done, self._now_us = [], [], at_us
        for key, (kind, flat, ttl_ms) in dump.items():
            pairs = zip(flat[::2], flat[1::2], strict=True)
            self._store.data[key] = {
                name: value if kind == "hash" else float(value) for name, value in pairs
            }
            if ttl_ms >= 0:
                self._store.expires_ms[key] = at_us // 1000 + ttl_ms

    def _take(self, at_us: int, who: str, arguments: list[str]) -> None:
        name = arguments[0].upper()
        if who == "lua" and not self._call:
            return  # a command of the dump
        if who == "lua":
            self._done.append([name, *arguments[1:]])
            return
        self._judge()
        if name in ("EVALSHA", "EVAL"):
            self._call = arguments
        elif name in ("FLUSHALL", "FLUSHDB"):
            self._store.data, self._store.expires_ms = {}, {}
        self._now_us = at_us

    def _judge(self) -> None:
        """Compare the call whose commands have all been read."""
        call, done, self._call, self._done = self._call, self._done, [], []
        if not done:
            return  # the server did not know the script, or refused it
        text = call[1]
        sha = text if call[0].upper() == "EVALSHA" else _sha(text)
        name, count = self._scripts.get(sha, ""), int(call[2])
        keys, rest = call[3 : 3 + count], call[3 + count :]
        if sha in self._reclaiming:
            rest.pop()  # The last argument describes the hold.
            done = self._restore_hold(done)
        listeners = {
            command[1].rpartition(":")[2]
            for command in done
            if command[0] == "PUBLISH" and not command[2].endswith(" look")
        }
        step, began_us = STEPS.get(name), self._now_us
        if step is None:
            self._carry_out(done)
            if not name:
                self.note("unknown", f"a script that is not the library's: {text}")
            return

        def listens(claim: str) -> bool:
            return claim.partition("/")[0] in listeners

        times_us = [began_us + later_us for later_us in EARLIER_US]
        states = {at_us: lock_of(self._store, keys, at_us) for at_us in times_us}
        self._carry_out(done)
        # A waiter that this script has missed is awaited, however late the script read the clock.
        keepalives = [command[2:] for command in done if command[:2] == ["HSET", keys[2]]]
        noted = [claim for claim, keepalive in keepalives if len(keepalive.split()) == 3]
        possible = []
        for at_us, state in states.items():
            before = state._replace(awaited=(*noted, *awaited_in(self._store, keys, at_us)))
            possible.append((before, *step(before, rest, at_us, listens)))
        after = lock_of(self._store, keys, began_us)
        is_possible = any(equal(before, expected, after) for before, expected, _ in possible)
        before, expected, answer = possible[0]
        self.note(
            f"{name}: {answer[0]}",
            ""
            if is_possible
            else f"{name} {rest} turns {before} into {after}, but the model answers {answer} and "
            f"turns it into {expected}",
        )

    def _restore_hold(self, done: list[list[str]]) -> list[list[str]]:
        """Carry out a reclaim, which has a model of its own. Return the commands that follow it."""
        for index, command in enumerate(done):
            if command[0] == "HSET" and "restored" in command:
                end = index + 2  # PEXPIRE follows.
                self._carry_out(done[:end])
                return done[end:]
        return done

    def _carry_out(self, commands: list[list[str]]) -> None:
        for name, *arguments in commands:
            if name in COMMANDS and name not in _READS:
                self._store.command(name, *arguments)


def _names_by_sha(scripts: Scripts) -> dict[str, str]:
    return {_sha(each.text): name for name, each in vars(scripts).items() if type(each) is Script}


def _sha(text: str) -> str:
    return hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()


def _parsed(line: bytes) -> tuple[int, str, list[str]]:
    """Return the time in µs, the client, and the command, from a line of ``MONITOR``."""
    found = _LINE.fullmatch(line)
    assert found is not None, line
    seconds, micros, client, rest = found.groups()
    arguments = [_ESCAPED.sub(_plain, text).decode() for text in _ARGUMENT.findall(rest)]
    return int(seconds) * 10**6 + int(micros), client.decode(), arguments


def _plain(escaped: re.Match[bytes]) -> bytes:
    letter = escaped[1]
    if letter[:1] == b"x" and len(letter) == 3:
        return bytes([int(letter[1:], 16)])
    return {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"a": b"\a", b"b": b"\b"}.get(letter, letter)
