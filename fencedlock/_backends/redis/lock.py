"""One lock on one Redis server: the calls of its scripts, and what their answers mean.

:class:`RedisLock` packs the calls. :class:`RedisServer` reads the answers, and has what all locks
of a client share: connections, the server's time, and the floors of tokens.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from fencedlock._backends.redis.connections import ConfirmedConnections, Connections, left_of
from fencedlock._backends.redis.inbox import Inbox
from fencedlock._backends.redis.scripts import Scripts, bulks, pack, scripts_of, whole_ms
from fencedlock._backends.redis.wire import Connector
from fencedlock._core.backend import BackendSettings
from fencedlock._core.checks import MAX_TTL_SECONDS
from fencedlock._core.claims import Claim, Hold, client_id_of
from fencedlock._core.info import Detail, LockInfo, Waiter
from fencedlock._core.leases import TRUSTED_FRACTION
from fencedlock._core.responses import (
    RELEASED,
    Busy,
    ClaimResponse,
    Gone,
    NotOurs,
    ReleaseResponse,
    Renewed,
    RenewResponse,
    Waiting,
)
from fencedlock._core.shared_locks import Allocation, PermitRequest, info_of, refusal
from fencedlock._errors import (
    BackendError,
    BackendUnavailableError,
    FencedLockError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex


class RedisClaimState:
    """Remembers the place of a claim, and until when an unanswered packet may be executed."""

    not_after_us: int = 0
    """The server's time, in µs, after which it executes no unanswered packet any more.

    0 if all packets were answered.
    """
    joins: str = "queue"
    """The mode by which acquire.lua gives the claim a place in the queue."""
    place: str = ""
    """The claim's entry in the queue. Empty if it has not asked for a place.

    It is the same in all packets, because the entry is found by its text. For a claim on a detached
    hold it is the owner of that hold.
    """

    @property
    def unanswered(self) -> bool:
        """True if a packet of the claim was not answered."""
        return self.not_after_us > 0


class RedisLock:
    """Implements :class:`fencedlock._core.backend.BoundLock`."""

    __slots__ = ("_key_length", "_keys", "_scripts", "_server", "name")

    begin = RedisClaimState

    def __init__(self, server: RedisServer, name: str, keys: tuple[str, ...]) -> None:
        self.name: str = name
        self._server = server
        self._scripts = server.scripts
        self._keys = bulks(*keys)
        self._key_length = len(bulks(keys[0]))

    def acquire(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        server, late = self._server, 0
        backend_state: RedisClaimState = claim.backend_state
        before_us, mode = backend_state.not_after_us, mode_of(claim, join)
        while late < MAX_LATE:
            asked_at = now_seconds()
            not_after_us = int((asked_at + timeout_seconds) * 1e6 + server.ahead_us)
            pack, arguments = self.pack_acquire, (claim, not_after_us, mode)
            # This is set before the request is sent, because another thread may close the client
            # meanwhile. It is no call of max(), because each acquisition runs it.
            backend_state.not_after_us = not_after_us if not_after_us > before_us else before_us  # noqa: FURB136
            if claim.closed:  # whoever closes the client has set this before it withdraws the claim
                backend_state.not_after_us = before_us
                return Gone()
            try:
                reply, sent = server.connections.converse(
                    pack(claim, not_after_us, mode),
                    timeout_seconds,
                    asked_at,
                    1,
                    None,
                    pack,
                    arguments,
                )
            except BackendUnavailableError as error:
                if not error.sent:
                    backend_state.not_after_us = before_us
                raise
            if type(reply) is not bytes:
                raise server.refused(reply)
            if sent == 1:
                backend_state.not_after_us = before_us
            answer = server.read_claim_response(claim, reply, asked_at)
            if answer is not None:
                return answer
            late += 1
            timeout_seconds = left_of(timeout_seconds, asked_at)
        raise clock_jumps()

    def pack_acquire(self, claim: Claim, not_after_us: int, mode: str) -> bytes:
        """Return the packed call of acquire.lua."""
        # This is one f-string, because each acquisition runs it. All of its parts are ASCII, so
        # their lengths in characters and in bytes are the same.
        claim_id, server = claim.id, self._server
        floors = server.floors
        floor = str(
            floors.of(self.name, int(now_seconds() * 1e6)) if floors.of_lifted else floors.of_all
        )
        not_after = str(not_after_us)
        holder, head = claim.owner.holder, self._scripts.acquire.head
        if claim.permit_request is not None:
            holder = f"{claim.permit_request} {holder}"
            head = self._scripts.pool.acquire.head
        arguments = server.acquire_arguments[holder, claim.lease_seconds, mode, claim.fair]
        if mode != "try":
            backend_state: RedisClaimState = claim.backend_state
            if not backend_state.place:
                holder = server.holder_text(holder, claim.lease_seconds)
                backend_state.place = claim.detached or (
                    f"{claim_id} {whole_ms(claim.waiter_ttl_seconds)} {floor} {holder}"
                )
            arguments += bulks(backend_state.place)
        return (
            f"{head}{self._keys}${len(claim_id)}\r\n{claim_id}\r\n"
            f"${len(floor)}\r\n{floor}\r\n${len(not_after)}\r\n{not_after}\r\n{arguments}"
        ).encode()

    def pack_renew(self, hold: Hold, not_after_us: int) -> bytes:
        """Return the packed call of renew.lua."""
        operation, depth, lease_seconds = hold.next_update()
        script, keys, last = self._scripts.renew, self._keys[: self._key_length], [str(depth)]
        if hold.claim.permit_request is not None:
            pool, last = self._scripts.pool, [str(hold.permits), self._server.channels]
            script, keys = (pool.shrink, self._keys) if hold.returned else (pool.renew, keys)
        return script.pack(
            keys,
            hold.claim_id,
            str(hold.granted),
            str(self._server.lease_ms(lease_seconds)),
            str(not_after_us),
            str(operation),
            *last,
        )

    def release(self, hold: Hold, timeout_seconds: float, attempts: int = 1) -> ReleaseResponse:
        # Not by RedisServer.call, because each release runs this.
        pack = self.pack_release
        reply, sent = self._server.connections.converse(
            pack(hold), timeout_seconds, now_seconds(), attempts, None, pack, (hold,)
        )
        if type(reply) is not bytes:
            raise self._server.refused(reply)
        if reply == b"+released\r\n":
            return RELEASED
        return released_or_not(reply, sent)

    def pack_release(self, hold: Hold) -> bytes:
        """Return the packed call of release.lua."""
        claim, token, server = hold.claim, str(hold.granted), self._server
        claim_id, not_after_us = hold.claim_id, claim.backend_state.not_after_us
        scripts = self._scripts if claim.permit_request is None else self._scripts.pool
        if hold.successor:
            return scripts.leave.pack(
                self._keys,
                claim_id,
                token,
                str(not_after_us or 1),  # a time that has passed, because 0 has another meaning
                server.channels,
                hold.successor,
                str(whole_ms(hold.succession_seconds(now_seconds()))),
                str(hold.token),
            )
        arguments = (
            bulks(str(not_after_us), server.channels) if not_after_us else server.release_arguments
        )
        return (  # one f-string, as in pack_acquire
            f"{scripts.release.head}{self._keys}${len(claim_id)}\r\n{claim_id}\r\n"
            f"${len(token)}\r\n{token}\r\n{arguments}"
        ).encode()

    def withdraw(self, claim: Claim, timeout_seconds: float) -> None:
        pack = self.pack_withdraw
        reply, _ = self._server.connections.converse(
            pack(claim), timeout_seconds, now_seconds(), 1, None, pack, (claim,)
        )
        if type(reply) is not bytes:
            raise self._server.refused(reply)

    def pack_withdraw(self, claim: Claim) -> bytes:
        """Return the packed call of withdraw.lua."""
        scripts = self._scripts if claim.permit_request is None else self._scripts.pool
        return scripts.withdraw.pack(
            self._keys,
            claim.id,
            str(claim.backend_state.not_after_us),
            self._server.channels,
            claim.backend_state.place,
        )

    def force_release(self, token: int, timeout_seconds: float) -> bool:
        packed = self._scripts.force_release.pack(self._keys, str(token), self._server.channels)
        reply, sent = self._server.call(packed, timeout_seconds)
        if reply == b"+pool\r\n":
            script = self._scripts.pool.force_release
            packed = script.pack(self._keys, str(token), self._server.channels)
            reply, sent = self._server.call(packed, timeout_seconds)
        return reply == b"+forced\r\n" or sent > 1

    def expire_detached(self, token: int, seconds: float, timeout_seconds: float) -> bool:
        lease_ms = str(whole_ms(seconds))
        packed = self._scripts.expire.pack(self._keys, str(token), lease_ms, self._server.channels)
        reply, _ = self._server.call(packed, timeout_seconds, attempts=2)
        return reply == b"+done\r\n"

    def raise_floor(self, token: int, timeout_seconds: float) -> None:
        packed = self._scripts.raise_floor.pack(self._keys, str(token))
        self._server.call(packed, timeout_seconds, attempts=2)

    def _inspect_pool(self, timeout_seconds: float) -> LockInfo:
        packed = self._scripts.pool.inspect.pack(self._keys)
        reply = self._server.connections.ask(packed, timeout_seconds)
        if not reply:  # the name has become that of a lock meanwhile
            return self.inspect(timeout_seconds)
        issued, holds, line = reply
        holders = [
            Allocation.read(share.decode()).holder(
                owner.decode(),
                who.decode(),
                grant=int(grant),
                permits=int(permits),
                remaining=left_us / 1e6,
                since=since_us / 1e6,
            )
            for owner, who, grant, permits, share, left_us, since_us in holds
        ]
        waiters = []
        for waiter in _waiters(line):
            permit_request, _, who = waiter.holder.partition(" ")
            waiters.append(
                PermitRequest.read(permit_request).waiter(waiter.owner, who, waiter.remaining)
            )
        return replace(info_of(self.name, holders, waiters), issued=int(issued) or None)

    def lift(self, claim: Claim, token: int, wanted: int, timeout_seconds: float) -> bool:
        """Give a hold another token. Return False if the claim has no hold with this one."""
        script = self._scripts.lift
        packed = script.pack(self._keys[: self._key_length], claim.id, str(token), str(wanted))
        reply, _ = self._server.call(packed, timeout_seconds)
        return reply == b"+lifted\r\n"

    def inspect(self, timeout_seconds: float, detail: Detail = Detail.ALL) -> LockInfo:
        if detail is Detail.LOCK_HOLDER:
            packed = self._scripts.inspect_holder.pack(self._keys, "")
        else:
            packed = self._scripts.inspect.pack(self._keys)
        reply = self._server.connections.ask(packed, timeout_seconds)
        try:
            if len(reply) == 1 and detail is Detail.LOCK_HOLDER:
                return info_of(self.name, [], [])
            if len(reply) == 1:
                return self._inspect_pool(timeout_seconds)
            owner, holder, token, count, remaining_ms, issued, ahead_us, line = reply
            return LockInfo(
                name=self.name,
                locked=bool(owner),
                owner=owner.decode() or None,
                holder=_host_and_thread(holder) or None,
                token=int(token) if token else None,
                count=int(count),
                remaining=remaining_ms / 1000,
                issued=int(issued) if issued else None,
                waiters=_waiters(line),
                # A token is the server's time of its grant in µs, plus ahead_us.
                held_since=(int(token) - int(ahead_us)) / 1e6 if token else None,
            )
        except (AttributeError, TypeError, ValueError) as error:
            raise BackendError(
                f"the values of the lock's keys are not those of a lock: {reply!r:.200}",
                lock=self.name,
            ) from error


def mode_of(claim: Claim, join: bool) -> str:
    """Return the mode by which acquire.lua is asked for the lock.

    A claim that has waited takes no second place. It may have been granted the lock meanwhile by a
    message that others have read, and anybody who knows the id of a waiting claim could let it in
    by a forged message. A claim on a detached hold sends a beat too: see acquire.lua.
    """
    if claim.detached:
        return "beat"
    if not join:
        return "try"
    backend_state: RedisClaimState = claim.backend_state
    return backend_state.joins if claim.issued is None else "beat"


def _waiters(line: list[Any]) -> tuple[Waiter, ...]:
    """Return the waiters that a script lists."""
    return tuple(
        [
            Waiter(claim.decode(), _host_and_thread(text), left_ms / 1000)
            for claim, left_ms, text in zip(line[::3], line[1::3], line[2::3], strict=True)
        ]
    )


def _host_and_thread(holder: bytes) -> str:
    """Return the holder for people to read, without the lease in ms that is stored before it."""
    return holder.decode().partition(" ")[2]


def answer_to_release(reply: Any, sent: int) -> ReleaseResponse | FencedLockError:
    """Return the answer to a release that was sent so often, or our error in its place."""
    try:
        return reply if isinstance(reply, FencedLockError) else released_or_not(reply, sent)
    except FencedLockError as error:
        return error


def released_or_not(reply: bytes, sent: int) -> ReleaseResponse:
    """Return what the answer to a release says that was sent so often."""
    if reply == b"+released\r\n":
        return RELEASED
    return NotOurs(ended=_number(reply, b"+lost"), replayed=sent > 1)


def _number(reply: bytes, word: bytes) -> int:
    """Return the number in an answer that consists of this word and a number."""
    try:
        said, number = reply.split()
        if said == word:
            return int(number)
    except (AttributeError, ValueError):
        pass
    raise BackendError(f"the lock server's reply makes no sense: {reply!r:.200}")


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
        most, least = server_us - asked_at * 1e6, server_us - now_seconds() * 1e6
        if not self.ahead_us or least > self.ahead_us or most < self.min_ahead_us:
            self.ahead_us, self.min_ahead_us = most, least
            return
        self.ahead_us = min(self.ahead_us, most)
        self.min_ahead_us = max(self.min_ahead_us, least)


def clock_jumps() -> BackendUnavailableError:
    """Return the error for a server that calls each packet late."""
    return BackendUnavailableError(
        f"the lock server's clock jumps: it called {MAX_LATE} packets in a row late"
    )


FAILOVER_SECONDS = 5.0
"""The time after a failover within which every living waiter has sent a beat, and so has found the
new master.
"""

_MIN_RECHECK_MS = 10
"""The least time after which a waiter asks again about a lease that has just run out."""
_DEAF_RECHECK_MS = 500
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

    ahead_us: float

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
        self.connections: Connections = (
            ConfirmedConnections(connector, settings.min_replicas, self.scripts)
            if settings.min_replicas
            else Connections(connector)
        )
        inbox_prefix = f"{settings.namespace}:inbox:"
        self._inbox_prefix = inbox_prefix
        self._inboxes: dict[str, Inbox] = {}
        """The inboxes by the client ids that claims begin with: the client's, and its loops'."""
        self._inbox = self._make_inbox(client_id)
        self.connections.on_new = self._connected_anew
        self.connections.on_switch = self._switched
        connector.watch(self.connections.hang_up)
        self._tell_switch: Callable[[], object] = lambda: None
        self.connections.on_failure = self.suspect_failover
        self._usual_channels = f"{not in_cluster:d} {inbox_prefix}"
        self._suspects_until = 0.0
        self._use_channels(self._usual_channels)
        self.floors: Floors = Floors()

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
        self._use_channels(f"2 {self._inbox_prefix}")

    def _end_suspicion(self, now: float) -> float | None:
        """End :meth:`suspect_failover` if it is due. Otherwise return the local time for that."""
        if now < self._suspects_until:
            return self._suspects_until
        if self.channels != self._usual_channels:
            self._use_channels(self._usual_channels)
        return None

    def inbox_of(self, client_id: str) -> Inbox:
        """Return the inbox of the client, or of one of its event loops."""
        return self._inboxes.get(client_id) or self._make_inbox(client_id)

    def _make_inbox(self, client_id: str) -> Inbox:
        inbox = self._inboxes[client_id] = Inbox(
            self.connections,
            self._inbox_prefix + client_id,
            self.request_timeout_seconds,
            self.may_be_issued,
        )
        return inbox

    def forget_inbox(self, client_id: str) -> None:
        """Forget the inbox of an event loop, which was closed."""
        self._inboxes.pop(client_id, None)

    def _switched(self) -> None:
        """Leave the inboxes, because another server is the master now, and tell of that."""
        for inbox in list(self._inboxes.values()):
            inbox.hang_up()
        self._tell_switch()

    def _connected_anew(self) -> None:
        """Raise the floor of all locks after a connection was opened, and check the inbox.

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
        for inbox in list(self._inboxes.values()):
            inbox.doubt()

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

    def refused(self, reply: Any) -> Any:
        """Return our error for one of the server, and any other reply as it is."""
        if not isinstance(reply, Exception) or isinstance(reply, FencedLockError):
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
                now_us, token, lease_ms = int(words[1]), int(words[2]), int(words[3])
                if lease_ms <= _MAX_TTL_MS and token <= MAX_TOKEN:
                    if claim.permit_request is not None:
                        claim.allot(token, Allocation.read(words[5].decode()))
                    self.learn_time(now_us, asked_at)
                    self.floors.saw(claim.bound.name, token, now_us, int(now_us - self.ahead_us))
                    return token, self._ends_at(asked_at, lease_ms), words[4] == b"1", False
            if kind == b"+waiting":
                recheck_ms = max(int(words[2]), _MIN_RECHECK_MS)
                inbox = self._inbox if len(self._inboxes) == 1 else self._inbox_of(claim)
                if not inbox.is_open:  # no notification will come
                    recheck_ms = min(recheck_ms, _DEAF_RECHECK_MS)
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
            raise self._nonsense(reply) from error
        if kind == b"+refused":
            raise refusal(claim.bound.name, claim.permit_request, kind_in_use)
        raise self._nonsense(reply)

    def _inbox_of(self, claim: Claim) -> Inbox:
        return self._inboxes.get(client_id_of(claim.id), self._inbox)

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
            raise self._nonsense(reply) from error
        raise self._nonsense(reply)

    def _nonsense(self, reply: Any) -> BackendError:
        """Return the error for an answer that the script that was asked can't have given.

        It may be the answer to another question, and then so are the next ones on its connection.
        """
        self.connections.mistrust()
        return BackendError(f"the lock server's reply makes no sense: {reply!r:.200}")


