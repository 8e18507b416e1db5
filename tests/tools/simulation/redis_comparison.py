"""Checks that the library's Lua scripts match the protocol model in ``tests/tools/models``.

Each script call on the simulated server is one step of the model.
"""

import math
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any

from fencedlock._backends.redis.scripts import Script, scripts_of
from tests.tools.models import redis_lock as model
from tests.tools.models.redis_lock import Answer, Lock
from tests.tools.simulation.comparison import Comparison

if TYPE_CHECKING:
    from tests.tools.simulation.redis_network import Server
    from tests.tools.simulation.redis_store import RedisStore

TOLERANCE_MS = 2


class RedisComparison(Comparison):
    """The calls of scripts on one server."""

    def run(
        self,
        server: Server,
        text: str,
        keys: list[str],
        arguments: list[str],
        run: Callable[[], Any],
    ) -> Any:
        """Run a script, and compare what it does."""
        name = script_names()[text]
        step = STEPS.get(name)
        if step is None:
            return run()
        now_us = server.time_us()
        before = lock_of(server.store, keys, now_us)

        def listens(claim: str) -> bool:
            return server._listeners(f"fencedlock:inbox:{claim.partition('/')[0]}") > 0

        reply = run()
        before = before._replace(awaited=awaited_in(server.store, keys, now_us))
        expected, answer = step(before, arguments, now_us, listens)
        said, after = _words(reply)[0], lock_of(server.store, keys, server.time_us())
        impossible = ""
        if said == "repeated":  # Only the client tells this from "lost". A rule checks its verdict.
            said = "lost"
        if said != answer[0] or not equal(before, expected, after):
            impossible = (
                f"{name} {arguments} answers {reply} and turns {before} into {after}, "
                f"but the model answers {answer} and turns it into {expected}"
            )
        self.note(f"{name}: {said}", impossible)
        return reply


def equal(before: Lock, expected: Lock, after: Lock) -> bool:
    return (
        expected.owner == after.owner
        and (expected.token > before.token) == (after.token > before.token)
        and abs(expected.left - after.left) <= TOLERANCE_MS
        and expected.abandoned == after.abandoned
        and [claim for claim, _ in expected.queue] == [claim for claim, _ in after.queue]
        and {claim for claim, _ in expected.tombstones} == {claim for claim, _ in after.tombstones}
    )


def awaited_in(store: RedisStore, keys: list[str], now_us: int) -> tuple[str, ...]:
    """Return the waiters that were missed after a failover less than a second ago."""
    missed = {claim: alive.split()[2:] for claim, alive in (store._of(keys[2]) or {}).items()}
    return tuple(claim for claim, at in missed.items() if at and 0 <= now_us - int(at[0]) < 10**6)


def lock_of(store: RedisStore, keys: list[str], now_us: int) -> Lock:
    """Return what the keys of a lock say, in the words of the model. Times are in ms."""
    found = store._of(keys[0]) or {}
    waiters = store._of(keys[2]) or {}
    token, left = int(found.get("token", 0)), 0
    if "owner" in found:
        since, ttl_ms = str(token), found["holder"].partition("ms ")[0]
        of, _, renewal = found.get("beat", "").partition(" ")
        if of == str(token):
            since, ttl_ms = renewal.split()
        left = max(0, min(int(ttl_ms), math.ceil((int(since) - now_us) / 1000 + int(ttl_ms))))
    queue = []
    for place, entry in store._line(keys[1]):
        claim, ttl_ms, _ = entry.split(" ", 2)
        since_us = min(now_us, int(waiters[claim].split()[0]) if claim in waiters else int(place))
        queue.append((claim, math.ceil((since_us - now_us) / 1000 + int(ttl_ms))))
    tombstones = [
        (claim, math.ceil((until - now_us) / 1000)) for until, claim in store._line(keys[3])
    ]
    return Lock(
        found.get("owner", ""),
        token,
        left,
        found.get("abandoned") == "1",
        tuple(queue),
        tuple(tombstones),
    )


Step = Callable[[Lock, list[str], int, Callable[[str], bool]], tuple[Lock, Answer]]


def _acquire(
    lock: Lock, arguments: list[str], now_us: int, listens: Callable[[str], bool]
) -> tuple[Lock, Answer]:
    claim, _, not_after_us, holder, options, place = arguments
    if now_us > int(not_after_us):
        return lock, ("late",)
    lease = int(holder.partition("ms ")[0])
    detached = _detached(place)
    ttl_ms = int(place.split()[1]) if place and not detached else 0
    after, answer, _ = model.acquire(
        lock, claim, options[0], lease, ttl_ms, listens, options[1] == "1", detached=detached
    )
    return after, answer


def _detached(place: str) -> str:
    """Return the owner of the detached hold that a claim asks for in place of its entry."""
    return place if place.startswith("detached:") else ""


def _left_ms(until_us: str, now_us: int) -> int:
    return math.ceil((int(until_us) - now_us) / 1000) if int(until_us) > now_us else 0


def _release(
    lock: Lock, arguments: list[str], now_us: int, listens: Callable[[str], bool]
) -> tuple[Lock, Answer]:
    claim, token, until_us, _, *succession = arguments
    tombstone_for = None if until_us == "0" else _left_ms(until_us, now_us)
    successor, lease, last = succession or ("", "0", token)
    known = last if successor and lock.owner == successor else token
    after, answer, _ = model.release(
        lock, claim, int(known), tombstone_for, listens, successor=successor, lease=int(lease)
    )
    is_left = successor and answer[0] == "released"  # with a token of the batch
    return after._replace(token=int(last)) if is_left else after, answer


def _withdraw(
    lock: Lock, arguments: list[str], now_us: int, listens: Callable[[str], bool]
) -> tuple[Lock, Answer]:
    claim, until_us, _, place = arguments
    left, detached = _left_ms(until_us, now_us), _detached(place)
    return model.withdraw(lock, claim, left, listens, detached=detached)[:2]


def _force_release(
    lock: Lock, arguments: list[str], _now_us: int, listens: Callable[[str], bool]
) -> tuple[Lock, Answer]:
    return model.force_release(lock, int(arguments[0]), listens)[:2]


STEPS: dict[str, Step] = {
    "acquire": _acquire,
    "release": _release,
    "withdraw": _withdraw,
    "force_release": _force_release,
    "leave": _release,
}


@cache
def script_names() -> dict[str, str]:
    """Return the names of the scripts by their texts, as the simulated server receives them."""
    return {
        script.text.encode().decode("latin-1"): name
        for name, script in vars(scripts_of()).items()
        if type(script) is Script
    }


def _words(reply: Any) -> list[str]:
    if isinstance(reply, bytes):
        return ["granted"] if reply[:1] == b":" else reply.decode()[1:].split()
    return [str(reply)]
