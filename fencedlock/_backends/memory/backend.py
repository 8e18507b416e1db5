"""The in-memory backend of one client."""

import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from typing import TYPE_CHECKING

from fencedlock._backends.memory.diagnose import MemoryDiagnosis
from fencedlock._backends.memory.lock import MemoryLock, Session
from fencedlock._backends.memory.loop_calls import MemoryLoopCalls
from fencedlock._backends.memory.store import Store, open_store
from fencedlock._core.backend import Backend, BackendSettings, VerifyHolds
from fencedlock._core.capabilities import Capabilities, Feature
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.responses import ClaimResponse, Gone, RenewResponse
from fencedlock._core.validation import checked_name

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


class MemoryBackend(Backend):
    """One client's view of a store. Its fields do not change after construction."""

    capabilities: Capabilities = Capabilities(
        server="memory://",
        features=frozenset(
            {Feature.SHARED_LOCKS, Feature.DETACH, Feature.KEEP, Feature.LOCK_DELAY}
        ),
    )

    def __init__(self, store_name: str, settings: BackendSettings, *, per_worker: bool) -> None:
        self.request_timeout_seconds: float = settings.socket_timeout_seconds
        self.lock_delay_seconds: float = settings.lock_delay_seconds
        self.max_lease_seconds: float = math.inf
        self.store: Store = open_store(store_name, settings.namespace)
        self._session = Session(settings.lock_delay_seconds, per_worker=per_worker)

    def bind_lock(self, name: str) -> MemoryLock:
        checked_name(name)
        return MemoryLock(name, self.store, self._session)

    def keep_alive(
        self, claims: Sequence[Claim], timeout_seconds: float
    ) -> list[ClaimResponse | Exception]:
        # Queue entries never expire here. Gone makes each waiter repeat its own request.
        return [Gone() for _ in claims]

    def renew(
        self, holds: Sequence[Hold], timeout_seconds: float, *, exact: bool = False
    ) -> list[RenewResponse | Exception]:
        return [self.bind_lock(hold.bound.name).renew(hold) for hold in holds]

    def lock_names(self, prefix: str) -> Iterator[str]:
        return iter(self.store.names(prefix))

    def calls_of_loop(
        self, loop: AbstractEventLoop, client_id: str, threads: Executor
    ) -> MemoryLoopCalls:
        return MemoryLoopCalls(self)

    def set_callbacks(
        self, verify_holds: VerifyHolds, maintain_by: Callable[[float], object]
    ) -> None:
        self._session.report_losses_to(verify_holds)

    def diagnose(self, timeout_seconds: float) -> MemoryDiagnosis:
        return MemoryDiagnosis()

    def ping(self, timeout_seconds: float) -> None:
        """Do nothing, because the store is always reachable."""

    def close(self, timeout_seconds: float) -> None:
        """Do nothing. Like a server, the store outlives its clients."""

    def forget_connections(self) -> None:
        """Do nothing, because there are no connections."""
