"""Reads the state of locks from the server, and adds what only this client knows."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import islice

from fencedlock._core.backend import MAX_INSPECTED
from fencedlock._core.claims import Hold
from fencedlock._core.info import LockInfo, Waiter
from fencedlock._platform.log import logger
from fencedlock._platform.process import reset_if_forked
from fencedlock._runtime.holds.holding import sync_depth
from fencedlock._runtime.state.client_state import ClientState
from fencedlock.errors import BackendError, BackendUnavailableError, ConfigurationError


def inspect(state: ClientState, name: str) -> LockInfo:
    """Do the work of ``Client.inspect``."""
    state.raise_if_ending()
    bound = state.backend.bind_lock(name)
    _sync_depths(state, name)
    return _with_local_facts(state, state.ask(bound, bound.inspect))


def locks_in_use(state: ClientState, prefix: str) -> Iterator[LockInfo]:
    """Do the work of ``Client.locks``."""
    seen: set[str] = set()
    backend = None
    # If the process was forked meanwhile, the child has another backend and starts again with its
    # own connections.
    while backend is not state.backend:
        backend = state.backend
        for info in _inspect_all(state, _lock_names(state, prefix)):
            if info.name not in seen and (info.locked or info.waiters or info.blockers):
                seen.add(info.name)
                yield info
            reset_if_forked()
            if backend is not state.backend:
                break


def _lock_names(state: ClientState, prefix: str) -> Iterator[str]:
    """List the names on the server. The time that the caller takes between them is no stall."""
    with state.explaining(None):
        names = iter(state.backend.lock_names(prefix))
    while True:
        with state.explaining(None):
            name = next(names, None)
        if name is None:
            return
        yield name


def _inspect_all(state: ClientState, names: Iterator[str]) -> Iterator[LockInfo]:
    while some := list(islice(names, MAX_INSPECTED)):
        state.raise_if_ending()
        for name in some:
            _sync_depths(state, name)
        try:
            infos = state.ask(None, partial(state.backend.inspect_some, some))
        except BackendUnavailableError:
            raise
        except BackendError, ConfigurationError:  # One invalid key must not hide the others.
            yield from _inspect_each(state, some)
        else:
            yield from [_with_local_facts(state, info) for info in infos]


def _inspect_each(state: ClientState, names: list[str]) -> Iterator[LockInfo]:
    for name in names:
        try:
            info = inspect(state, name)
        except (BackendError, ConfigurationError) as error:
            if state.closed or type(error) not in (BackendError, ConfigurationError):
                raise
            logger.warning("ignored a key in the namespace that is not a valid lock: %s", error)
        else:
            yield info


def _own_holds(state: ClientState, name: str) -> list[Hold]:
    entry = state.entries.get(name)
    return [] if entry is None else list(entry.holds.values())


def _sync_depths(state: ClientState, name: str) -> None:
    """Tell the server of this client's nested calls, so that a caller finds its own."""
    for hold in _own_holds(state, name):
        sync_depth(state, hold)


def _with_local_facts(state: ClientState, info: LockInfo) -> LockInfo:
    """Add the holder to which the lock was passed on, and the waiters in the backlog."""
    for hold in _own_holds(state, info.name):
        if hold.claim_id == info.acquisition_id and hold.token != hold.server_token:
            info = replace(info, holder=hold.claim.holder, label=None)
            info = replace(info, token_number=hold.token, issued=hold.token)
    backlog = state.queues.backlog_of(info.name)
    waiters = [Waiter(claim.id, claim.holder, claim.waiter_ttl_seconds) for claim in backlog]
    return replace(info, waiters=(*info.waiters, *waiters)) if waiters else info
