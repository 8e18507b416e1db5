"""What is sent to etcd: the keys and values of a lock, the messages, and the transactions.

The keys of a lock are next to each other, so that one range reads them all. Values are words.

The messages are built at run time in a descriptor pool of their own. A generated file would demand
certain versions of protobuf, and would clash with the files of other packages. The numbers are
those of etcd's ``rpc.proto`` and ``kv.proto`` (API v3, etcd 3.4 and newer).
"""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from fencedlock._core.checks import checked_name, encoded
from fencedlock._errors import BackendError

_NEEDS_ENCODING = re.compile(r"[%/\x00-\x1f\x7f-\x9f]")


@dataclass(frozen=True, slots=True)
class LockKeys:
    """The keys of one lock, in the order in which the server sorts them."""

    floor: bytes
    """Contains the numbers by which :meth:`Client.raise_floor` has raised the tokens."""
    grant: bytes
    """Exists from a grant until its release. If the next grant finds it, the hold before was
    abandoned.
    """
    holder: bytes
    """Exists while the lock is held. Its ``create_revision`` is the token, unless the floor was
    raised.
    """
    left: bytes
    """Written by each claim that leaves the queue without the lock. Because of it, the places need
    not be watched.
    """
    permits: bytes
    """The prefix of the keys of the holders of a pool: see ``pool.py``."""
    queue: bytes
    """The prefix of the keys of the places. The value of such a key names the waiting claim. The
    place with the lowest ``create_revision`` is the next.
    """
    withdrawn: bytes
    """The prefix of the keys of the tombstones. A tombstone marks a claim that is over while one of
    its packets may still be under way.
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
        """Return the key of the place in the queue that has this number among those of its client.

        :class:`fencedlock._backends.etcd.leases.Places` gives out the numbers.
        """
        return self.queue + f"{claim_id.partition('/')[0]}/{number}".encode()

    def mark_of(self, slot: int) -> bytes:
        """Return the key that is to a slot of a semaphore what :attr:`grant` is to a lock."""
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
    """Return the name of the lock whose holder or place this key is; None for its other keys."""
    name, _, kind = key[len(locks_prefix(namespace, "")) :].decode(errors="replace").partition("/")
    return unquote(name) if kind == "holder" or kind.startswith(("queue/", "permits/")) else None


def after(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with this prefix.

    The last byte of the prefix must be below 0xff.
    """
    return prefix[:-1] + bytes([prefix[-1] + 1])


class Holder(NamedTuple):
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

    It begins with the number of the operation in ten digits, so that the value of a later operation
    compares as greater.
    """
    return f"{operation:010d} {owner} {depth} {holder} {since_ms}".encode()


def read_holder(value: bytes) -> Holder:
    """Return the parts of the value of a holder's key. Raises BackendError if it is not one."""
    try:
        operation, owner, depth, rest = value.decode().split(" ", 3)
        holder, _, since_ms = rest.rpartition(" ")
        return Holder(int(operation), owner, int(depth), holder, int(since_ms))
    except ValueError as error:
        raise BackendError(
            f"the value of the lock's key is not that of a holder: {value!r:.200}"
        ) from error


def claim_of_holder(value: bytes) -> str:
    """Return the id of the claim in the value of a holder's key, or "" if there is none."""
    words = value.split(b" ", 2)
    return words[1].decode(errors="replace") if len(words) == 3 else ""


def place_value(claim_id: str, holder: str) -> bytes:
    """Return the value of the key of a place in the queue."""
    return f"{claim_id} {holder}".encode()


def read_place(value: bytes) -> tuple[str, str]:
    """Return the id of the claim in a place's value, and its host, process and native thread id.

    A malformed value raises no error. It is read as far as possible.
    """
    claim_id, _, holder = value.decode(errors="replace").partition(" ")
    return claim_id, holder


def first_values_of(claim_id: str) -> tuple[bytes, bytes]:
    """Return two values that enclose all values of this claim's first operation.

    They compare as lower and as greater than each of these.
    """
    return b"%010d %b " % (0, claim_id.encode()), b"%010d %b!" % (0, claim_id.encode())


