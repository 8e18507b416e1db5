"""S3Fence, for objects in any S3 store that has conditional writes, through boto3."""

from __future__ import annotations

import base64
import hashlib
import json
import time
import uuid
from collections.abc import Callable
from typing import Any, NamedTuple

from botocore import exceptions

from fencedlock._core.checks import MAX_TTL_SECONDS, checked_seconds
from fencedlock._core.waiting import pause_seconds
from fencedlock._errors import (
    BackendMisconfiguredError,
    BackendUnavailableError,
    ConfigurationError,
)
from fencedlock._platform.clock import Deadline
from fencedlock._token import FencingToken
from fencedlock.fencing._checks import (
    accepted,
    checked_resource,
    other_lock,
    refuse_shared_by_slots,
    stale_token,
)

RECENT = 32
"""The number of its last writes that an object remembers, for writers whose answer was lost."""

_BROKEN = (exceptions.ConnectionError, exceptions.HTTPClientError, exceptions.IncompleteReadError)


class _Head(NamedTuple):
    """The first line of an object. It is in the body, because the ETag covers no metadata."""

    token: int
    lock: str
    version: int
    """The number of writes so far."""
    recent: list[str]
    """The random ids of the last writes, the newest first."""


class S3Fence:
    """Objects in a bucket, each of which refuses tokens lower than the highest that it has seen.

    ``client`` is a ``boto3.client("s3")``. The key of a resource is ``prefix`` and its name. The
    object has one line of JSON before its data, so read it with :meth:`get`. ``timeout`` is the
    number of seconds for which a write is tried again after conflicts and lost answers.
    """

    def __init__(self, client: Any, bucket: str, prefix: str = "", *, timeout: float = 60) -> None:
        if not hasattr(client, "get_object") or hasattr(client, "__aenter__"):
            raise TypeError(f"S3Fence takes a boto3.client('s3'), not {type(client).__name__}")
        self._client, self._bucket, self._prefix = client, bucket, prefix
        self._timeout = checked_seconds("timeout", timeout, 0, MAX_TTL_SECONDS)
        self._is_probed = False

    def __repr__(self) -> str:
        return f"S3Fence({self._bucket!r}, {self._prefix!r})"

    def get(self, resource: str) -> bytes:
        """Return the data of a resource without a check. It is empty if there is none."""
        return self._read(resource)[1]

    def check(self, token: FencingToken, resource: str | None = None) -> bytes:
        """Refuse lower tokens from now on, and return the data. See :meth:`update`."""
        return self.update(token, lambda data: data, resource)

    def put(self, token: FencingToken, data: bytes, resource: str | None = None) -> None:
        """Replace the data. Put ``b""`` to delete it and keep the token. See :meth:`update`."""
        self.update(token, lambda _: data, resource)

    def update(
        self, token: FencingToken, change: Callable[[bytes], bytes], resource: str | None = None
    ) -> bytes:
        """Replace the data by what ``change`` makes of it, exactly once, and return that.

        ``change`` gets ``b""`` for a new resource, and is called again after a conflict.
        ``resource`` is the lock's name unless given.

        Raises StaleTokenError, and has written nothing, if the resource has seen a higher token.
        Raises BackendUnavailableError if it is not known whether the data was written. Raises
        ConfigurationError for an object of another lock or without a fence, and for a permit's
        token unless the resource ends in ``token.lock``. Raises
        BackendMisconfiguredError if the store ignores conditions, and boto3's errors if nothing
        was written.
        """
        name = checked_resource(token, resource)
        refuse_shared_by_slots(token, "object", resource or name)
        deadline = Deadline(self._timeout)
        doubtful: dict[str, tuple[int, bytes]] = {}
        failures, is_changing, is_unsure = 0, False, False

        def changed(data: bytes) -> bytes:
            nonlocal is_changing
            is_changing = True
            data, is_changing = change(data), False
            return data

        while True:
            try:
                data = self._try(token, changed, name, doubtful)
            except (exceptions.ClientError, *_BROKEN) as error:
                is_final = is_changing or not _may_pass(error) or not deadline.left()
                if is_final and not (is_unsure or (doubtful and _may_pass(error))):
                    raise
                if is_final:
                    raise _unknown(token, name, str(error)) from error
                time.sleep(pause_seconds(min(failures, 10)))
                failures, is_unsure = failures + 1, bool(doubtful)
            else:
                accepted(token)
                return data

    def _try(
        self,
        token: FencingToken,
        change: Callable[[bytes], bytes],
        name: str,
        doubtful: dict[str, tuple[int, bytes]],
    ) -> bytes:
        """Read and write once. ``doubtful`` has the writes that may have been made."""
        self._probe()
        found, data, condition = self._read(name)
        head = found or _Head(0, token.lock, 0, [])
        for write_id in doubtful.keys() & head.recent:
            return doubtful[write_id][1]  # only its answer was lost
        if any(version <= head.version - len(head.recent) for version, _ in doubtful.values()):
            raise _unknown(token, name, "too many have written since")
        for write_id in [
            each for each, (version, _) in doubtful.items() if version <= head.version
        ]:
            del doubtful[write_id]  # another write has its version
        if head.lock != token.lock:
            raise other_lock(token, name, head.lock)
        if head.token > int(token):
            raise stale_token(token, name, head.token)
        data, write_id = change(data), uuid.uuid4().hex
        if not isinstance(data, bytes | bytearray):
            raise TypeError(f"the data of an object is bytes, not {type(data).__name__}: encode it")
        head = _Head(int(token), token.lock, head.version + 1, [write_id, *head.recent][:RECENT])
        # Even a 412 does not say no: after a lost answer, boto3 sends the write again.
        doubtful[write_id] = head.version, data
        self._put(name, json.dumps(head._asdict()).encode() + b"\n" + data, **condition)
        return data

    def _read(self, name: str) -> tuple[_Head | None, bytes, dict[str, str]]:
        """Return the head, the data, and the condition that the object is still the same."""
        try:
            found = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)
        except self._client.exceptions.NoSuchKey:
            return None, b"", {"IfNoneMatch": "*"}
        line, _, data = found["Body"].read().partition(b"\n")
        try:
            return _Head(**json.loads(line)), data, {"IfMatch": found["ETag"]}
        except (TypeError, ValueError):
            raise ConfigurationError(
                f"object {self._prefix + name!r} was not written by an S3Fence: use another prefix"
            ) from None

    def _put(self, name: str, body: bytes, **condition: str) -> None:
        # Without it, SeaweedFS 4.18 empties the object if the connection ends before the body.
        md5 = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        self._client.put_object(
            Bucket=self._bucket, Key=self._prefix + name, Body=body, ContentMD5=md5, **condition
        )

    def _probe(self) -> None:
        """Raise BackendMisconfiguredError, at the first use, if the store ignores conditions."""
        if self._is_probed:
            return
        self._put(".fencedlock-probe", b"probe")
        for name, value in (("IfNoneMatch", "*"), ("IfMatch", f'"{"0" * 32}"')):
            try:
                self._put(".fencedlock-probe", b"probe", **{name: value})
            except exceptions.ClientError as error:
                if _status(error) == 412:
                    continue
                if _status(error) != 501:
                    raise
            raise BackendMisconfiguredError(
                f"this store, or a proxy before it, ignores the condition {name}, so it can fence "
                "nothing: use one with conditional writes"
            )
        self._is_probed = True


def _status(error: Any) -> int:
    return int(error.response["ResponseMetadata"]["HTTPStatusCode"])


def _may_pass(error: Any) -> bool:
    """Return True after a conflict with another writer, or if the answer is missing."""
    if isinstance(error, _BROKEN):
        return True
    is_deleted = error.response["Error"].get("Code") == "NoSuchKey"
    return is_deleted or _status(error) in (409, 412, 500, 502, 503, 504)


def _unknown(token: FencingToken, name: str, reason: str) -> BackendUnavailableError:
    return BackendUnavailableError(
        f"it is not known whether resource {name!r} was written: {reason}. Read it with check() "
        "before you repeat the change",
        lock=token.lock,
        token=token,
    )
