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

__all__ = ["S3Fence"]


RECENT = 32
"""The number of its last writes that an object remembers, for writers whose answer was lost."""

_NETWORK_ERRORS = (
    exceptions.ConnectionError,
    exceptions.HTTPClientError,
    exceptions.IncompleteReadError,
)


class _Header(NamedTuple):
    """The first line of an object. It is in the body, because the ETag covers no metadata."""

    token: int
    lock: str
    version: int
    """The number of writes so far."""
    recent: list[str]
    """The random ids of the last writes, the newest first."""


class _Object(NamedTuple):
    """An object as it was read from the store."""

    header: _Header | None
    """None if the object does not exist."""
    data: bytes
    condition: dict[str, str]
    """The argument of ``put_object`` that makes a write fail if the object has changed since."""


class _Write(NamedTuple):
    """A write that was sent, and that the store may or may not have applied."""

    version: int
    data: bytes


class S3Fence:
    """Objects in a bucket, each of which refuses tokens lower than the highest that it has seen.

    ``client`` is a ``boto3.client("s3")``. The key of a resource is ``prefix`` and its name. The
    object has one line of JSON before its data, so read it with :meth:`get`. ``timeout`` is the
    number of seconds for which a write is tried again after conflicts and lost answers.
    """

    def __init__(self, client: Any, bucket: str, prefix: str = "", *, timeout: float = 60) -> None:
        if not hasattr(client, "get_object") or hasattr(client, "__aenter__"):
            raise TypeError(f"S3Fence takes a boto3.client('s3'), not {type(client).__name__}")
        self._client = client
        self._bucket = bucket
        self._prefix = prefix
        self._timeout = checked_seconds("timeout", timeout, 0, MAX_TTL_SECONDS)
        self._is_probed = False

    def __repr__(self) -> str:
        return f"S3Fence({self._bucket!r}, {self._prefix!r})"

    def get(self, resource: str) -> bytes:
        """Return the data of a resource without a check. It is empty if there is none."""
        return self._read(resource).data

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
        unconfirmed: dict[str, _Write] = {}
        failures = 0
        is_changing = False  # An error of the caller's function must not be retried.
        is_unsure = False  # An earlier attempt may have written the object.

        def changed(data: bytes) -> bytes:
            nonlocal is_changing
            is_changing = True
            data = change(data)
            is_changing = False
            return data

        while True:
            try:
                data = self._try_update(token, changed, name, unconfirmed)
            except (exceptions.ClientError, *_NETWORK_ERRORS) as error:
                is_final = is_changing or not _is_retryable(error) or not deadline.left()
                if is_final and not (is_unsure or (unconfirmed and _is_retryable(error))):
                    raise
                if is_final:
                    raise _unknown(token, name, str(error)) from error
                time.sleep(pause_seconds(min(failures, 10)))
                failures += 1
                is_unsure = bool(unconfirmed)
            else:
                accepted(token)
                return data

    def _try_update(
        self,
        token: FencingToken,
        change: Callable[[bytes], bytes],
        name: str,
        unconfirmed: dict[str, _Write],
    ) -> bytes:
        """Read and write once. ``unconfirmed`` has the writes that may have been made."""
        self._probe()
        found, data, condition = self._read(name)
        header = found or _Header(0, token.lock, 0, [])
        for write_id in unconfirmed.keys() & header.recent:
            return unconfirmed[write_id].data  # only its answer was lost
        newest_forgotten = header.version - len(header.recent)
        if any(write.version <= newest_forgotten for write in unconfirmed.values()):
            raise _unknown(token, name, "too many have written since")
        for write_id, write in list(unconfirmed.items()):
            if write.version <= header.version:
                del unconfirmed[write_id]  # Another write has taken its version.
        if header.lock != token.lock:
            raise other_lock(token, name, header.lock)
        if header.token > int(token):
            raise stale_token(token, name, header.token)
        data = change(data)
        write_id = uuid.uuid4().hex
        if not isinstance(data, bytes | bytearray):
            raise TypeError(f"the data of an object is bytes, not {type(data).__name__}: encode it")
        header = _Header(
            int(token), token.lock, header.version + 1, [write_id, *header.recent][:RECENT]
        )
        # Even a 412 does not say no: after a lost answer, boto3 sends the write again.
        unconfirmed[write_id] = _Write(header.version, data)
        self._put(name, json.dumps(header._asdict()).encode() + b"\n" + data, **condition)
        return data

    def _read(self, name: str) -> _Object:
        """Return the header, the data, and the condition that the object is still the same."""
        try:
            found = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)
        except self._client.exceptions.NoSuchKey:
            return _Object(None, b"", {"IfNoneMatch": "*"})
        line, _, data = found["Body"].read().partition(b"\n")
        try:
            return _Object(_Header(**json.loads(line)), data, {"IfMatch": found["ETag"]})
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


def _is_retryable(error: Any) -> bool:
    """Return True after a conflict with another writer, or if the answer is missing."""
    if isinstance(error, _NETWORK_ERRORS):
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
