"""Static types for the protobuf messages that ``messages.py`` builds at run time.

Each protocol lists only the fields that this library uses.
"""

from typing import Any, Protocol

type Message = Any
"""A message whose class depends on the gRPC method."""

type Compare = Any
"""One condition of a transaction."""

type Operation = Any
"""One operation of a transaction, which etcd calls a ``RequestOp``."""


class KeyValue(Protocol):
    """One key as etcd stores it."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    """How often the key was written since its creation, so 1 for a new key."""
    lease: int


class ResponseHeader(Protocol):
    """The state of the cluster at the time of a response."""

    revision: int
    raft_term: int


class NestedRange(Protocol):
    """The keys that a read inside a transaction has found."""

    kvs: list[KeyValue]


class RangeResponse(NestedRange, Protocol):
    """The keys that a read has found."""

    header: ResponseHeader
    more: bool
    """True if the limit of the request has cut off further keys."""


class TxnRequest(Protocol):
    """A transaction, which runs ``success`` if all conditions hold, and otherwise ``failure``."""

    compare: list[Compare]
    success: list[Operation]
    failure: list[Operation]


class OperationResponse(Protocol):
    """The result of one operation. Only the field for the kind of the operation is set."""

    response_range: NestedRange
    response_txn: TxnResponse
    """Its header is not parsed, because etcd leaves it empty."""

    def HasField(self, name: str, /) -> bool:  # noqa: N802 - protobuf's name
        """Return True if the field is set."""


class TxnResponse(Protocol):
    """The result of a transaction, with one entry for each operation that was run."""

    header: ResponseHeader
    succeeded: bool
    responses: list[OperationResponse]


class TimeToLiveResponse(Protocol):
    """The remaining seconds of a lease, and the keys that are tied to the lease."""

    TTL: int
    grantedTTL: int  # noqa: N815 - etcd's name
    keys: list[bytes]


class LeaseGrantResponse(Protocol):
    """A new lease."""

    header: ResponseHeader
    ID: int
    TTL: int


class StatusResponse(Protocol):
    """The state of one member."""

    version: str
    dbSize: int  # noqa: N815 - etcd's name
    errors: list[str]
    """The alarms of the cluster."""


class WatchEvent(Protocol):
    """A key was written or deleted."""

    type: int
    kv: KeyValue


class WatchResponse(Protocol):
    """One message of a watch stream: a confirmation, a cancellation, or events."""

    watch_id: int
    created: bool
    canceled: bool
    cancel_reason: str
    events: list[WatchEvent]
