"""``fencedlock doctor``: what a lock server gives, and what has to be mended."""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any, NamedTuple

from fencedlock._api.client import Client
from fencedlock._api.connecting import connect, default_client
from fencedlock._api.locks import FairLock
from fencedlock._backends.etcd.backend import EtcdBackend
from fencedlock._backends.etcd.connections import MEMBER_LIST, STATUS, Connections
from fencedlock._backends.etcd.messages import messages
from fencedlock._backends.redis.backend import RedisBackend
from fencedlock._backends.redis.cluster import ClusterBackend
from fencedlock._backends.redis.quorum.backend import QuorumBackend
from fencedlock._backends.redis.scripts import pack
from fencedlock._backends.redis.sentinels import SentinelConnector, Sentinels
from fencedlock._core.backend import Backend
from fencedlock._errors import BackendError, BackendUnavailableError
from fencedlock._platform.clock import now_seconds

LOCK_NAME = "fencedlock-doctor"
ROUNDS = 5
PATIENCE_SECONDS = 10.0
LOOK_SECONDS = 0.002

ELECTION_SECONDS = 3.0
"""How long a failover takes at most after the master was found to be silent."""

MAX_TRIPS = 20
MIN_SLOW_SECONDS = 0.05
"""A hand-over without a message takes at least so long, and so many round trips."""

OK, WARNING, ERROR = "ok", "warning", "error"


class Finding(NamedTuple):
    """A sentence about the server. Those that are not ``ok`` say what to do."""

    severity: str
    text: str


def main(options: argparse.Namespace) -> int:
    """Examine the server, print the findings, and return the exit status."""
    with connect(options.url) if options.url else default_client() as client:
        client.ping()  # which raises an error that says why the server can't be reached
        findings = list(examine(client))
        if options.json:
            found = [finding._asdict() for finding in findings]
            print(json.dumps({"server": client.source, "findings": found}))
        else:
            print(client.source)
            for severity, text in findings:
                print(f"{severity:8} {text}")
    return int(any(severity != OK for severity, _ in findings))


def examine(client: Client) -> Iterator[Finding]:
    """Yield what there is to say about the server of a client."""
    backend, lease_seconds = client._state.backend, client._state.ttl
    for text in _describe(backend):
        yield Finding(OK, text)
    trip = min(client.ping() for _ in range(ROUNDS))
    yield Finding(OK, f"a round trip takes {1000 * trip:.2f} ms")
    failures = list(_try_scripts(backend))
    yield from failures
    try:
        yield from () if failures else _use(client, trip)
    except BackendUnavailableError:
        raise
    except BackendError as error:
        yield Finding(ERROR, f"locks can't be used: {error}")
    for text in dict.fromkeys((*backend.check_settings(PATIENCE_SECONDS), *_find_gaps(backend))):
        yield Finding(WARNING, text)
    failover = _failover_seconds(backend)
    if failover is not None:
        text = f"a failover begins when the master has been silent for {failover:g} s"
        # A third of the lease may be over when the master fails, and the election takes time.
        needed = 1.5 * (failover + ELECTION_SECONDS)
        if lease_seconds > needed:
            yield Finding(OK, f"{text}, and leases of {lease_seconds:g} s outlast it")
        else:
            yield Finding(
                WARNING,
                f"{text}, so a lease of {lease_seconds:g} s may end before another server can "
                f"renew it: set ttl to more than {needed:g}",
            )


def _try_scripts(backend: Backend) -> Iterator[Finding]:
    """Yield an error for each Redis server that runs no script. A lock would ask only some."""
    nodes = (
        backend.masters()
        if isinstance(backend, ClusterBackend)
        else getattr(backend, "_nodes", [backend])
    )
    for node in (each for each in nodes if isinstance(each, RedisBackend)):
        try:
            with suppress(BackendUnavailableError):  # _find_gaps tells of it
                node.connections.ask(pack("EVAL", "return 1", "0"), PATIENCE_SECONDS / 4)
        except BackendError as error:
            yield Finding(
                ERROR,
                f"locks can't be used, because {node.connector.where} runs no Lua script: allow "
                f"EVAL, and from Valkey 9.1 on load its Lua module ({error})",
            )