class FloorHistory:
    """Converts the revisions of one lock's grants to tokens, and back.

    A token is the ``create_revision`` of its grant plus the addition that was in force then.

    The value of the floor's key begins with the present addition. It counts for grants after the
    key's own ``mod_revision``. The earlier additions follow, each as ``since:addition``, so that
    the token of an existing hold does not change. Revisions and additions only ever rise.
    """

    __slots__ = ("_steps", "since")

    def __init__(self, since: int, steps: list[tuple[int, int]]) -> None:
        self.since: int = since
        """The revision at which the floor was last raised; 0 if it never was."""
        self._steps = steps

    @classmethod
    def read(cls, kv: Any) -> FloorHistory:
        """Return the floors that the floor's key contains. ``kv`` is None if there is no such key.

        Raises BackendError if the key's value is not that of a floor.
        """
        if kv is None:
            return _NONE
        try:
            present, *earlier = kv.value.split()
            steps = [(kv.mod_revision, int(present))]
            for step in earlier:
                since, addition = step.split(b":")
                steps.append((int(since), int(addition)))
        except ValueError as error:
            raise BackendError(
                f"the value of {kv.key!r} is not a floor: {kv.value!r:.200}"
            ) from error
        return cls(kv.mod_revision, steps)

    def raised_by(self, addition: int) -> bytes:
        """Return the value of the floor's key that adds this much, and never less than before."""
        addition = max([addition, *(step[1] for step in self._steps)])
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


_NONE = FloorHistory(0, [])


class LockState:
    """The grant, the holder and the floors of a lock, from the keys that were read."""

    __slots__ = ("floors", "grant", "holder")

    def __init__(self, kvs: Any, keys: LockKeys) -> None:
        found = {kv.key: kv for kv in kvs}
        self.grant: Any = found.get(keys.grant)
        self.holder: Any = found.get(keys.holder)
        self.floors: FloorHistory = FloorHistory.read(found.get(keys.floor))


_PACKAGE = "fencedlock.etcd"

