"""The keys of a lock on etcd, and the format of their values.

The keys of a lock are adjacent, so that one range request reads them all. Values are words that are
separated by spaces. The whole backend uses these names for the keys:

- The *holder* of an exclusive lock exists while the lock is held. A shared lock has one key for
  each hold instead.
- A *place* is the entry of one waiting claim in the queue.
- A *mark* is written by a grant and deleted by its release. It outlives the holder's lease, so a
  mark that is still there shows that a hold was abandoned.
- A *tombstone* records that a claim has ended, so that a delayed request cannot grant it.
- An *expiry* ends the value of a holder that is kept or detached. See ``expiries.py``.
- The *floor* records what is added to revisions to get tokens, after a user has required that
  tokens be above some number.

A key is *tied* to a lease if etcd deletes the key when that lease ends.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import unquote

from fencedlock._backends.etcd.message_types import (
    KeyValue,
)
from fencedlock._core.checks import checked_name, encoded
from fencedlock.errors import BackendError

_NEEDS_ENCODING = re.compile(r"[%/\x00-\x1f\x7f-\x9f]")
_EXPIRY = re.compile(rb" term=(\d+) ends=(\d+)\Z")


@dataclass(frozen=True, slots=True)
class LockKeys:
    """The keys of one lock, in the order in which the server sorts them."""

    floor: bytes
    """Contains the amounts by which :meth:`Client.raise_floor` has raised the tokens."""
    grant: bytes
    """The mark of a grant, which exists from the grant until its release. If the next grant finds
    the mark, the previous hold was abandoned.
    """
    holder: bytes
    """Exists while the lock is held. Its ``create_revision`` is the token, unless the floor was
    raised.
    """
    left: bytes
    """Written by each claim that leaves the queue without the lock, so that waiters can watch this
    key instead of all places.
    """
    permits: bytes
    """The prefix of the keys of the holders of a shared lock. See ``shared_lock.py``."""
    queue: bytes
    """The prefix of the keys of the places. The value of each key names the waiting claim. The
    place with the lowest ``create_revision`` is first in the queue.
    """
    withdrawn: bytes
    """The prefix of the keys of the tombstones. A tombstone marks a claim that has ended while one
    of its requests may still be in flight.
    """

    @property
    def left_end(self) -> bytes:
        """The end of the range that is watched. The range begins with the holder."""
        return self.left + b"\0"

    @property
    def queue_end(self) -> bytes:
        """The end of the range of the queue, and of the range from the holder to the queue."""
        return after(self.queue)

    @property
    def holder_end(self) -> bytes:
        """The end of the range that ends with the holder."""
        return self.holder + b"\0"

    def place_of(self, claim_id: str, number: int) -> bytes:
        """Return the key of the place that has this number among the places of the claim's client.

        :class:`fencedlock._backends.etcd.claim_state.Places` hands out the numbers.
        """
        return self.queue + f"{claim_id.partition('/')[0]}/{number}".encode()

    def mark_of(self, slot: int) -> bytes:
        """Return the mark of a semaphore's slot, which has the role of :attr:`grant` for a lock."""
        return b"%b/%d" % (self.grant, slot)

    def tombstone_of(self, claim_id: str) -> bytes:
        """Return the key of the tombstone of a claim."""
        return self.withdrawn + claim_id.encode()


def lock_keys(namespace: str, name: str) -> LockKeys:
    """Return the keys of the lock with this name.

    Slashes, percent signs and control characters in the name are percent-encoded.

    Raises ConfigurationError if the name is invalid.
    """
    own = locks_prefix(namespace, checked_name(name)) + b"/"
    return LockKeys(
        own + b"floor",
        own + b"grant",
        own + b"holder",
        own + b"left",
        own + b"permits/",
        own + b"queue/",
        own + b"withdrawn/",
    )


def locks_prefix(namespace: str, prefix: str) -> bytes:
    """Return the prefix of the keys of all locks whose names begin with ``prefix``."""
    return f"{namespace}/locks/{encoded(prefix, _NEEDS_ENCODING)}".encode()


def name_of(namespace: str, key: bytes) -> str | None:
    """Return the name of the lock if this is the key of a holder or a place, otherwise None."""
    name, _, kind = key[len(locks_prefix(namespace, "")) :].decode(errors="replace").partition("/")
    return unquote(name) if kind == "holder" or kind.startswith(("queue/", "permits/")) else None


