"""A fence that lets an etcd transaction succeed only while its token is still held."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, cast

from fencedlock._api.base_client import state_of
from fencedlock._api.client import Client
from fencedlock._backends.etcd import messages
from fencedlock._backends.etcd.backend import EtcdBackend
from fencedlock._backends.etcd.connections import TXN, ReadyConnections, is_ready_client
from fencedlock._backends.etcd.lock import EtcdLock
from fencedlock._core.backend import BackendSettings
from fencedlock._core.checks import in_seconds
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
    """A fence for data in the same etcd cluster as the locks.

    This fence is stricter than the other fences. The other fences accept a token until they have
    seen a higher token. This fence rejects a token as soon as its lock is released or lost, because
    etcd checks the lock's own key as part of your transaction. The idea comes from
    ``Mutex.IsOwner()`` in etcd's Go client.

    See :doc:`/fencing/etcd` for examples.

    Args:
        client: A :class:`fencedlock.Client` that is connected to ``etcd://``, or an
            ``etcd3.client()``.
        namespace: The namespace of the locks. It is used only with an ``etcd3.client()``. Defaults
            to ``"fencedlock"``.
        timeout: The timeout of each request in seconds or as a ``timedelta``, at most 3600.
            Defaults to 5.

    Raises:
        ConfigurationError: ``client`` or ``timeout`` is not valid.
    """

    def __init__(
        self, client: Any, *, namespace: str = "fencedlock", timeout: float | timedelta = 5.0
    ) -> None:
        timeout = in_seconds(timeout)
        if (
            isinstance(timeout, bool)
            or not isinstance(timeout, int | float)
            or not 0 < timeout <= 3600
        ):
            raise ConfigurationError(
                f"timeout must be a number of seconds above 0 and at most 3600, not {timeout!r}"
            )
        self._timeout = float(timeout)
        if is_ready_client(client):
            backend = EtcdBackend(
                ReadyConnections(client, os.getpid()), BackendSettings(namespace, self._timeout)
            )
            self._backend: Callable[[], EtcdBackend] = lambda: backend
        elif isinstance(client, Client) and isinstance(state_of(client).backend, EtcdBackend):
            state = state_of(client)
            # Read the backend on every use, because a forked child has a new backend.
            self._backend = lambda: cast("EtcdBackend", state.backend)
        else:
            raise ConfigurationError(
                "EtcdFence needs a client from fencedlock.connect('etcd://host') or "
                f"etcd3.client(), not {client!r:.80}"
            )

    def compare(self, token: FencingToken) -> Any:
        """Return an etcd3 comparison that is true while the lock is held with this token.

        Get a new comparison for each transaction. This matters for read-write locks. Several
        readers can share one token, but the comparison refers to only one of them, and becomes
        false when that reader releases the lock. The comparison refers to the caller if the caller
        is one of those readers. Otherwise, the fence prefers a reader in this process.

        Args:
            token: The fencing token of the lock that you hold.

        Returns:
            A comparison for ``client.transaction(compare=[...])`` of the etcd3 package.

        Raises:
            TypeError: ``token`` is not a :class:`~fencedlock.FencingToken`.
            BackendError: The request to etcd failed.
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
        """Put and delete keys atomically, if the lock is still held with this token.

        Args:
            token: The fencing token of the lock that you hold.
            put: The keys to write, with their values. Text is encoded as UTF-8. By default, no key
                is written.
            delete: The keys to delete. By default, no key is deleted.

        Returns:
            The etcd revision of the change.

        Raises:
            StaleTokenError: The lock is not held with this token. Nothing was changed.
            BackendUnavailableError: It is not known whether etcd applied the transaction. It is
                safe to retry with the same token.
            BackendError: etcd rejected the transaction.
            ConfigurationError: There is nothing to put or delete.
            TypeError: An argument has the wrong type.
        """
        writes = (put or {}).items()
        operations = [messages.put(_bytes(key), _bytes(value)) for key, value in writes]
        operations += [messages.delete(_bytes(key)) for key in delete]
        if not operations:
            raise ConfigurationError("the transaction has nothing to write: pass put= or delete=")
        holder = self._holder_of(token)
        connections = self._bind(token.lock).session.connections
        while True:
            key, revision = holder
            is_held = messages.created_at(revision, key)
            request = messages.messages().TxnRequest(compare=[is_held], success=operations)
            response, sent = connections.call_counted(TXN, request, self._timeout)
            if response.succeeded or sent > 1:
                break
            holder = self._holder_of(token)  # Another reader may still hold this token.
            if holder == (key, revision):
                break
        if not response.succeeded and sent > 1:
            raise BackendUnavailableError(
                "it is not known whether etcd applied the transaction: the response was lost, "
                "and the lock is no longer held. Acquire the lock again, and read the keys "
                "before you repeat the change",
                lock=token.lock,
                token=token,
            )
        if not response.succeeded:
            raise self.stale(token)
        accepted(token)
        return int(response.header.revision)

    def stale(self, token: FencingToken) -> StaleTokenError:
        """Create the error to raise after a transaction with :meth:`compare` has failed.

        This method sends a request to etcd, so that the error can name the current holder's token.

        Args:
            token: The token that you passed to :meth:`compare`.

        Returns:
            A :class:`~fencedlock.StaleTokenError` for you to raise.
        """
        count_refusal(token)
        current = None
        try:
            current = self._bind(token.lock).inspect(self._timeout).token
        except BackendError:
            pass
        since = "nobody holds it now" if current is None else f"token {current} holds it now"
        return StaleTokenError(
            f"token {token.value} of lock {token.lock!r} is stale: the lock was released or lost, "
            f"and {since}. Nothing was written. Acquire the lock again before you retry",
            presented=int(token),
            stored=current,
            lock=token.lock,
            token=token,
        )

    def _bind(self, name: str) -> EtcdLock:
        return self._backend().bind_lock(split_slot(name).name)

    def _holder_of(self, token: FencingToken) -> tuple[bytes, int]:
        """Return the key that the hold of this token created, and its ``create_revision``."""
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
        # Of the readers that share the token, only the caller's own hold is certain to last. A
        # thread that works on behalf of a reader knows only that the reader is in this process.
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
