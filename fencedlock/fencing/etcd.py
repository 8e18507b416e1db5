"""EtcdFence: it lets a transaction succeed only while the hold of a token still exists."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from fencedlock._api.client import Client
from fencedlock._backends.etcd import messages
from fencedlock._backends.etcd.backend import EtcdBackend
from fencedlock._backends.etcd.connections import TXN, ReadyConnections, is_ready_client
from fencedlock._backends.etcd.lock import EtcdLock
from fencedlock._core.backend import BackendSettings
from fencedlock._errors import (
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
    StaleTokenError,
)
from fencedlock._runtime.client_state import holds_named
from fencedlock._runtime.nesting import enclosing_holds
from fencedlock._token import FencingToken, split_slot
from fencedlock.fencing._checks import accepted, checked_resource, count_refusal

__all__ = ["EtcdFence"]


class EtcdFence:
    """A fence in the etcd that keeps the locks; it refuses writes unless the token is still held.

    This is stricter than the other fences, which let the last holder write until the next one has
    been there: here writes are refused as soon as the hold has ended. It needs no table, because
    your transaction compares the lock's own key. The idea is from ``Mutex.IsOwner()`` of etcd's Go
    client.

    ``client`` is the :class:`fencedlock.Client` of the locks, connected to ``etcd://``, or an
    ``etcd3.client()``. ``namespace`` is that of the locks. It is only used with an
    ``etcd3.client()``. ``timeout`` is the number of seconds that one request may take, at most an
    hour. Raises ConfigurationError if ``client`` or ``timeout`` is anything else.
    """

    def __init__(self, client: Any, *, namespace: str = "fencedlock", timeout: float = 5.0) -> None:
        if (
            isinstance(timeout, bool)
            or not isinstance(timeout, int | float)
            or not 0 < timeout <= 3600
        ):
            raise ConfigurationError(
                f"timeout must be a number of seconds above 0, at most an hour, not {timeout!r}"
            )
        self._timeout = float(timeout)
        if is_ready_client(client):
            backend = EtcdBackend(
                ReadyConnections(client, os.getpid()), BackendSettings(namespace, self._timeout)
            )
            self._backend: Callable[[], Any] = lambda: backend
        elif isinstance(client, Client) and isinstance(client._state.backend, EtcdBackend):
            state = client._state
            self._backend = lambda: state.backend  # read each time: a forked child has another one
        else:
            raise ConfigurationError(
                "an EtcdFence needs the client of the locks, as fencedlock.connect('etcd://host') "
                f"makes it, or an etcd3.client(), not {client!r:.80}"
            )

    def compare(self, token: FencingToken) -> Any:
        """Return the compare for ``client.transaction(compare=[...])`` of the package etcd3.

        Readers share their token, and the compare is about one of them: the caller if it reads, or
        else one of this process if there is one. It fails once that reader has left, so get a new
        compare for each transaction.

        Raises TypeError if ``token`` is not a FencingToken, and BackendError.
        """
        from etcd3 import transactions  # type: ignore[import-not-found,unused-ignore]

        key, revision = self._holder_of(token)
        return transactions.Create(key) == revision

    def transaction(
        self,
        token: FencingToken,
        *,
        put: Mapping[str | bytes, str | bytes] | None = None,
        delete: Iterable[str | bytes] = (),
    ) -> int:
        """Put and delete keys, all or none of them, if the lock is held with this token.

        Returns the revision of etcd that the change has made. ``put`` maps keys to values.
        ``delete`` names keys. Text is encoded as UTF-8.

        Raises StaleTokenError, and changes nothing, if the lock is not held with this token. Raises
        BackendUnavailableError if the outcome is unknown. A second try with the same token does no
        harm then. Raises BackendError if etcd refuses the transaction, ConfigurationError if there
        is nothing to put or delete, and TypeError for wrong types.
        """
        writes = (put or {}).items()
        operations = [messages.put(_bytes(key), _bytes(value)) for key, value in writes]
        operations += [messages.delete(_bytes(key)) for key in delete]
        if not operations:
            raise ConfigurationError(
                "a transaction without put= or delete= protects nothing: name what it writes"
            )
        holder = self._holder_of(token)
        connections = self._bind(token.lock).cluster.connections
        while True:
            key, revision = holder
            is_held = messages.created_at(revision, key)
            request = messages.messages().TxnRequest(compare=[is_held], success=operations)
            response, sent = connections.call_counted(TXN, request, self._timeout)
            if response.succeeded or sent > 1:
                break
            holder = self._holder_of(token)  # another reader may still have this token
            if holder == (key, revision):
                break
        if not response.succeeded and sent > 1:
            raise BackendUnavailableError(
                "it is not known whether the transaction was made: its response was lost, and "
                "the hold has ended since. Acquire the lock, and read before you repeat the change",
                lock=token.lock,
                token=token,
            )
        if not response.succeeded:
            raise self.stale(token)
        accepted(token)
        return int(response.header.revision)

    def stale(self, token: FencingToken) -> StaleTokenError:
        """Return the error to raise when a transaction with :meth:`compare` did not succeed.

        It asks etcd, and tells with which token the lock is held now.
        """
        count_refusal(token)
        current = None
        try:
            current = self._bind(token.lock).inspect(self._timeout).token
        except BackendError:
            pass
        since = "nobody holds it now" if current is None else f"token {current} holds it now"
        return StaleTokenError(
            f"token {token.value} of lock {token.lock!r} is stale: that hold has ended, and "
            f"{since}. Nothing was written; do not retry with this token: acquire the lock again",
            presented=int(token),
            stored=current,
            lock=token.lock,
            token=token,
        )

    def _bind(self, name: str) -> EtcdLock:
        bound: EtcdLock = self._backend().bind_lock(split_slot(name).name)
        return bound

    def _holder_of(self, token: FencingToken) -> tuple[bytes, int]:
        """Return the key that the hold of this token has made, and its ``create_revision``."""
        checked_resource(token, None)
        name, slot = split_slot(token.lock)
        view = self._bind(name).holders(self._timeout)
        if slot is None and not view.holders:
            return view.key_of(token.value)
        holders = [
            each
            for each in view.holders
            if each.token == token.value and slot in (each.slots or [None])
        ]
        # Of the readers that share the token, only the caller's own is sure to stay. A thread that
        # works for a reader does not know which one that is, except that it is of this process.
        own = {hold.claim_id for hold in enclosing_holds(name)}
        here = {hold.claim_id for _, hold in holds_named(name)}
        holders.sort(key=lambda each: (each.owner in own, each.owner in here))
        return view.key_of(holders[-1].grant if holders else 0)


def _bytes(text: str | bytes) -> bytes:
    if isinstance(text, str):
        return text.encode()
    if isinstance(text, bytes):
        return text
    raise TypeError(
        f"etcd's keys and values are str or bytes, not {type(text).__name__}: {text!r:.80}"
    )