def after(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with this prefix.

    The last byte of the prefix must be below 0xff.
    """
    return prefix[:-1] + bytes([prefix[-1] + 1])


class HolderValue(NamedTuple):
    """The parts of the value of the holder's key."""

    operation: int
    owner: str
    """The id of the claim that holds the lock, or the successor of a hold that has ended."""
    depth: int
    holder: str
    """The host, process and native thread id of the holder."""
    since_ms: int
    """The time at which the hold began, in ms since 1970, by the holder's clock."""


def holder_value(operation: int, owner: str, depth: int, holder: str, since_ms: int) -> bytes:
    """Return the value of the holder's key.

    The value begins with the number of the operation in ten digits, so that the value of a later
    operation compares as greater.
    """
    return f"{operation:010d} {owner} {depth} {holder} {since_ms}".encode()


class Expiry(NamedTuple):
    """When a kept or detached hold ends, even if etcd has restarted its lease."""

    term: int
    """The Raft term in which the hold's lease runs as it was granted."""
    ends_ms: int
    """The time at which the hold ends, in ms since 1970, by etcd's clock."""


def with_expiry(value: bytes, expiry: Expiry | None) -> bytes:
    """Return the value of the holder's key with this expiry appended, if there is one."""
    return value if expiry is None else value + b" term=%d ends=%d" % expiry


def without_expiry(value: bytes) -> bytes:
    """Return the value of the holder's key as it was before :func:`with_expiry`."""
    return _EXPIRY.sub(b"", value)


def expiry_of(value: bytes) -> Expiry | None:
    """Return the expiry in the value of the holder's key, or None if there is none."""
    found = _EXPIRY.search(value)
    return None if found is None else Expiry(int(found[1]), int(found[2]))


def read_holder(value: bytes) -> HolderValue:
    """Parse the value of a holder's key. Raises BackendError if the value is malformed."""
    try:
        operation, owner, depth, rest = without_expiry(value).decode().split(" ", 3)
        holder, _, since_ms = rest.rpartition(" ")
        return HolderValue(int(operation), owner, int(depth), holder, int(since_ms))
    except ValueError as error:
        raise BackendError(
            f"the lock's key has a value that fencedlock did not write: {value!r:.200}"
        ) from error


def claim_of_holder(value: bytes) -> str:
    """Return the id of the claim in the value of a holder's key, or "" if there is none."""
    words = value.split(b" ", 2)
    return words[1].decode(errors="replace") if len(words) == 3 else ""


class PlaceValue(NamedTuple):
    """The parts of the value of a place in the queue."""

    claim_id: str
    holder: str
    """The host, process and native thread id of the waiter."""


def place_value(claim_id: str, holder: str) -> bytes:
    """Return the value of the key of a place in the queue."""
    return f"{claim_id} {holder}".encode()


def read_place(value: bytes) -> PlaceValue:
    """Parse the value of a place. A malformed value is read as far as possible."""
    claim_id, _, holder = value.decode(errors="replace").partition(" ")
    return PlaceValue(claim_id, holder)


class ValueBounds(NamedTuple):
    """Two values that compare as lower and as greater than every value in a range."""

    below: bytes
    above: bytes


def first_values_of(claim_id: str) -> ValueBounds:
    """Return bounds that enclose every value that the grant of this claim can write."""
    start = b"%010d %b" % (0, claim_id.encode())
    return ValueBounds(start + b" ", start + b"!")


class FloorStep(NamedTuple):
    """One raise of a lock's floor."""

    since: int
    """The revision of the raise. The addition applies to later grants."""
    addition: int


class FloorHistory:
    """Converts the revisions of one lock's grants to tokens, and back.

    A token is the ``create_revision`` of its grant plus the addition that applied at that time.

    The value of the floor's key begins with the current addition, which applies to grants after the
    key's own ``mod_revision``. The earlier additions follow, each as ``since:addition``, so that
    the token of an existing hold does not change. Revisions and additions never decrease.
    """

    __slots__ = ("_steps", "since")

    def __init__(self, since: int, steps: list[FloorStep]) -> None:
        self.since: int = since
        """The revision at which the floor was last raised; 0 if it never was."""
        self._steps = steps

    @classmethod
    def read(cls, kv: KeyValue | None) -> FloorHistory:
        """Parse the floor's key. ``kv`` is None if the key does not exist.

        Raises BackendError if the value is malformed.
        """
        if kv is None:
            return _NEVER_RAISED
        try:
            present, *earlier = kv.value.split()
            steps = [FloorStep(kv.mod_revision, int(present))]
            for step in earlier:
                since, addition = step.split(b":")
                steps.append(FloorStep(int(since), int(addition)))
        except ValueError as error:
            raise BackendError(
                f"the key {kv.key!r} has a value that fencedlock did not write: {kv.value!r:.200}"
            ) from error
        return cls(kv.mod_revision, steps)

    def raised_by(self, addition: int) -> bytes:
        """Return the new value of the floor's key for this addition. The addition never shrinks."""
        addition = max([addition, *(step.addition for step in self._steps)])
        earlier = [b"%d:%d" % step for step in self._steps]
        return b" ".join([b"%d" % addition, *earlier])

    def token_of(self, revision: int) -> int:
        """Return the token of the grant at this revision."""
        additions = [addition for since, addition in self._steps if since < revision]
        return revision + (additions[0] if additions else 0)

    def revision_of(self, token: int) -> int:
        """Return the revision of the grant with this token.

        If there is no such grant, return some revision at which there was no grant.
        """
        for since, addition in self._steps:
            if token - addition > since:
                return token - addition
        return token


_NEVER_RAISED = FloorHistory(0, [])


class LockState:
    """The mark of the grant, the holder and the floors of a lock, from the keys that were read."""

    __slots__ = ("floors", "grant", "holder")

    def __init__(self, kvs: Iterable[KeyValue], keys: LockKeys) -> None:
        found = {kv.key: kv for kv in kvs}
        self.grant: KeyValue | None = found.get(keys.grant)
        self.holder: KeyValue | None = found.get(keys.holder)
        self.floors: FloorHistory = FloorHistory.read(found.get(keys.floor))

    @property
    def follows_abandoned_hold(self) -> bool:
        """True if the hold before the current hold ended without a release.

        The mark of that hold was not deleted, so the current grant has written a later version.
        """
        return self.grant is not None and self.grant.version > 1