def _use(client: Client, trip: float) -> Iterator[Finding]:
    """Hand a lock over between two clients."""
    recipe = client.recipe
    assert recipe is not None
    again = recipe.make(recipe.url, recipe.settings, f"{recipe.origin} again")
    with again as other, ThreadPoolExecutor(1) as threads:
        lock, theirs = client.FairLock(LOCK_NAME), other.FairLock(LOCK_NAME)
        tokens, seconds = [], []
        for _ in range(ROUNDS):
            with lock.within(PATIENCE_SECONDS) as token:
                taking = threads.submit(_take, theirs)
                until = now_seconds() + PATIENCE_SECONDS
                while not (client.inspect(LOCK_NAME).waiters or taking.done()):
                    if now_seconds() > until:
                        break
                    time.sleep(LOOK_SECONDS)
                released_at = now_seconds()
            taken_at, their_token = taking.result()
            seconds.append(taken_at - released_at)
            tokens += [int(token), their_token]
    if tokens != sorted(set(tokens)):
        yield Finding(ERROR, f"fencing tokens do not rise: {tokens}")
    fastest = min(seconds)
    text = f"a waiting client gets a lock {1000 * fastest:.1f} ms after its release"
    if fastest > max(MIN_SLOW_SECONDS, MAX_TRIPS * trip):
        yield Finding(
            WARNING,
            f"{text}, which is slow: the messages between clients do not arrive. Allow the user "
            "the channels and commands that the documentation lists (Operations)",
        )
    else:
        yield Finding(OK, text)


def _take(lock: FairLock) -> tuple[float, int]:
    with lock.within(PATIENCE_SECONDS) as token:
        return now_seconds(), int(token)


# --- what the server is, and what that means for locks


def _describe(backend: Backend) -> list[str]:
    """Return sentences that say what the server is, and what that means for locks."""
    if isinstance(backend, EtcdBackend):
        version = _status(backend.connections, PATIENCE_SECONDS).version
        return [f"etcd {version}: grants survive while a majority of its members is up"]
    if isinstance(backend, QuorumBackend):
        return _describe_quorum(backend)
    if isinstance(backend, ClusterBackend):
        masters = backend.masters()
        found = [text for node in masters for text in _describe_redis(node, PATIENCE_SECONDS)]
        return [
            f"a cluster of {len(masters)} masters",
            *dict.fromkeys(found),
            *_databases(masters[0]),
        ]
    assert isinstance(backend, RedisBackend)
    return _describe_redis(backend, PATIENCE_SECONDS)


def _databases(node: RedisBackend) -> list[str]:
    reply = _ask(node, PATIENCE_SECONDS, "CONFIG", "GET", "cluster-databases")
    count = int(reply[1]) if reply else 1
    return [f"it has {count} databases, each with locks of its own: name one in the URL"] * (
        count > 1
    )


def _describe_redis(server: RedisBackend, timeout_seconds: float) -> list[str]:
    found = []
    info = _info(server, timeout_seconds)
    if info is None:
        found.append("the server does not tell this user what it is (INFO)")
    else:
        valkey, replicas = info.get("valkey_version"), int(info.get("connected_slaves", 0))
        name = f"Valkey {valkey}" if valkey else f"Redis {info.get('redis_version', '?')}"
        if "kvrocks_version" in info:
            name = f"Kvrocks {info['kvrocks_version']} (a script is not atomic over a crash)"
        found.append(
            f"{name} with {replicas} replica{'s' if replicas > 1 else ''}, which may lag: a "
            "failover may forget the newest grants, whose stale writes only fences refuse"
            if replicas
            else f"{name} without a replica: while it is down, nobody gets a lock"
        )
    if _ask(server, timeout_seconds, "CONFIG", "GET", "appendonly") is None:
        found.append(
            "this user may not read the settings (CONFIG GET), so whether the server may evict "
            "locks, and whether it keeps them over a restart, is not known"
        )
    return found


def _describe_quorum(quorum: QuorumBackend) -> list[str]:
    count, found = len(quorum._nodes), []
    for node in quorum._nodes:
        try:
            texts = _describe_redis(node, PATIENCE_SECONDS / 4)
        except BackendUnavailableError:
            continue  # _find_gaps tells of it
        found += [f"{node.connector.where}: {text}" for text in texts]
    spare = count - count // 2 - 1
    are = "is" if spare == 1 else "are"
    return [
        f"a quorum of {count} servers: locks and tokens survive while {spare} of them {are} away",
        *found,
    ]


# --- what would make the next failure of a server worse


def _find_gaps(backend: Backend) -> list[str]:
    """Return a sentence for each reason for which the next failure of a server would harm locks.

    The reason can be mended, for example by starting a replica that is away.
    """
    if isinstance(backend, EtcdBackend):
        return _find_gaps_of_etcd(backend)
    if isinstance(backend, QuorumBackend):
        return _find_gaps_of_quorum(backend)
    if isinstance(backend, ClusterBackend):
        return [
            f"the master {node.connector.where} has no replica, so nothing can take over when it "
            "fails: start one"
            for node in backend.masters()
            if _has_no_replica(node)
        ] + [
            f"slot {int(slot)} is half moved, so its locks keep no order: if nobody moves it, run "
            "redis-cli --cluster fix"
            for node in backend.masters()
            for slot in re.findall(
                rb"\[(\d+)-[<>]-", _ask(node, PATIENCE_SECONDS, "CLUSTER", "NODES") or b""
            )
        ]
    sentinels = _sentinels_of(backend)
    return [] if sentinels is None else _find_gaps_of_sentinels(sentinels)


