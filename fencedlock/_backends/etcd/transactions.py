"""The templates of the transactions that acquire and release an exclusive lock."""

from __future__ import annotations

import functools
from typing import NamedTuple

from fencedlock._backends.etcd.keys import LockKeys, after
from fencedlock._backends.etcd.messages import (
    EQUAL,
    OLDEST_FIRST,
    VERSION,
    created_at,
    delete,
    get,
    messages,
    put,
)

MAX_PLACES_READ = 1000
"""The most claims before it that a claim is told of when it takes a place.

It is told of further ones when these have left.
"""


class LockTransactions(NamedTuple):
    """The serialized transactions of one lock. Each claim fills in its own values.

    Parsing a template and filling it in takes a third of the time that building a transaction
    takes, because there each part is copied into the next.
    """

    attempt: bytes
    """Takes the lock if it is free and no other claim is before this one.

    In any case, operation 0 reads the grant, the floor and the holder. After a failure it also
    reads the holders of a pool of this name.
    """
    queue: bytes
    """Does the same. If it can't take the lock, it takes a place in the queue.

    Then operation 1 reads the queue, and operation 2 takes the place.
    """
    release: bytes
    """Deletes the holder and the grant. If the hold is gone, it reads the grant instead."""

    @staticmethod
    @functools.lru_cache(1024)  # a lock that is only looked at has new ones each time
    def of(keys: LockKeys) -> LockTransactions:
        classes = messages()
        read_state = get(keys.floor, keys.holder_end)
        missing = classes.Compare(result=EQUAL, target=VERSION, version=0)
        attempt = classes.TxnRequest(
            # The second one is for the tombstone.
            compare=[
                created_at(0, keys.holder),
                missing,
                created_at(0, keys.queue, keys.queue_end),
                created_at(0, keys.permits, after(keys.permits)),
            ],
            success=[read_state, put(keys.holder), put(keys.grant)],
            failure=[get(keys.floor, keys.queue)],
        )
        # Of each pair, the first one is for the place, and the second one for the tombstone.
        join = classes.TxnRequest(compare=[missing] * 2, success=[put(b"")], failure=[get(b"")] * 2)
        read_queue = classes.RangeRequest(
            key=keys.queue, range_end=keys.queue_end, limit=MAX_PLACES_READ, **OLDEST_FIRST
        )
        queue = classes.TxnRequest(
            failure=[
                classes.RequestOp(request_range=read_queue),
                classes.RequestOp(request_txn=join),
            ]
        )
        release = classes.TxnRequest(
            compare=[created_at(0, keys.holder)],
            success=[delete(keys.grant, keys.holder_end)],
            failure=[get(keys.grant)],
        )
        first = attempt.SerializeToString()
        return LockTransactions(
            first, first + queue.SerializeToString(), release.SerializeToString()
        )
