"""Each kind of lock on a Redis whose records a test lets expire."""

from typing import Any

from fencedlock._backends.redis.scripts import Script, keys_of, scripts_of
from tests.tools.simulation.redis_store import RedisStore


class World:
    """Runs the real scripts on a server with a settable clock, as clients without a floor."""

    def __init__(self, without_mark: bool = False, channels: str = "1 inbox:") -> None:
        from tests.tools.simulation.redis_scripts import LuaScripts

        self.now_us = 1_700_000_000 * 10**6
        self.store = RedisStore(lambda: self.now_us, lambda *_: 0, lambda _: 1)
        self._scripts = LuaScripts()
        self._without_mark = without_mark
        self._channels = channels

    def use(self, name: str, permit_request: str) -> int:
        scripts: Any = scripts_of().shared if permit_request else scripts_of()
        holder, options = f"30000ms {permit_request}host", f"t1 {self._channels}"
        reply = self.call(scripts.acquire, name, "c/1/1", "0", str(2**52), holder, options, "")
        words = reply.split()
        token = words[2] if len(words) > 1 else words[0][1:]
        reply = self.call(scripts.release, name, "c/1/1", token.decode(), "0", self._channels)
        assert reply == b"+released\r\n"
        if self._without_mark:
            self.store.command("DEL", "ns:high-water")
        return int(token)

    def call(self, script: Script, name: str, *arguments: str) -> Any:
        keys = list(keys_of(f"ns:{{{name}}}"))
        return self._scripts.run(self.store, script.text, keys, list(arguments))

    def set_clock(self, by_seconds: float) -> None:
        self.now_us += int(by_seconds * 1e6)
        self.store.command("EXISTS", *list(self.store.data))  # like the server's active expiry


KINDS = {"lock": "", "semaphore": "1,2, ", "writer": "-1,0, "}