def _find_gaps_of_quorum(quorum: QuorumBackend) -> list[str]:
    found = []
    for node in quorum._nodes:
        try:
            node.ping(PATIENCE_SECONDS / 4)
        except BackendError as error:
            found.append(f"the quorum lacks a server, so start it: {error}")
    return found


def _find_gaps_of_sentinels(sentinels: Sentinels) -> list[str]:
    found, asked = [], False
    for client in sentinels._clients:
        host = client.connection_pool.connection_kwargs
        try:
            replicas = client.sentinel_slaves(sentinels.service_name)
        except Exception as error:
            found.append(f"the sentinel {host.get('host')}:{host.get('port')} is away: {error}")
            continue
        if asked:
            continue
        asked = True
        if all(each["is_sdown"] or each["is_disconnected"] for each in replicas):
            found.append(
                "no replica can take over when the master fails: start one, or mend those that "
                "there are"
            )
        try:
            client.sentinel_ckquorum(sentinels.service_name)
        except Exception as error:
            found.append(f"the sentinels can't replace a master that fails: {error}")
    return found


def _find_gaps_of_etcd(etcd: EtcdBackend) -> list[str]:
    found = []
    settings = etcd.connections._settings
    size = _count_members(etcd) or len(settings.endpoints)
    for endpoint in settings.endpoints:
        with closing(Connections(replace(settings, endpoints=(endpoint,)))) as member:
            try:
                version = _status(member, PATIENCE_SECONDS / len(settings.endpoints)).version
            except BackendError as error:
                found.append(f"the cluster lacks a member, so start it: {error}")
                continue
        release = _release_of(version)
        if (3, 5) <= release < (3, 5, 3):
            found.append(
                f"etcd {version} may lose data when it is killed (etcd's issue 13766): use 3.5.13 "
                "or a later release"
            )
        if size > 1 and (release < (3, 4, 31) or (3, 5) <= release < (3, 5, 13)):
            found.append(
                f"etcd {version} may give away held locks after its leader was stalled (etcd's "
                "issue 15247): use 3.4.31, 3.5.13, or a later release"
            )
    return list(dict.fromkeys(found))


# --- how long a failover takes


def _failover_seconds(backend: Backend) -> float | None:
    """Return how long the master may be silent before another server takes over.

    Returns None if no other server does, or if leases do not go on during that time. An election of
    etcd gives every lease its whole time again.
    """
    if isinstance(backend, ClusterBackend):
        masters = backend.masters()
        if all(_has_no_replica(node) for node in masters):
            return None
        reply = _ask(masters[0], PATIENCE_SECONDS, "CONFIG", "GET", "cluster-node-timeout")
        return int(reply[1]) / 1000 if reply else None
    sentinels = _sentinels_of(backend)
    return None if sentinels is None else _down_after_seconds(sentinels)


def _down_after_seconds(sentinels: Sentinels) -> float | None:
    for client in sentinels._clients:
        with suppress(Exception):  # this sentinel is away, which _find_gaps tells
            found = client.sentinel_master(sentinels.service_name)
            return int(found["down-after-milliseconds"]) / 1000
    return None


# --- questions to one server


def _ask(server: RedisBackend, timeout_seconds: float, *command: str) -> Any:
    """Return the answer to a command, or None if the user has no permission for it.

    Hosted servers often forbid CONFIG. Raises BackendUnavailableError if there is no answer.
    """
    try:
        return server.connections.ask(pack(*command), timeout_seconds)
    except BackendUnavailableError:
        raise
    except BackendError:
        return None


def _info(server: RedisBackend, timeout_seconds: float) -> dict[str, str] | None:
    """Return what the server says of itself, or None if the user may not ask for that."""
    reply = _ask(server, timeout_seconds, "INFO")
    if reply is None:
        return None
    return dict(line.split(":", 1) for line in reply.decode().splitlines() if ":" in line)


def _has_no_replica(node: RedisBackend) -> bool:
    info = _info(node, PATIENCE_SECONDS)
    return info is not None and info.get("connected_slaves") == "0"


def _sentinels_of(backend: Backend) -> Sentinels | None:
    connector = backend.connector if isinstance(backend, RedisBackend) else None
    return connector.sentinels if isinstance(connector, SentinelConnector) else None


def _status(connections: Connections, timeout_seconds: float) -> Any:
    return connections.call(STATUS, messages().StatusRequest(), timeout_seconds)


def _count_members(etcd: EtcdBackend) -> int:
    """Return how many members the cluster has, or 0 if it does not tell.

    The URL need not name them all.
    """
    request = messages().MemberListRequest()
    try:
        return len(etcd.connections.call(MEMBER_LIST, request, PATIENCE_SECONDS).members)
    except BackendError:
        return 0


def _release_of(version: str) -> tuple[int, ...]:
    """Return the numbers of a version. One that can't be read counts as newer than all others."""
    try:
        return tuple(int(part) for part in version.partition("-")[0].split("."))
    except ValueError:
        return (sys.maxsize,)
