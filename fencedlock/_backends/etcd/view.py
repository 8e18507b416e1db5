"""The holders and waiters of a lock of any kind, decoded from its keys at one revision."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from fencedlock._backends.etcd.keys import (
    LockKeys,
    LockState,
    read_holder,
    read_place,
)
from fencedlock._backends.etcd.message_types import (
    KeyValue,
)
from fencedlock._core.info import Holder, LockInfo, Waiter, grant_of
from fencedlock._core.shared_locks import (
    LONG_HOLD_SECONDS,
    Allocation,
    PermitRequest,
    info_of,
    kind_of,
)

PASSED_OVER = b" passed-over"
"""Other clients append this to the places of a client that seems dead, so that nobody waits for
that client again. If the client is alive, it writes its places again.
"""


_PERMIT_REQUEST = re.compile(r"(-?\d+,\d+,\S*) (.*)")


class Place(NamedTuple):
    """The entry of one waiting claim in the queue."""

    waiter: Waiter
    kind: str
    arrival: int
    """The number that a grant would have had when the claim arrived."""
    version: int
    """How often the claim has written its place."""
    key: bytes
    is_passed_over: bool
    """True if another client has flagged the place with :data:`PASSED_OVER`."""


class HoldKey(NamedTuple):
    """The key of one hold. The revision distinguishes the hold from others with the same key."""

    key: bytes
    create_revision: int


class _StoredWaiter(NamedTuple):
    waiter: Waiter
    kind: str


class View:
    """The keys of one lock at one revision. A view never changes after its construction.

    ``remaining`` maps the ids of leases to their remaining seconds, where these are needed.
    """

    def __init__(
        self,
        keys: LockKeys,
        kvs: Iterable[KeyValue],
        revision: int,
        remaining: Mapping[int, float] = {},
    ) -> None:
        self._keys = keys
        self.kvs: dict[bytes, KeyValue] = {kv.key: kv for kv in kvs}
        self.revision: int = revision
        self.state: LockState = LockState(self.kvs.values(), keys)
        self.holders: list[Holder] = []
        """The holders of a shared lock, oldest first."""
        self.places: list[Place] = []
        for kv in sorted(self.kvs.values(), key=lambda kv: kv.create_revision):
            if kv.key.startswith(keys.permits):
                self.holders.append(self._holder(kv, remaining.get(kv.lease, 0.0)))
            elif kv.key.startswith(keys.queue):
                self.places.append(self._place(kv, remaining.get(kv.lease, 0.0)))
        self.kind: str | None = self._kind()
        """The kind of lock that the holders use, or else the first waiter. None if there is none.
        """

    def _holder(self, kv: KeyValue, remaining: float) -> Holder:
        return _read_holder(kv.value, self.state.floors.token_of(kv.create_revision), remaining)

    def _place(self, kv: KeyValue, remaining: float) -> Place:
        waiter, kind = _read_waiter(kv.value.removesuffix(PASSED_OVER), remaining)
        arrival = self.state.floors.token_of(kv.create_revision)
        return Place(waiter, kind, arrival, kv.version, kv.key, kv.value.endswith(PASSED_OVER))

    def _kind(self) -> str | None:
        if self.state.holder is not None:
            return "lock"
        if self.holders:
            return kind_of(self.holders[0].permits)
        return self.places[0].kind if self.places else None

    def version_of(self, key: bytes) -> int:
        """Return how often the key was written since its creation, or 0 if it does not exist."""
        kv = self.kvs.get(key)
        return 0 if kv is None else kv.version

    def last_write_of(self, client: str) -> int:
        """Return the last revision at which a client has written a key that still exists."""
        tail = f"/{client}/".encode()
        own = [
            kv for key, kv in self.kvs.items() if tail in key and not kv.value.endswith(PASSED_OVER)
        ]
        return max([kv.mod_revision for kv in own], default=0)

    def permits_older_than(self, arrival: int) -> list[int]:
        """Return the permits of the holds that began before a waiter arrived, or long ago."""
        long_ago = time.time_ns() / 1e9 - LONG_HOLD_SECONDS  # a wrong clock affects only fairness
        return [
            each.permits
            for each in self.holders
            if grant_of(each) < arrival or each.held_since < long_ago
        ]

    def key_of(self, grant: int) -> HoldKey:
        """Return the key that the grant with this number has created.

        If there is no such hold, the result has revision 1, at which no key can have been created.
        """
        revision = self.state.floors.revision_of(grant)
        for key, kv in self.kvs.items():
            is_hold = key == self._keys.holder or key.startswith(self._keys.permits)
            if is_hold and kv.create_revision == revision:
                return HoldKey(key, revision)
        return HoldKey(self._keys.holder, 1)

    def info(self, name: str) -> LockInfo:
        """Return the state of a shared lock as users see it."""
        waiters = [place.waiter for place in self.places if place.kind == self.kind]
        return info_of(name, self.holders, waiters)


@lru_cache(4096)
def _read_holder(value: bytes, grant: int, remaining: float) -> Holder:
    """Return the holder whose key has this value."""
    found = read_holder(value)
    allocation, _, who = found.holder.partition(" ")
    return Allocation.read(allocation).holder(
        found.owner,
        who,
        grant=grant,
        permits=found.depth,
        remaining=remaining,
        since=found.since_ms / 1000,
    )


@lru_cache(4096)  # each event creates a new view of a queue that has hardly changed
def _read_waiter(value: bytes, remaining: float) -> _StoredWaiter:
    """Return the waiter whose place has this value, and its kind."""
    owner, text = read_place(value)
    parts = _PERMIT_REQUEST.fullmatch(text)
    if parts is None:
        return _StoredWaiter(Waiter(owner, text, remaining), "lock")
    permit_request = PermitRequest.read(parts[1])
    return _StoredWaiter(permit_request.waiter(owner, parts[2], remaining), permit_request.kind)
