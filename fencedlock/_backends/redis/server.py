"""What all locks of one client share on one Redis server, and how its replies are parsed."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Self

from fencedlock._backends.redis.connections import (
    ConfirmedConnections,
    ConnectionCallbacks,
    Connections,
)
from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.floors import MAX_TOKEN, SLACK_US, Floors
from fencedlock._backends.redis.scripts import Scripts, bulks, pack, scripts_of, whole_ms
from fencedlock._backends.redis.subscriber import Subscriber
from fencedlock._core.backend import BackendSettings
from fencedlock._core.checks import MAX_TTL_SECONDS
from fencedlock._core.claims import Claim, Hold, client_id_of
from fencedlock._core.leases import TRUSTED_FRACTION
from fencedlock._core.responses import (
    Busy,
    ClaimResponse,
    Gone,
    NotOurs,
    Renewed,
    RenewResponse,
    Waiting,
)
from fencedlock._core.shared_locks import Allocation, refusal
from fencedlock._errors import (
    BackendError,
    BackendUnavailableError,
    FencedLockError,
)
from fencedlock._platform.clock import now_seconds

MAX_LATE = 3
"""The number of times that a question is sent if the server calls each packet late."""


class ServerTime:
    """The time of one server."""

    def __init__(self) -> None:
        self.ahead_us: float = 0.0
        """The server's time minus that of this process, in µs, at most. It is 0 before the first
        answer that told the time.
        """
        self.min_ahead_us: float = 0.0
        """The same, at least."""

    def server_us(self, at: float) -> int:
        """Return the server's time in µs at a time of this process."""
        return int(at * 1e6 + self.ahead_us)

    def learn_time(self, server_us: int, asked_at: float) -> None:
        """Learn the server's time from an answer that was just read.

        The server has told its time some time after the question and before now. The answer may be
        old, because the process or the network was stopped. So the bounds that it gives count only
        as far as they are tighter than those before. An answer that contradicts these means that a
        clock was set.
        """
        most = server_us - asked_at * 1e6
        least = server_us - now_seconds() * 1e6
        if not self.ahead_us or least > self.ahead_us or most < self.min_ahead_us:
            self.ahead_us = most
            self.min_ahead_us = least
            return
        self.ahead_us = min(self.ahead_us, most)
        self.min_ahead_us = max(self.min_ahead_us, least)


def clock_jumps() -> BackendUnavailableError:
    """Return the error for a server that calls each packet late."""
    return BackendUnavailableError(
        f"the lock server's clock jumps: it called {MAX_LATE} requests in a row late"
    )


FAILOVER_SECONDS = 5.0
"""The time after a failover within which every living waiter has sent a beat, and so has found the
new master.
"""


_MIN_RECHECK_MS = 10
"""The least time after which a waiter asks again about a lease that has just run out."""


_UNSUBSCRIBED_RECHECK_MS = 500
"""The interval at which a waiter that hears no notification asks whether the lock is free."""


_TOKEN_BYTES = len(b":1000000000\r\n")
"""The least length of the answer of an ordinary grant, which is a time in µs. A smaller number is
the answer to something else.
"""


_MAX_TTL_MS = 1000 * MAX_TTL_SECONDS


_MAX_ARGUMENTS = 1000
"""The number of entries that are remembered. If there are more threads and leases than that, all
entries are forgotten now and then.
"""


def _last(words: list[bytes], count: int) -> str:
    """Return the last of so many words, which is missing if it is empty."""
    return words[-1].decode() if len(words) == count else ""


class _AcquireArguments(dict[tuple[str, float, str, bool], str]):
    """A cache of the last arguments of acquire.lua, because most claims repeat earlier ones.

    These are the holder and the options, and for a try the place.

    Its keys are a holder, a lease in seconds, a mode, and whether the claim is fair.
    """

    def __init__(self, channels: str, holder_text: Callable[[str, float], str]) -> None:
        self._channels = channels
        self._holder_text = holder_text

    def __missing__(self, kind: tuple[str, float, str, bool]) -> str:
        holder, lease_seconds, mode, fair = kind
        if len(self) >= _MAX_ARGUMENTS:
            self.clear()
        arguments = bulks(
            self._holder_text(holder, lease_seconds), f"{mode[0]}{fair:d} {self._channels}"
        )
        if mode == "try":
            arguments += bulks("")  # it has no place in the queue
        self[kind] = arguments
        return arguments


