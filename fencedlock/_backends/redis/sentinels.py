"""Finds the master of a Sentinel service, and hears when another server takes over."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.redis_py import socket_of
from fencedlock._errors import (
    BackendMisconfiguredError,
    BackendUnavailableError,
    ConfigurationError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import make_mutex
from fencedlock._platform.threads import Worker

logger: logging.Logger = logging.getLogger("fencedlock")

ASK_SECONDS = 1.0
"""The longest time to wait for the answers of the sentinels."""

LAGGARD_SECONDS = 0.1
"""The time to wait for the other sentinels after the first has answered."""

LOOK_SECONDS = 2.0
"""The interval at which all sentinels are asked, in case that no message comes."""

ANEW_SECONDS = 10.0
"""The time after which a lower epoch is believed. Sentinels tell each other of a failover within
two seconds.
"""

PAUSE_SECONDS = 0.5
"""The pause after no sentinel could be listened to."""


class _Master(NamedTuple):
    """What one sentinel says. The master with the highest epoch is the present one."""

    epoch: int
    address: tuple[str, int]


class Sentinels:
    """The sentinels of one service.

    All are asked at once, and the newest configuration counts, because a sentinel that is cut off
    from the others goes on naming the old master. redis-py, which opens the connections, reads
    ``is_master`` and ``check_connection``.
    """

    is_master = True
    check_connection = False

    def __init__(self, client: Any, package: str) -> None:
        pool = client.connection_pool
        if not pool.is_master:
            raise ConfigurationError(
                "can't lock on replicas: pass sentinel.master_for(service) in place of slave_for"
            )
        self.service_name: str = pool.service_name
        self._clients = [_quick(each, package) for each in pool.sentinel_manager.sentinels]
        self._forced_host = getattr(pool.sentinel_manager, "_force_master_ip", None)
        self._master: _Master | None = None
        self._anew_since: float | None = None
        """The local time since which most sentinels agree on an epoch that is too low."""
        self._mutex = make_mutex()
        self._watcher = Worker(self._watch, "fencedlock-sentinels")
        self._closed = False
        self.on_switch: Callable[[], object] = lambda: None
        """Called when another server has become the master, in any thread."""

    def clients(self) -> tuple[Any, ...]:
        """Return a redis-py client for each sentinel, for diagnostic commands."""
        return tuple(self._clients)

    @property
    def where(self) -> str:
        """The service and its sentinels as they may be shown."""
        hosts = (each.connection_pool.connection_kwargs for each in self._clients)
        named = ", ".join(f"{host.get('host')}:{host.get('port')}" for host in hosts)
        return f"{self.service_name} (by the sentinels {named})"

    def get_master_address(self, timeout_seconds: float = ASK_SECONDS) -> tuple[str, int]:
        """Return the host and port of the present master.

        Raises BackendUnavailableError if no sentinel answers, and BackendMisconfiguredError if none
        knows the service.
        """
        self._watcher.start()
        host, port = self._ask_all(min(timeout_seconds, ASK_SECONDS)).address
        return self._forced_host or host, port

    def close(self) -> None:
        """Listen no more, and close the connections. Those in use are closed after that use."""
        self._closed = True
        for client in self._clients:
            self._disconnect_if_closed(client)

    def _disconnect_if_closed(self, client: Any) -> None:
        if self._closed:
            client.connection_pool.disconnect(inuse_connections=False)

    def _ask_all(self, timeout_seconds: float = ASK_SECONDS) -> _Master:
        answers: SimpleQueue[_Master | Exception] = SimpleQueue()
        for client in self._clients:
            Worker(partial(self._ask, client, answers), "fencedlock-sentinel").start()
        found: list[_Master] = []
        errors: list[Exception] = []
        give_up_at = now_seconds() + timeout_seconds
        while len(found) + len(errors) < len(self._clients):
            try:
                answer = answers.get(timeout=max(0.0, give_up_at - now_seconds()))
            except Empty:
                break
            if isinstance(answer, _Master):
                found.append(answer)
                give_up_at = min(give_up_at, now_seconds() + LAGGARD_SECONDS)
            else:
                errors.append(answer)
        if not found:
            self._anew_since = None
            raise self._nobody(errors)
        agreed = len(found) > len(self._clients) // 2 and len(set(found)) == 1
        return self._newest(max(found), agreed=agreed)

    def _ask(self, client: Any, answers: SimpleQueue[_Master | Exception]) -> None:
        try:
            # In the middle of a failover, the sentinel that leads it has the new epoch, but still
            # the old address in this answer. The next answer has the new one.
            epoch = int(client.sentinel_master(self.service_name)["config-epoch"])
            host, port = client.sentinel_get_master_addr_by_name(self.service_name)
            answers.put(_Master(epoch, (_text(host), int(port))))
        except Exception as error:
            answers.put(error)
        finally:
            self._disconnect_if_closed(client)

    def _newest(self, said: _Master, *, agreed: bool) -> _Master:
        """Return the master of the highest epoch so far, and tell of a switch.

        With a lower epoch, the sentinels may be behind, because all that know better are away. But
        if most of them agree on it for a while, they were set up anew, and count from 0 again.
        """
        with self._mutex:
            before, now, since = self._master, now_seconds(), self._anew_since
            self._anew_since = None
            if before is not None and said.epoch < before.epoch:
                if not agreed:
                    self._anew_since = since  # some are silent now, but nobody knows better
                    return before
                if since is None or now - since < ANEW_SECONDS:
                    self._anew_since = now if since is None else since
                    return before
            self._master = said
        if before is not None and said.address != before.address:
            logger.info("%s:%d is the master of %s now", *said.address, self.service_name)
            self.on_switch()
        return said

    def _nobody(self, errors: list[Exception]) -> Exception:
        said = next((str(each) for each in errors if "No such master" in str(each)), None)
        if said is not None:
            return BackendMisconfiguredError(
                f"the sentinels know no master called {self.service_name!r}: name the service as "
                "in 'sentinel monitor'"
            )
        words = f": {errors[0]}" if errors else " in time"
        return BackendUnavailableError(f"no sentinel of {self.where} answers{words}")

    # --- the watcher's thread

    def _watch(self) -> None:
        """Listen to one sentinel after another, and ask all now and then."""
        while not self._closed:
            for client in self._clients:
                if not self._closed:
                    self._listen(client)
            if not self._closed:
                time.sleep(PAUSE_SECONDS)

    def _listen(self, client: Any) -> None:
        channel = client.pubsub(ignore_subscribe_messages=True)
        try:
            # The sentinel that leads a failover names the new master from the promotion on, but
            # announces the switch only when all replicas follow.
            channel.subscribe("+switch-master", "+promoted-slave")
            while not self._closed:
                self._ask_all()
                channel.get_message(timeout=LOOK_SECONDS)
        except Exception as error:
            logger.debug("a sentinel can't be listened to: %s", error)
        finally:
            channel.close()


class SentinelConnector(Connector):
    """Opens connections to the master that the sentinels name, and checks that it is one."""

    def __init__(self, client: Any) -> None:
        super().__init__(client)
        self.sentinels: Sentinels = Sentinels(client, self._package)

    def __call__(self) -> Any:
        connection = super().__call__()
        connection.connection_pool = self.sentinels
        return connection

    def _class_of(self, connection_class: type) -> type:
        bounded = super()._class_of(connection_class)
        return _master_only(bounded, self.sentinels, self.exceptions.ConnectionError)

    def watch(self, on_switch: Callable[[], object]) -> None:
        self.sentinels.on_switch = on_switch

    def close(self) -> None:
        self.sentinels.close()

    @property
    def where(self) -> str:
        return self.sentinels.where


def _master_only(
    connection_class: type, sentinels: Sentinels, connection_error: type[Exception]
) -> type:
    """Return a subclass of the connection class that connects to the master, and to no replica.

    A sentinel that is behind may name a server that has become a replica. A replica's answers would
    be those of the past.
    """

    class MasterOnly(connection_class):  # type: ignore[misc]
        def connect(self) -> None:
            if socket_of(self) is None:
                self.connect_to(sentinels.get_master_address(self.socket_connect_timeout))
                self.send_command("ROLE")
                role = self.read_response()[0]
                if role not in (b"master", "master"):
                    self.disconnect()
                    raise connection_error(f"{self.host}:{self.port} is no master any more")

    return MasterOnly


def _text(host: str | bytes) -> str:
    return host.decode() if isinstance(host, bytes) else host


def _quick(sentinel: Any, package: str) -> Any:
    """Return a client of the same sentinel that waits for its answers only for a short time."""
    pool = sentinel.connection_pool
    retry = import_module(f"{package}.retry").Retry(
        import_module(f"{package}.backoff").NoBackoff(), 0
    )
    settings = {
        **pool.connection_kwargs,
        "socket_timeout": ASK_SECONDS,
        "socket_connect_timeout": ASK_SECONDS,
        "retry": retry,
        "decode_responses": False,
    }
    made = import_module(f"{package}.connection").ConnectionPool(
        connection_class=pool.connection_class, **settings
    )
    return type(sentinel)(connection_pool=made)