# Each field is written name:type=number. A star before the name means that the field is repeated. A
# word in parentheses after the type names the oneof that the field belongs to.
_MESSAGES: Final = {
    "KeyValue": "key:bytes=1 create_revision:int64=2 mod_revision:int64=3 version:int64=4 "
    "value:bytes=5 lease:int64=6",
    "Event": "type:int32=1 kv:KeyValue=2 prev_kv:KeyValue=3",
    "ResponseHeader": "cluster_id:uint64=1 member_id:uint64=2 revision:int64=3 raft_term:uint64=4",
    "RangeRequest": "key:bytes=1 range_end:bytes=2 limit:int64=3 revision:int64=4 "
    "sort_order:int32=5 sort_target:int32=6 serializable:bool=7 keys_only:bool=8 count_only:bool=9 "
    "max_create_revision:int64=13",
    "RangeResponse": "header:ResponseHeader=1 *kvs:KeyValue=2 more:bool=3 count:int64=4",
    "PutRequest": "key:bytes=1 value:bytes=2 lease:int64=3 prev_kv:bool=4 ignore_value:bool=5 "
    "ignore_lease:bool=6",
    "PutResponse": "header:ResponseHeader=1 prev_kv:KeyValue=2",
    "DeleteRangeRequest": "key:bytes=1 range_end:bytes=2 prev_kv:bool=3",
    "DeleteRangeResponse": "header:ResponseHeader=1 deleted:int64=2 *prev_kvs:KeyValue=3",
    "RequestOp": "request_range:RangeRequest(request)=1 request_put:PutRequest(request)=2 "
    "request_delete_range:DeleteRangeRequest(request)=3 request_txn:TxnRequest(request)=4",
    "ResponseOp": "response_range:RangeResponse(response)=1 response_put:PutResponse(response)=2 "
    "response_delete_range:DeleteRangeResponse(response)=3 response_txn:TxnResponse(response)=4",
    "Compare": "result:int32=1 target:int32=2 key:bytes=3 version:int64(target_union)=4 "
    "create_revision:int64(target_union)=5 mod_revision:int64(target_union)=6 "
    "value:bytes(target_union)=7 lease:int64(target_union)=8 range_end:bytes=64",
    "TxnRequest": "*compare:Compare=1 *success:RequestOp=2 *failure:RequestOp=3",
    "TxnResponse": "header:ResponseHeader=1 succeeded:bool=2 *responses:ResponseOp=3",
    "CompactRequest": "revision:int64=1 physical:bool=2",
    "CompactResponse": "header:ResponseHeader=1",
    "WatchRequest": "create_request:WatchCreateRequest(request_union)=1 "
    "cancel_request:WatchCancelRequest(request_union)=2 "
    "progress_request:WatchProgressRequest(request_union)=3",
    "WatchCreateRequest": "key:bytes=1 range_end:bytes=2 start_revision:int64=3 "
    "progress_notify:bool=4 *filters:int32=5 prev_kv:bool=6 watch_id:int64=7 fragment:bool=8",
    "WatchCancelRequest": "watch_id:int64=1",
    "WatchProgressRequest": "",
    "WatchResponse": "header:ResponseHeader=1 watch_id:int64=2 created:bool=3 canceled:bool=4 "
    "compact_revision:int64=5 cancel_reason:string=6 fragment:bool=7 *events:Event=11",
    "LeaseGrantRequest": "TTL:int64=1 ID:int64=2",
    "LeaseGrantResponse": "header:ResponseHeader=1 ID:int64=2 TTL:int64=3 error:string=4",
    "LeaseRevokeRequest": "ID:int64=1",
    "LeaseRevokeResponse": "header:ResponseHeader=1",
    "LeaseKeepAliveRequest": "ID:int64=1",
    "LeaseKeepAliveResponse": "header:ResponseHeader=1 ID:int64=2 TTL:int64=3",
    "LeaseTimeToLiveRequest": "ID:int64=1 keys:bool=2",
    "LeaseTimeToLiveResponse": "header:ResponseHeader=1 ID:int64=2 TTL:int64=3 grantedTTL:int64=4 "
    "*keys:bytes=5",
    "AuthenticateRequest": "name:string=1 password:string=2",
    "AuthenticateResponse": "header:ResponseHeader=1 token:string=2",
    "Member": "ID:uint64=1 name:string=2",
    "MemberListRequest": "",
    "MemberListResponse": "header:ResponseHeader=1 *members:Member=2",
    "StatusRequest": "",
    "StatusResponse": "header:ResponseHeader=1 version:string=2 dbSize:int64=3 leader:uint64=4 "
    "raftIndex:uint64=5 raftTerm:uint64=6 *errors:string=8",
}

EQUAL, GREATER, LESS, NOT_EQUAL = range(4)
"""The values of ``Compare.result``."""

VERSION, CREATE, MOD, VALUE, LEASE = range(5)
"""The values of ``Compare.target``."""

PUT, DELETE = range(2)
"""The values of ``Event.type``."""

OLDEST_FIRST: Final = {"sort_order": 1, "sort_target": 2}
"""The fields of a RangeRequest that sort by ``create_revision``, ascending."""

_FIELD: Final = re.compile(r"(\*?)(\w+):(\w+)(?:\((\w+)\))?=(\d+)")


_made: list[SimpleNamespace] = []
"""The classes that threads have made at first use. Only the first entry is used."""


@functools.cache
def messages() -> Any:
    """Return the classes of the messages, as attributes: ``messages().TxnRequest``."""
    # Several threads may get here at first use. All need the same classes, because protobuf does
    # not accept a message of another descriptor pool as a field.
    _made.append(_make_classes())
    return _made[0]


def _make_classes() -> SimpleNamespace:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(_file(descriptor_pb2).SerializeToString())
    class_of: Any = getattr(message_factory, "GetMessageClass", None)  # protobuf 4.22 and newer
    if class_of is None:
        factory: Any = message_factory.MessageFactory(pool)
        class_of = factory.GetPrototype
    return SimpleNamespace(
        **{name: class_of(pool.FindMessageTypeByName(f"{_PACKAGE}.{name}")) for name in _MESSAGES}
    )


