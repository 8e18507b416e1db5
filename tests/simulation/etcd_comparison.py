"""Compares what the library's transactions do with the model of the protocol in ``tests/models``.

So the model says what the code does. Each transaction that acquires or ends a claim is one step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from fencedlock._backends.etcd.keys import (
    LockKeys,
    lock_keys,
    locks_prefix,
    read_holder,
    read_place,
)
from fencedlock._backends.etcd.messages import CREATE, GREATER, MOD, VALUE
from tests.models import etcd_lock as model
from tests.models.etcd_lock import Answer, Lock, Place
from tests.simulation.comparison import Comparison

if TYPE_CHECKING:
    from tests.simulation.etcd_store import EtcdStore

NAMESPACE = "fencedlock"


class EtcdComparison(Comparison):
    """The transactions on one cluster."""

    def run(self, store: EtcdStore, request: Any) -> Any:
        """Carry out a transaction, and compare what it does. Raises what the store raises."""
        keys = _keys_of(request)
        before = lock_of(store, keys)
        kind, expected, answer = _step(store, keys, before, request)
        reply = store.txn(request)
        if kind:
            after, has_succeeded = lock_of(store, keys), answer[0] in _SUCCESSES
            impossible = ""
            if reply.succeeded != has_succeeded or after != expected:
                impossible = (
                    f"the {kind} {request} answers {reply} and turns {before} into {after}, "
                    f"but the model answers {answer} and turns it into {expected}"
                )
            self.note(f"{kind}: {answer[0]}", impossible)
        return reply


_SUCCESSES = ("granted", "released", "withdrawn", "tied", "left")


def _keys_of(request: Any) -> LockKeys:
    key = request.compare[0].key[len(locks_prefix(NAMESPACE, "")) :]
    return lock_keys(NAMESPACE, unquote(key.partition(b"/")[0].decode()))


def lock_of(store: EtcdStore, keys: LockKeys) -> Lock:
    """Return what the keys of a lock say, in the words of the model."""
    holder, mark = store.kvs.get(keys.holder), store.kvs.get(keys.grant)
    owner, revision, lease = "", 0, None
    if holder is not None:
        found = read_holder(holder.value)
        owner, revision, lease = found.owner, holder.create_revision, holder.lease
    places = [
        Place(read_place(kv.value)[0], kv.create_revision, kv.lease)
        for kv in store._between(keys.queue, keys.queue_end)
    ]
    tombstones = [key for key in store.kvs if key.startswith(keys.withdrawn)]
    return Lock(
        owner,
        revision,
        lease,
        0 if mark is None else min(2, mark.version),
        tuple(sorted(places, key=lambda place: place.revision)),
        frozenset(key[len(keys.withdrawn) :].decode() for key in tombstones),
    )


def _step(store: EtcdStore, keys: LockKeys, lock: Lock, request: Any) -> tuple[str, Lock, Answer]:
    """Return which step of the model a transaction is, and what the model does."""
    compared, targets = request.compare, [compare.target for compare in request.compare]
    ended = [
        operation.request_put.key[len(keys.withdrawn) :].decode()
        for operation in request.failure
        if operation.request_put.key.startswith(keys.withdrawn)
    ]
    left = any(
        operation.request_delete_range.key.startswith(keys.queue) for operation in request.failure
    )
    if len(targets) > 1 and targets[0] == CREATE and compared[1].key.startswith(keys.withdrawn):
        return "question", *_acquire_request(store, keys, lock, request)
    if targets == [CREATE] and compared[0].key == keys.holder and len(request.failure) > 0:
        marks, claim = bool(ended), ended[0] if ended else ""
        return "release", *model.release(lock, claim, compared[0].create_revision, marks=marks)
    if targets == [VALUE, VALUE]:
        claim = compared[0].value.split()[1].decode()
        if lock.owner == claim and read_holder(store.kvs[keys.holder].value).operation:
            return "", lock, ()  # a withdrawal ends no hold that was used
        after, answer = model.withdraw(lock, claim, marks=bool(ended), leaves=left)
        return "withdrawal", after, answer if lock.owner == claim else ("nothing",)
    return _repair(store, keys, lock, request)


def _repair(store: EtcdStore, keys: LockKeys, lock: Lock, request: Any) -> tuple[str, Lock, Answer]:
    """Return the step that follows a response to an earlier copy of a request, if it is one."""
    compared, targets = request.compare, [compare.target for compare in request.compare]
    if targets == [CREATE] and compared[0].key.startswith(keys.queue):
        revision = compared[0].create_revision
        is_there = any(place.revision == revision for place in lock.queue)
        after, answer = model.leave(lock, revision)
        return "leave", after, answer if is_there else ("nothing",)
    if targets == [MOD] and request.success[0].request_put.key == keys.holder:
        put, holder = request.success[0].request_put, store.kvs.get(keys.holder)
        if holder is not None and holder.value == put.value:
            is_same = holder.mod_revision == compared[0].mod_revision
            old = lock.lease if is_same else None
            return "move", *model.tie(lock, lock.owner, lock.revision, old, put.lease)
    return "", lock, ()


def _acquire_request(
    store: EtcdStore, keys: LockKeys, lock: Lock, request: Any
) -> tuple[Lock, Answer]:
    hold = request.success[1].request_put
    passes_over = all(compare.key != keys.queue for compare in request.compare)
    place = 0
    if not passes_over and request.compare[2].result == GREATER:
        place = request.compare[2].create_revision + 1
    return model.acquire(
        lock,
        read_holder(hold.value).owner,
        store.revision + 1,
        hold.lease,
        place=place,
        leaves=any(
            operation.request_delete_range.key.startswith(keys.queue)
            for operation in request.success[3:]
        ),
        passes_over=passes_over,
        joins=len(request.failure) > 1,
    )
