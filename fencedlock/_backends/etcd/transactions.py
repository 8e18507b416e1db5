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
"""The maximum number of places that a claim reads when it joins the queue.

The claim learns of further places after these have left the queue.
"""


class LockTransactions(NamedTuple):
    """The serialized transactions of one lock. Each claim fills in its own values.

    Parsing a template and filling it in takes a third of the time needed to build a transaction,
    because protobuf copies each part into its parent during construction.
    """

    attempt: bytes
    """Takes the lock if it is free and no other claim is ahead in the queue.

    Operation 0 always reads the floor, the mark of the grant and the holder. After a failure, it
    also reads the holders of a shared lock with this name.
    """
    queue: bytes
    """Like :attr:`attempt`, but takes a place in the queue if it cannot take the lock.

    In that case, operation 1 reads the queue, and operation 2 takes the place.
    """
    release: bytes
    """Deletes the holder and the mark of the grant. If the hold is gone, it reads the mark."""

    @staticmethod
    @functools.lru_cache(1024)  # each inspection of an unused lock binds the lock anew
    def of(keys: LockKeys) -> LockTransactions:
        classes = messages()
        read_state = get(keys.floor, keys.holder_end)
        missing = classes.Compare(result=EQUAL, target=VERSION, version=0)
        attempt = classes.TxnRequest(
            # The claim fills in its tombstone as the key of the second condition.
            compare=[
                created_at(0, keys.holder),
                missing,
                created_at(0, keys.queue, keys.queue_end),
                created_at(0, keys.permits, after(keys.permits)),
            ],
            success=[read_state, put(keys.holder), put(keys.grant)],
            failure=[get(keys.floor, keys.queue)],
        )
        # In each pair, the first item is for the place, and the second is for the tombstone.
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