class RedisServer(ServerTime):
    """The connections, scripts, times and floors that all locks of one client share."""

    def __init__(
        self,
        connector: Connector,
        settings: BackendSettings,
        client_id: str,
        *,
        on_close: Callable[[], None] = lambda: None,
        in_cluster: bool = False,
    ) -> None:
        super().__init__()
        self.lock_delay_seconds: float = settings.lock_delay_seconds
        """How much longer a lease is on the server than its client counts on it."""
        self._min_replicas = settings.min_replicas
        self.scripts: Scripts = scripts_of(settings.token_memory_seconds)
        self.max_lease_seconds: float = self.scripts.memory_seconds - self.lock_delay_seconds
        self.request_timeout_seconds: float = settings.socket_timeout_seconds
        self.connector: Connector = connector
        self._on_close = on_close
        self._namespace = settings.namespace
        callbacks = ConnectionCallbacks(
            on_new=self._connected_anew, on_failure=self.suspect_failover, on_switch=self._switched
        )
        self.connections: Connections = (
            ConfirmedConnections(connector, callbacks, settings.min_replicas, self.scripts)
            if settings.min_replicas
            else Connections(connector, callbacks)
        )
        self._channel_prefix = f"{settings.namespace}:inbox:"
        self._subscribers: dict[str, Subscriber] = {}
        """The subscribers by the client ids that claims begin with: the client's, and its loops'.
        """
        self._subscriber = self._make_subscriber(client_id)
        connector.watch(self.connections.hang_up)
        self._tell_switch: Callable[[], object] = lambda: None
        self._usual_channels = f"{not in_cluster:d} {self._channel_prefix}"
        self._suspects_until = 0.0
        self._use_channels(self._usual_channels)
        self.floors: Floors = Floors()

    def share_floors(self, floors: Floors) -> None:
        """Use the floors of a cluster or a quorum. Call this before the first request."""
        self.floors = floors

    def with_single_key(self, connections: Connections) -> Self:
        """Return a shallow copy whose scripts take only a lock's hash, and use these connections.

        A cluster needs this while it moves a slot, because a call may then name only one key.
        """
        single = copy.copy(self)
        single.scripts = scripts_of(self.scripts.memory_seconds, keys=1)
        single.connections = connections
        return single

    def _use_channels(self, channels: str) -> None:
        self.channels: str = channels
        """The last argument of scripts that hand over a lock: see ``lua/queue.lua``."""
        self.release_arguments: str = bulks("0", self.channels)
        """The last arguments of a release whose claim has no unanswered packet."""
        self.acquire_arguments: _AcquireArguments = _AcquireArguments(
            self.channels, self.holder_text
        )

    def suspect_failover(self) -> None:
        """Tell the scripts for a while that waiters which do not listen may be reconnecting."""
        self._suspects_until = now_seconds() + FAILOVER_SECONDS
        self._use_channels(f"2 {self._channel_prefix}")

    def _end_suspicion(self, now: float) -> float | None:
        """End :meth:`suspect_failover` if it is due. Otherwise return the local time for that."""
        if now < self._suspects_until:
            return self._suspects_until
        if self.channels != self._usual_channels:
            self._use_channels(self._usual_channels)
        return None

    def subscriber_of(self, client_id: str) -> Subscriber:
        """Return the subscriber of the client, or of one of its event loops."""
        return self._subscribers.get(client_id) or self._make_subscriber(client_id)

    def _make_subscriber(self, client_id: str) -> Subscriber:
        subscriber = self._subscribers[client_id] = Subscriber(
            self.connections,
            self._channel_prefix + client_id,
            self.request_timeout_seconds,
            self.may_be_issued,
        )
        return subscriber

    def forget_subscriber(self, client_id: str) -> None:
        """Forget the subscriber of an event loop, which was closed."""
        self._subscribers.pop(client_id, None)

    def _switched(self) -> None:
        """Leave the subscribers, because another server is the master now, and tell of that."""
        for subscriber in list(self._subscribers.values()):
            subscriber.hang_up()
        self._tell_switch()

    def _connected_anew(self) -> None:
        """Raise the floor of all locks after a connection was opened, and check the subscriber.

        The connection may lead to another server, whose clock is behind. No token may be lower than
        what the server before it may have issued, even if this client was not told of it.

        The floor is the least that the server's clock shows now, because a server that has lost a
        token ahead of its clock would issue lower ones. To connect takes at least the time of the
        fastest answer, by which the server's time is uncertain. Only while no answer was fast may
        the server before have issued a higher token.
        """
        if self.ahead_us:
            # After the clock was set back, a fast answer has lowered only one of the bounds.
            min_us = int(now_seconds() * 1e6 + min(self.ahead_us, self.min_ahead_us))
            self.floors.lift_all(min_us)
        for subscriber in list(self._subscribers.values()):
            subscriber.doubt()

    def ask_time(self, timeout_seconds: float) -> None:
        """Learn the server's time, if the server tells it."""
        asked_at = now_seconds()
        try:
            seconds, micros = self.connections.ask(pack("TIME"), timeout_seconds)
            self.learn_time(int(seconds) * 10**6 + int(micros), asked_at)
        except (BackendError, TypeError, ValueError):
            pass  # the first answer of a script tells it, too

    def holder_text(self, holder: str, lease_seconds: float) -> str:
        """Return the holder as it is stored, with the length of the lease that it asks for."""
        return f"{self.lease_ms(lease_seconds)}ms {holder}"

    def lease_ms(self, lease_seconds: float) -> int:
        """Return the length of a lease for the server."""
        return whole_ms(lease_seconds + self.lock_delay_seconds)

    def _ends_at(self, asked_at: float, lease_ms: int) -> float:
        """Return the local time until which a client counts on a lease of the server."""
        return asked_at + (lease_ms / 1000 - self.lock_delay_seconds) * TRUSTED_FRACTION

    def may_be_issued(self, token: int) -> bool:
        """Return False for a token that is higher than the server's clock can have made it.

        A message with such a token is not believed, and the waiter asks the server. It also has to
        ask if replicas have to confirm the grant, or if its lease has to be longer than a grant by
        message makes it.
        """
        if self._min_replicas or self.lock_delay_seconds:
            return False
        return token <= self.server_us(now_seconds()) + SLACK_US

    # --- for the locks of this server

    def call(self, packed: bytes, timeout_seconds: float, attempts: int = 1) -> tuple[bytes, int]:
        """Send a packed call of a script. Return its answer, and how often the call was sent.

        The answer is one line with its sign and its line end.
        """
        reply, sent = self.connections.converse(packed, timeout_seconds, now_seconds(), attempts)
        if type(reply) is not bytes:
            raise self.refused(reply)
        return reply, sent

    def refused(self, reply: Exception) -> FencedLockError:
        """Return our error for one of the server, and any other reply as it is."""
        if isinstance(reply, FencedLockError):
            return reply
        error = self.connections.refusal(reply)
        error.__cause__ = reply
        return error

    def read_claim_response(  # noqa: C901, PLR0912 - one branch for each answer
        self, claim: Claim, reply: bytes, asked_at: float
    ) -> ClaimResponse | None:
        """Read the answer of acquire.lua to a question. Return None if the packet was late.

        ``asked_at`` is the local time of the question.
        """
        try:
            if reply[:1] == b":" and len(reply) >= _TOKEN_BYTES:  # each fast acquisition runs this
                token = int(reply[1:])
                # Twin of learn_time, without a look at the clock, so with one bound only.
                ahead_us = token - asked_at * 1e6
                if ahead_us < self.ahead_us or not self.ahead_us:
                    self.ahead_us = ahead_us
                self.floors.lift_all(token)
                return token, asked_at + claim.lease_seconds * TRUSTED_FRACTION, False, False
            words = reply.split()
            kind = words[0]
            if claim.permit_request is not None and kind in (b"+granted", b"+waiting", b"+busy"):
                claim.saw_limit(int(words.pop()))
            if kind == b"+granted":
                now_us = int(words[1])
                token = int(words[2])
                lease_ms = int(words[3])
                if lease_ms <= _MAX_TTL_MS and token <= MAX_TOKEN:
                    if claim.permit_request is not None:
                        claim.allot(token, Allocation.read(words[5].decode()))
                    self.learn_time(now_us, asked_at)
                    self.floors.saw(claim.bound.name, token, now_us, int(now_us - self.ahead_us))
                    return token, self._ends_at(asked_at, lease_ms), words[4] == b"1", False
            if kind == b"+waiting":
                recheck_ms = max(int(words[2]), _MIN_RECHECK_MS)
                subscriber = (
                    self._subscriber if len(self._subscribers) == 1 else self._subscriber_of(claim)
                )
                if not subscriber.is_open:  # no notification will come
                    recheck_ms = min(recheck_ms, _UNSUBSCRIBED_RECHECK_MS)
                recheck_at = now_seconds() + recheck_ms / 1000
                return Waiting(asked_at, int(words[1]), recheck_at, _last(words, 4))
            if kind == b"+busy":
                return Busy(_last(words, 2))
            if kind == b"+gone":
                return Gone()
            if kind == b"+late":
                self.learn_time(int(words[1]), asked_at)
                return None
            kind_in_use = words[1].decode()
        except (LookupError, ValueError) as error:
            raise self._unexpected_reply(reply) from error
        if kind == b"+refused":
            raise refusal(claim.bound.name, claim.permit_request, kind_in_use)
        raise self._unexpected_reply(reply)

    def _subscriber_of(self, claim: Claim) -> Subscriber:
        return self._subscribers.get(client_id_of(claim.id), self._subscriber)

    def read_renew_response(
        self, _hold: Hold, reply: bytes, asked_at: float
    ) -> RenewResponse | None:
        """Read the answer of renew.lua. Return None if the packet was late."""
        try:
            words = reply.split()
            self.learn_time(int(words[1]), asked_at)
            if words[0] == b"+renewed" and int(words[2]) <= _MAX_TTL_MS:
                return Renewed(self._ends_at(asked_at, int(words[2])))
            if words[0] == b"+lost":
                return NotOurs()
            if words[0] == b"+late":
                return None
        except (LookupError, ValueError) as error:
            raise self._unexpected_reply(reply) from error
        raise self._unexpected_reply(reply)

    def _unexpected_reply(self, reply: object) -> BackendError:
        """Return the error for an answer that the script that was asked can't have given.

        It may be the answer to another question, and then so are the next ones on its connection.
        """
        self.connections.mistrust()
        return BackendError(f"the lock server's reply makes no sense: {reply!r:.200}")
