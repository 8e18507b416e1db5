"""Renews and reads leases in such a way that a replaced leader can't mislead the client.

All functions raise the same errors as ``Connections.call``.
"""

import itertools
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from fencedlock._backends.etcd.transport.attempts import Attempt
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.message_types import (
    KeyValue,
    Operation,
    ResponseHeader,
    TimeToLiveResponse,
)
from fencedlock._backends.etcd.transport.messages import messages
from fencedlock._backends.etcd.transport.methods import (
    LEASE_TIME_TO_LIVE,
    RANGE,
    TXN,
)
from fencedlock._platform.clock import now_seconds


class Renewal(NamedTuple):
    """The result of renewing a lease."""

    asked_at: float
    """The local time from which the new term counts."""
    seconds: int
    """The length of the new term. 0 if the lease is gone."""
    key_created_at: int
    """The ``create_revision`` of the key that was read, or 0 if it is absent."""
    raft_term: int
    """The Raft term of that read."""


class RangesWithLeases(NamedTuple):
    """The keys of each of some ranges, and the state of their leases."""

    header: ResponseHeader
    ranges: list[list[KeyValue]]
    leases: dict[int, TimeToLiveResponse]


def keep_alive(
    connections: Connections, lease_id: int, raft_term: int, read_key: bytes, timeout_seconds: float
) -> Renewal:
    """Renew a lease that was granted in this Raft term.

    The response to a renewal does not say which leader has executed it, because a member fills in
    the header before it forwards the request. A read that needs a majority therefore follows. If
    its Raft term is still that of the grant, no other leader can have known the lease.

    Otherwise, and if the lease was not found, the response may have come from a leader that does
    not know yet that it was replaced. The renewal is then repeated. The read has shown that the
    member's leader was the leader at that time, and any later leader gives every lease its full
    length from the time of its election. So the lease can be counted from before the read.

    A member that has forwarded a renewal to a silent leader waits for it even after an election,
    whereas a read ends with the election. A repeated attempt therefore begins with a read.

    ``read_key`` may be any key that the user has permission to read.
    """
    probe = messages().RangeRequest(key=read_key, keys_only=True)
    attempts = itertools.count()

    def renew(attempt: Attempt) -> Renewal:
        if next(attempts) > 0:
            attempt.call(RANGE, probe)
        asked_at = now_seconds()
        seconds = connections.send_keep_alive(attempt, lease_id)
        read = attempt.call(RANGE, probe)
        if seconds <= 0 or read.header.raft_term != raft_term:
            seconds = connections.send_keep_alive(attempt, lease_id)
        created_at = read.kvs[0].create_revision if read.kvs else 0
        return Renewal(asked_at, seconds, created_at, read.header.raft_term)

    return connections.run(renew, timeout_seconds, is_urgent=True).response


def keep_alive_once(connections: Connections, lease_id: int, timeout_seconds: float) -> bool:
    """Renew a lease that no hold relies on, in one call. Return False if the lease is gone."""
    renew = partial(connections.send_keep_alive, lease_id=lease_id)
    return connections.run(renew, timeout_seconds, is_urgent=True).response > 0


def keys_of(
    connections: Connections, lease_id: int, read_key: bytes, timeout_seconds: float
) -> frozenset[bytes]:
    """Return the keys that were tied to a lease at some moment during this call.

    The leader responds without consulting the other members. A read therefore shows first that it
    is still the leader.
    """
    probe = messages().RangeRequest(key=read_key, count_only=True)
    request = messages().LeaseTimeToLiveRequest(ID=lease_id, keys=True)

    def read_keys(attempt: Attempt) -> frozenset[bytes]:
        attempt.call(RANGE, probe)
        return frozenset(attempt.call(LEASE_TIME_TO_LIVE, request).keys)

    return connections.run(read_keys, timeout_seconds).response


def read_with_leases(
    connections: Connections,
    reads: list[Operation],
    leases_of: Callable[[list[list[KeyValue]]], Iterable[int]],
    timeout_seconds: float,
) -> RangesWithLeases:
    """Read ranges in one request, and look up the leases that ``leases_of`` selects.

    The leader describes leases without consulting the other members. A leader that was frozen, and
    does not know yet that it was replaced, would report outdated values. So the responses count
    only if they come between two majority reads in the same Raft term.
    """
    probe = messages().RangeRequest(key=reads[0].request_range.key, count_only=True)

    def read(attempt: Attempt) -> RangesWithLeases:
        while True:
            header, ranges = _read_ranges(attempt, reads)
            ids = list(leases_of(ranges))
            requests = [messages().LeaseTimeToLiveRequest(ID=each) for each in ids]
            leases = dict(zip(ids, attempt.call_each(LEASE_TIME_TO_LIVE, requests), strict=True))
            if not leases or attempt.call(RANGE, probe).header.raft_term == header.raft_term:
                return RangesWithLeases(header, ranges, leases)

    return connections.run(read, timeout_seconds).response


def _read_ranges(
    attempt: Attempt, reads: list[Operation]
) -> tuple[ResponseHeader, list[list[KeyValue]]]:
    if len(reads) == 1:  # A database that is full refuses even a transaction that only reads.
        response = attempt.call(RANGE, reads[0].request_range)
        return response.header, [response.kvs]
    response = attempt.call(TXN, messages().TxnRequest(success=reads))
    return response.header, [each.response_range.kvs for each in response.responses]