def _file(descriptor_pb2: Any) -> Any:
    file = descriptor_pb2.FileDescriptorProto(
        name="fencedlock/etcd.proto", package=_PACKAGE, syntax="proto3"
    )
    field_type = descriptor_pb2.FieldDescriptorProto
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        oneofs: list[str] = []
        for star, field_name, kind, oneof, number in _FIELD.findall(fields):
            field = message.field.add(name=field_name, number=int(number))
            field.label = field_type.LABEL_REPEATED if star else field_type.LABEL_OPTIONAL
            if kind in _MESSAGES:
                field.type, field.type_name = field_type.TYPE_MESSAGE, f".{_PACKAGE}.{kind}"
            else:
                field.type = getattr(field_type, f"TYPE_{kind.upper()}")
            if oneof:
                if oneof not in oneofs:
                    oneofs.append(oneof)
                    message.oneof_decl.add(name=oneof)
                field.oneof_index = oneofs.index(oneof)
    return file


MAX_REWRITTEN = 64
"""How many places one transaction rewrites. etcd allows 128 operations."""

MAX_IN_LINE = 1000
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
        known = messages()
        look = get(keys.floor, keys.holder_end)
        missing = known.Compare(result=EQUAL, target=VERSION, version=0)
        attempt = known.TxnRequest(
            # The second one is for the tombstone.
            compare=[
                created_at(0, keys.holder),
                missing,
                created_at(0, keys.queue, keys.queue_end),
                created_at(0, keys.permits, after(keys.permits)),
            ],
            success=[look, put(keys.holder), put(keys.grant)],
            failure=[get(keys.floor, keys.queue)],
        )
        # Of each pair, the first one is for the place, and the second one for the tombstone.
        join = known.TxnRequest(compare=[missing] * 2, success=[put(b"")], failure=[get(b"")] * 2)
        line = known.RangeRequest(
            key=keys.queue, range_end=keys.queue_end, limit=MAX_IN_LINE, **OLDEST_FIRST
        )
        queue = known.TxnRequest(
            failure=[known.RequestOp(request_range=line), known.RequestOp(request_txn=join)]
        )
        release = known.TxnRequest(
            compare=[created_at(0, keys.holder)],
            success=[delete(keys.grant, keys.holder_end)],
            failure=[get(keys.grant)],
        )
        first = attempt.SerializeToString()
        return LockTransactions(
            first, first + queue.SerializeToString(), release.SerializeToString()
        )


def put(key: bytes, value: bytes = b"", lease_id: int = 0) -> Any:
    """Return the operation that writes a key, and ties it to this lease."""
    known = messages()
    return known.RequestOp(request_put=known.PutRequest(key=key, value=value, lease=lease_id))


def rewrite(kv: Any, value: bytes) -> Any:
    """Return the operation that writes a key that was read, unless it has changed or is gone."""
    known = messages()
    request = known.TxnRequest(
        compare=[modified_at(kv.mod_revision, kv.key)], success=[put(kv.key, value, kv.lease)]
    )
    return known.RequestOp(request_txn=request)


def get(key: bytes, range_end: bytes = b"") -> Any:
    """Return the operation that reads a key, or a range of keys."""
    known = messages()
    return known.RequestOp(request_range=known.RangeRequest(key=key, range_end=range_end))


def delete(key: bytes, range_end: bytes = b"") -> Any:
    """Return the operation that deletes a key, or a range of keys."""
    request = messages().DeleteRangeRequest(key=key, range_end=range_end)
    return messages().RequestOp(request_delete_range=request)


def created_at(revision: int, key: bytes, range_end: bytes = b"") -> Any:
    """Return the condition that a key was made at this revision. With 0, it must not exist."""
    return messages().Compare(
        result=EQUAL, target=CREATE, key=key, range_end=range_end, create_revision=revision
    )


def modified_at(revision: int, key: bytes) -> Any:
    """Return the condition that a key was last written at this revision."""
    return messages().Compare(result=EQUAL, target=MOD, key=key, mod_revision=revision)