SLACK_US = 1_000_000
"""The tolerance for the estimate of the server's time, which is off by at most a request's time."""

MAX_TOKEN = 2**53
"""The bound of all tokens. Lua counts exactly up to here, and the scripts refuse more."""


class Floors:
    """One floor for all locks, and one for each lock whose tokens are ahead of the server's clock.

    Tokens usually follow the server's clock, so one number is enough and takes no memory for each
    lock. But a lock that :meth:`Client.raise_floor` lifted must not lift the others.

    The floor of a lifted lock is kept as how far its tokens are ahead of this process's clock, so
    that it rises with that clock. Tokens that are issued to others would pass a mere number, and a
    server that forgot them would issue them once more. The floor is not relative to the server's
    clock, because a server that takes over may have another time.
    """

    __slots__ = ("_mutex", "of_all", "of_lifted")

    def __init__(self) -> None:
        self.of_all: int = 0
        self.of_lifted: dict[str, int] = {}
        """How many µs the tokens of each lifted lock are ahead of this process's clock."""
        self._mutex: AbstractContextManager[bool] = make_mutex()

    def inherited(self) -> Floors:
        """Return the same floors in a forked child.

        Another thread may have held the mutex when the process was forked.
        """
        made = Floors()
        made.of_all, made.of_lifted = self.of_all, self.of_lifted
        return made

    def saw(self, name: str, token: int, server_us: int, local_us: int) -> None:
        """Record a token of this lock, and about when it was issued.

        The time is given by the clock of the server and by that of this process.
        """
        if token <= server_us + SLACK_US:
            self.lift_all(token)
        else:
            with self._mutex:
                self.of_lifted[name] = max(self.of_lifted.get(name, 0), token - local_us)

    def lift_all(self, token: int) -> None:
        """Make this the least floor of all locks."""
        with self._mutex:  # otherwise another thread could write a lower one over this one
            if token > self.of_all:  # noqa: PLR1730 - max() takes longer, and each grant runs this
                self.of_all = token

    def of(self, name: str, local_us: int) -> int:
        """Return the floor of this lock at this time of this process."""
        ahead = self.of_lifted.get(name)
        return self.of_all if ahead is None else max(self.of_all, local_us + ahead)
