"""Runs a scripted test against a simulated Redis or etcd, where waiting takes no real time.

Clients have the settings that users get by default. A scene replaces globals of the library, so its
process must use no real client.
"""

import logging
from collections.abc import Callable
from typing import Any

from fencedlock._backends.redis import backend as redis_backend
from fencedlock._backends.redis import server as redis_server
from fencedlock._client.client import Client, new_client
from fencedlock._client.settings import resolved_settings
from fencedlock._core.backend import BackendSettings
from fencedlock._platform.clock import Deadline
from fencedlock._runtime.state.callbacks import Callbacks
from fencedlock._runtime.state.client_state import all_states
from tests.tools.simulation.network import Link
from tests.tools.simulation.primitives import Patches, inside, sleep, system_of
from tests.tools.simulation.redis_surveys import SurveyedConnections
from tests.tools.simulation.systems import SYSTEMS
from tests.tools.simulation.world import Process, Thread, World

type Body = Callable[[Client], object]

MAX_SECONDS = 3600
"""After this time, each process of a scene must have returned or been killed."""


class Scene:
    """One server, and some processes with one client each.

    The server has been running for a long time when the scene begins.

    Args:
        kind: ``"redis"`` or ``"etcd"``.
        **settings: Arguments of ``connect()``.
    """

    def __init__(self, kind: str, **settings: float) -> None:
        self._settings = resolved_settings(settings, {}, "fencedlock")
        self._system = SYSTEMS[kind]()
        self._system.settings = BackendSettings(
            "fencedlock",
            self._settings["socket_timeout"],
            ttl_seconds=self._settings["ttl"],
            lock_delay_seconds=self._settings["lock_delay"],
            quarantine_seconds=self._settings["quarantine"],
        )
        self._world = World(seed=1)
        self._began_at = self._world.now
        self.server: Any = self._system.server(self._world)
        self._bodies: dict[Process, Body] = {}
        self._links: dict[Process, Link] = {}
        self._clients: list[Client] = []
        self._errors: list[BaseException] = []

    @property
    def now(self) -> float:
        """The seconds since the scene began."""
        return self._world.now - self._began_at

    def sleep_until(self, seconds: float) -> None:
        """Let the calling process wait until :attr:`now` has this value."""
        while self.now < seconds:  # The clock of the process may be fast.
            sleep(seconds - self.now + 1e-6)

    def at(self, seconds: float, action: Callable[[], object]) -> None:
        """Do something when :attr:`now` has this value."""
        self._world.at(self._began_at + seconds, action)

    def process(self, body: Body) -> Process:
        """Add a process that calls ``body`` with its client. Use this as a decorator."""
        process = Process(self._world, body.__name__)
        self._bodies[process] = body
        self._links[process] = Link(self._world)
        return process

    def isolate(self, process: Process, since: float, until: float = MAX_SECONDS) -> None:
        """Hold back all packets between a process and the server for this time."""
        link = self._links[process]

        def silence() -> None:
            link.is_silent_up = True
            link.is_silent_down = True

        self.at(since, silence)
        self.at(until, link.speak)

    def run(self) -> None:
        """Run all processes to their end, and raise the first error of any of them."""
        with system_of() as patches, inside(self._world):
            self._patch(patches)
            threads = list(map(self._start, self._bodies))
            try:
                while not self._errors and _running(threads) and self.now < MAX_SECONDS:
                    self._world.run(self._world.now + 1)
                stuck = _running(threads)
            finally:
                self._close()
        if self._errors:
            raise self._errors[0]
        assert not stuck

    def _patch(self, patches: Patches) -> None:
        self._system.patch(patches)
        patches.set(redis_server, "Connections", SurveyedConnections)
        # The threads that write the log and repeat the surveys are not simulated.
        patches.set(logging.getLogger("fencedlock"), "disabled", True)
        patches.set(redis_backend, "run_in_background", lambda *_: None)

    def _start(self, process: Process) -> Thread:
        link = self._links[process]

        def main() -> None:
            client = new_client(
                lambda client_id: self._system.backend(client_id, process, self.server, link),
                namespace="fencedlock",
                ttl=self._settings["ttl"],
                outage_timeout=self._settings["outage_timeout"],
                callbacks=Callbacks(),
                config=None,
            )
            self._clients.append(client)
            try:
                self._bodies[process](client)
            except BaseException as error:
                if process.is_dead:
                    raise
                self._errors.append(error)

        return process.start(main, process.name)

    def _close(self) -> None:
        for client in self._clients:  # A heartbeat goes on after any error.
            client._state.scheduler.stop_by = Deadline(0.0)
        self._world.close(self._bodies)
        for client in self._clients:
            all_states.discard(client._state)
            del client._state


def _running(threads: list[Thread]) -> list[str]:
    return [each.name for each in threads if not (each.has_ended or each.process.is_dead)]
