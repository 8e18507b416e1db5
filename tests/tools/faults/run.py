"""One run: starts servers, contenders, nemeses and a witness, and checks the recorded history."""

import contextlib
import dataclasses
import itertools
import json
import math
import random
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, Any

import psutil

import fencedlock
from fencedlock._backends.postgresql.schema import DDL
from fencedlock._platform.clock import now_seconds
from tests.support.waiting import eventually
from tests.tools.faults import application, busy_service, hosts, new_names, planned
from tests.tools.faults.history import NOTE, OK, Activity, History, Recorder, Violation, load
from tests.tools.faults.hosts import Host
from tests.tools.faults.nemeses import SHORT_OUTAGE, Nemesis
from tests.tools.faults.plants import PLANTS
from tests.tools.faults.registers import REGISTERS
from tests.tools.faults.replay import Replay
from tests.tools.faults.rules import overlaps, stalls, violations
from tests.tools.faults.shared_locks import NAMES as SHARED_LOCKS
from tests.tools.faults.shared_locks import PREFIXES, probe
from tests.tools.faults.slow_links import (
    LEASE_SECONDS,
    PERIOD_SECONDS,
    ROUND_TRIPS_SECONDS,
    SOCKET_TIMEOUT_SECONDS,
    Coverage,
    coverage,
    force_release,
    own_locks,
)
from tests.tools.faults.targets.base import Target
from tests.tools.faults.targets.postgresql import PostgreSQLTarget
from tests.tools.faults.targets.redis import RedisTarget
from tests.tools.faults.wire import Link, Network
from tests.tools.faults.worker import Settings, inspect

SLOTS = 3
LOCKS = ("fair", "mixed")
OWN_LOCKS = tuple(name for number in range(SLOTS) for name in own_locks(f"p{number}"))
POLL_SECONDS = 0.05
PROBED_WINDOWS = 10
"""The new names of this many last windows are probed after the run."""


@dataclass
class Report:
    """The results of a run."""

    target: str
    nemeses: tuple[str, ...]
    seed: int
    seconds: float
    operations: int
    grants: int
    losses: int
    writes: int
    refused_writes: int
    faults: int
    overlaps: int
    """The number of pairs of holds that were valid at the same time after a fault that, as
    documented, may cause this.
    """
    longest_stall_seconds: float
    activity: Activity
    new_names: new_names.Usage
    application: application.Coverage
    violations: list[Violation] = field(default_factory=list)
    folder: str = ""
    passed: int = 0
    """The number of grants that one thread or task has handed to another."""
    reads: int = 0
    """The number of checked transactions that readers have completed."""
    longest_link_lag_seconds: float = 0.0
    """For how long the run's own links have stood still. That is no fault of the library."""
    shared_locks: bool = False
    slow_links: Coverage | None = None
    sharing: busy_service.Sharing | None = None

    def line(self) -> str:
        """Return a line about the run, for people."""
        return (
            f"{self.target:12} {'+'.join(self.nemeses):20.60} seed {self.seed}: {self.operations} "
            f"operations, {self.grants} grants, {self.passed} passed on, "
            f"{self.losses} lost, {self.reads} reads, {self.writes} writes, "
            f"{self.refused_writes} refused, {self.faults} faults, {self.overlaps} excused "
            f"overlaps, grants in {self.activity.seconds_with_grant} of {self.activity.seconds} s, "
            f"stall {self.longest_stall_seconds:.2f} s, "
            f"links lagged {self.longest_link_lag_seconds:.2f} s, {len(self.violations)} violations"
        )


class Slot:
    """A slot for a process of contenders. When the process is killed, another one takes it."""

    def __init__(
        self,
        name: str,
        settings: Settings,
        links: list[Link],
        log: Path,
        host: Host | None,
        checkout: Path | None,
    ) -> None:
        self.name = name
        self.links = links
        self.host = host
        self.mutex = threading.Lock()
        self.process = ""
        self._settings = settings
        self._log = log
        self._checkout = checkout
        """The folder with the processes' version of the library and the tests, or None for ours."""
        self._generation = 0
        self._spare = self._spawn()
        self._running: subprocess.Popen[str] | None = None

    def _spawn(self) -> subprocess.Popen[str]:
        """Start a process that imports everything and then waits for its settings."""
        command = [
            *(self.host.command if self.host else []),
            sys.executable,
            "-m",
            "tests.tools.faults.worker",
        ]
        with self._log.open("a") as log:
            return subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                text=True,
                cwd=self._checkout,
            )

    def start(self) -> None:
        self._generation += 1
        self.process = f"{self.name}.{self._generation}"
        self._running, self._spare = self._spare, self._spawn()
        settings = dataclasses.replace(self._settings, process=self.process)
        self.order(json.dumps(dataclasses.asdict(settings)))

    def order(self, line: str) -> None:
        assert self._running is not None
        with contextlib.suppress(BrokenPipeError):  # the process has ended and written down why
            self._stdin(self._running).write(line + "\n")
            self._stdin(self._running).flush()

    def freeze(self) -> None:
        assert self._running is not None
        self._running.send_signal(signal.SIGSTOP)
        with contextlib.suppress(psutil.NoSuchProcess):
            process = psutil.Process(self._running.pid)
            eventually(lambda: process.status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE))

    def thaw(self) -> None:
        assert self._running is not None
        self._running.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        assert self._running is not None
        self._end(self._running)

    def stop(self) -> None:
        """Tell the process to end by itself."""
        assert self._running is not None
        with contextlib.suppress(BrokenPipeError):
            self._stdin(self._running).close()

    def wait(self, timeout_seconds: float) -> str | None:
        """Wait until the process has ended. Return what went wrong, or None."""
        assert self._running is not None
        try:
            status = self._running.wait(timeout_seconds)
        except subprocess.TimeoutExpired:
            self._running.send_signal(signal.SIGUSR1)  # the tracebacks of its threads go to the log
            time.sleep(0.5)
            return f"it did not end within {timeout_seconds} s: {self._log.read_text()[-6000:]}"
        return f"it ended with status {status}: {self._log.read_text()[-3000:]}" if status else None

    def close(self) -> None:
        for process in (self._running, self._spare):
            if process is not None:
                self._end(process)

    @classmethod
    def _end(cls, process: subprocess.Popen[str]) -> None:
        process.kill()
        process.wait()
        with contextlib.suppress(BrokenPipeError):
            cls._stdin(process).close()

    @staticmethod
    def _stdin(process: subprocess.Popen[str]) -> IO[str]:
        assert process.stdin is not None
        return process.stdin


class ServerMutex:
    """Admits one fault of the servers at a time, after the rest that follows the previous one."""

    def __init__(self, rest_factor: float) -> None:
        self._rest_factor = rest_factor
        self._mutex = threading.Lock()
        self._entered_at = 0.0
        self._rest_until = 0.0

    def __enter__(self) -> None:
        self._mutex.acquire()
        time.sleep(max(0.0, self._rest_until - now_seconds()))
        self._entered_at = now_seconds()

    def __exit__(self, *_error: object) -> None:
        fault_seconds = now_seconds() - self._entered_at
        self._rest_until = now_seconds() + self._rest_factor * fault_seconds
        self._mutex.release()


class Run:
    """One run, from the start of the servers to the end of the last process."""

    def __init__(
        self,
        target: Target,
        nemeses: Sequence[Nemesis],
        seed: int,
        folder: Path,
        stores: dict[str, Any],
        *,
        plant: str = "",
        threads: int = 2,
        shared_locks: bool = False,
        slow_links: bool = False,
        is_busy: bool = False,
        is_planned: bool = False,
        idle_seconds: float = new_names.MAX_IDLE_SECONDS,
        beside: Path | None = None,
    ) -> None:
        self.target = target
        self.nemeses = nemeses
        self.seed = seed
        self.folder = folder
        self.stores = stores
        self.plant = plant
        self._beside = beside
        self.threads = threads
        self.shared_locks = shared_locks
        self.names: tuple[str, ...] = SHARED_LOCKS if shared_locks else LOCKS
        """The names that the contenders use all the time."""
        self.schedule = new_names.Schedule(PREFIXES if shared_locks else LOCKS, idle_seconds)
        self.is_busy = is_busy
        if is_busy and isinstance(target, PostgreSQLTarget):
            target.configure(busy_service.SERVER_SETTINGS)
        self.slow_links = slow_links
        self.is_planned = is_planned
        if slow_links or is_planned or SHORT_OUTAGE in nemeses:
            lease_seconds = planned.LEASE_SECONDS if is_planned else LEASE_SECONDS
            target.use_ample_lease(lease_seconds, SOCKET_TIMEOUT_SECONDS)
            self.names += OWN_LOCKS
        if is_planned:
            target.use_production_timing()
            target.bounds = dataclasses.replace(target.bounds, is_planned=True)
        if slow_links:
            longest_seconds = max(itertools.chain(*ROUND_TRIPS_SECONDS))
            target.bounds = dataclasses.replace(target.bounds, round_trip_seconds=longest_seconds)
        self.replay: Replay | None = None
        """Compares what the server does with the model, if there is one."""
        self.server_mutex = ServerMutex(target.rest_factor)
        """Held during a deed, so that only one at a time is done to the servers' processes."""
        self.slots: list[Slot] = []
        self._ending = threading.Event()
        self._events = folder / "events"
        self._events.mkdir()
        self._recorder = Recorder(self._events, "run")
        self._open: contextlib.ExitStack = contextlib.ExitStack()

    def compare_with_model(self) -> None:
        """Compare each step of a Redis server with the model in ``tests/tools/models``."""
        assert isinstance(self.target, RedisTarget), "there is no such comparison with a real etcd"
        self.replay = Replay(self.target.server.client)
        # The model has no server without memory.
        self.nemeses = [nemesis for nemesis in self.nemeses if nemesis.name != "maxmemory"]

    def note(self, what: str, **data: Any) -> None:
        """Write down what a nemesis has seen, for the rules."""
        self._recorder.write("run", NOTE, what, **data)

    def last(self, seconds: float) -> Report:
        """Run for this many seconds, judge the history and return the report."""
        with self._open:
            self._begin()
            threads = [
                threading.Thread(target=self._haunt, args=(nemesis,), name=nemesis.name)
                for nemesis in self.nemeses
                if not self.is_planned
            ]
            if self.slow_links:
                threads.append(threading.Thread(target=self._vary_round_trips, name="round trips"))
                threads.append(threading.Thread(target=self._force_releases, name="operator"))
            witness = threading.Thread(target=self._witness, name="witness")
            for thread in (witness, *threads):
                thread.start()
            if self.is_planned:
                self._maintain(seconds)
            else:
                self._ending.wait(seconds)
            self._ending.set()
            for thread in (*threads, witness):
                thread.join()
            self._end()
        self._recorder.close()
        return self._judge(seconds)

    # --- the parts of a run

    def _begin(self) -> None:
        names = {nemesis.name for nemesis in self.nemeses}
        if "step-server-clock" in names:
            self.target.use_clock()
        self._open.callback(self.target.stop)
        self.target.start()
        self.stores = self.stores | self.target.prepared_stores()
        if isinstance(self.target, PostgreSQLTarget):
            ddl = PLANTS[self.plant].ddl() if self.plant else DDL
            self.target.install(new_names.shortened_ddl(ddl, self.schedule.idle_seconds))
        if self.replay is not None:
            self._open.enter_context(self.replay)
        network = Network(on_lag=lambda seconds: self.note("links lagged", seconds=seconds))
        self._open.callback(network.close)
        for number in range(SLOTS):
            host = self._host() if number == SLOTS - 1 and "partition" in names else None
            near = host.address if host else "127.0.0.1"
            links = [
                network.link(
                    partial(self._port, place), random.Random(f"{self.seed} {number} {place}"), near
                )
                for place in range(len(self.target.ports()))
            ]
            settings = Settings(
                process="",
                folder=str(self._events),
                url=self.target.url([link.endpoint for link in links]),
                seed=self.seed,
                lease_seconds=self.target.lease_seconds,
                socket_timeout_seconds=self.target.socket_timeout_seconds,
                threads=self.threads,
                tasks=self.threads,
                locks=LOCKS,
                stores=self.stores,
                plant=self.plant,
                shared_locks=self.shared_locks,
                slow_links=self.slow_links,
                is_busy=self.is_busy,
                is_planned=self.is_planned,
                keeps_own_locks=self.target.bounds.has_ample_lease,
                idle_seconds=self.schedule.idle_seconds,
                shortens_records=self.replay is None,  # It knows only the unchanged scripts.
            )
            log = self.folder / f"p{number}.log"
            checkout = self._beside if number == 0 else None
            slot = Slot(f"p{number}", settings, links, log, host, checkout)
            self._open.callback(slot.close)
            self.slots.append(slot)
        if self.slow_links:
            self._set_round_trips(period=0)
        for slot in self.slots:
            slot.start()
        # On a busy machine, a short run could otherwise be over before the imports are.
        logs = [self._events / f"{slot.process}.jsonl" for slot in self.slots]
        eventually(lambda: all(log.exists() for log in logs))
        if self.is_planned:  # A client that has never reached its server does not retry.
            with self._connect() as client:
                eventually(lambda: all(client.inspect(name).locked for name in OWN_LOCKS))

    def _port(self, place: int) -> int:
        return self.target.ports()[place]

    def _host(self) -> Host:
        host = Host()
        self._open.callback(host.close)
        return host

    def _haunt(self, nemesis: Nemesis) -> None:
        """Let a nemesis strike again and again, but less often if there are more nemeses."""
        rng = random.Random(f"{self.seed} {nemesis.name}")
        pause = self.target.lease_seconds * (0.2 + 0.25 * len(self.nemeses))
        while not self._ending.wait(rng.uniform(0.3, 1.7) * pause):
            self._strike(nemesis, rng)

    def _maintain(self, seconds: float) -> None:
        """Do the operations one at a time, for this long, but each of them at least once."""
        rng = random.Random(f"{self.seed} operator")
        until = now_seconds() + seconds
        order = rng.sample(self.nemeses, len(self.nemeses))
        for done, nemesis in enumerate(itertools.cycle(order)):
            is_over = done >= len(order) and now_seconds() >= until
            if is_over or self._ending.wait(rng.uniform(*planned.PAUSE_SECONDS)):
                return
            self._strike(nemesis, rng)

    def _strike(self, nemesis: Nemesis, rng: random.Random) -> None:
        try:
            self._inflict(nemesis, rng)
        except Exception:  # the fault did not happen, so the run does not test it
            self.note("unexpected", text=f"{nemesis.name} failed: {traceback.format_exc()}")
            self._ending.set()  # The servers may be in a state that no other nemesis expects.

    def _inflict(self, nemesis: Nemesis, rng: random.Random) -> None:
        seconds = rng.uniform(*nemesis.leases) * self.target.lease_seconds
        deed = nemesis.deed(self, rng)
        targets = list(next(deed))
        try:
            self._note_fault(nemesis, "begin", targets)
            if nemesis.name == "kill-client":
                self._recorder.write("run", NOTE, "killed", process=targets[0])
            next(deed)
            self._ending.wait(seconds)
            next(deed, None)
        finally:
            deed.close()
            self._note_fault(nemesis, "end", [])

    def _note_fault(self, nemesis: Nemesis, phase: str, targets: list[str]) -> None:
        data = {
            "name": nemesis.name,
            "phase": phase,
            "targets": targets,
            "breaks_exclusion": nemesis.breaks_exclusion,
            "misses_commits": nemesis.misses_commits,
        }
        aftermath_seconds = nemesis.aftermath_leases * self.target.lease_seconds
        self._recorder.write("run", NOTE, "fault", **data, aftermath_seconds=aftermath_seconds)

    def _set_round_trips(self, period: int) -> None:
        for slot, seconds in zip(self.slots, ROUND_TRIPS_SECONDS, strict=True):
            for link in slot.links:
                link.round_trip_seconds = seconds[period % len(seconds)]

    def _vary_round_trips(self) -> None:
        periods = itertools.count(1)
        while not self._ending.wait(PERIOD_SECONDS):
            self._set_round_trips(next(periods))

    def _force_releases(self) -> None:
        """Break the locks in random order, each once in about two leases."""
        rng = random.Random(f"{self.seed} operator")
        pause_seconds = 2 * self.target.lease_seconds / len(self.names)
        with self._connect() as client:
            while True:
                for name in rng.sample(self.names, len(self.names)):
                    if self._ending.wait(rng.uniform(0.5, 1.5) * pause_seconds):
                        return
                    force_release(self._recorder, client, name, rng)

    def _witness(self) -> None:
        """Look at the locks again and again, over a network that no nemesis breaks."""
        with self._connect() as client:
            while not self._ending.wait(POLL_SECONDS):
                for lock in (*LOCKS, *self.schedule.names_from(now_seconds(), 2)):
                    inspect(self._recorder, "witness/0", client, lock)

    def _connect(self) -> fencedlock.Client:
        return fencedlock.connect(
            self.target.direct_url(),
            ttl=self.target.lease_seconds,
            socket_timeout=self.target.socket_timeout_seconds,
        )

    def _end(self) -> None:
        """When all faults are healed, kill one process, let the others end, and record whatever is
        left. A run of planned work kills no process.
        """
        bounds = self.target.bounds
        time.sleep(self.target.lease_seconds / 2)
        doomed = None if self.is_planned else self.slots[self.seed % SLOTS]
        if doomed is not None:
            self._recorder.write("run", NOTE, "killed", process=doomed.process)
            doomed.kill()
        killed_at = now_seconds()
        since = now_seconds() - PROBED_WINDOWS * new_names.WINDOW_SECONDS
        names = [*self.names, *self.schedule.names_from(since, PROBED_WINDOWS + 1)]
        if self.is_busy:
            names += busy_service.NAMES + busy_service.SHARED_NAMES
        for slot in self.slots:
            slot.stop()
        exit_seconds = 3 * bounds.settle_seconds + 30  # a busy machine slows down Python's exit
        for slot in self.slots:
            wrong = None if slot is doomed else slot.wait(exit_seconds)
            if wrong is not None:
                self._recorder.write(slot.process, NOTE, "unexpected", text=wrong)
        healed_at = now_seconds()
        free_at = max(healed_at + bounds.settle_seconds, killed_at + bounds.dead_waiter_seconds)
        with self._connect() as client:
            for name in names:
                try:
                    wrong = self._why_unrecovered(client, name, healed_at, free_at)
                except fencedlock.FencedLockError as error:  # A bug in the server affects probes.
                    wrong = f"a probe has failed: {error!r}"
                if wrong is not None:
                    self._recorder.write("run", NOTE, "unrecovered", name, text=wrong)

    def _why_unrecovered(
        self, client: fencedlock.Client, name: str, healed_at: float, free_at: float
    ) -> str | None:
        """Probe a lock after all contenders have ended. Return what is wrong with it, or None."""
        bounds = self.target.bounds
        lock = probe(client, name)
        if not lock.acquire(timeout=max(0.0, free_at - now_seconds())):
            return f"a probe does not get the lock: {client.inspect(name)}"
        lock.release()
        lease_seconds = bounds.lease_seconds + bounds.expiry_seconds + bounds.clock_step_seconds
        if not self.is_planned or self.target.leftovers(name):
            time.sleep(max(0.0, healed_at + lease_seconds - now_seconds()))
        # A replica that was told to take over may do so only now.
        if lock.acquire(timeout=bounds.settle_seconds):
            lock.release()
        if left := self.target.leftovers(name):
            return f"left behind: {left}, {client.inspect(name)}"
        return None

    def _impossible(self) -> list[Violation]:
        found = [] if self.replay is None else self.replay.impossible
        return [Violation("the model can't do this", text) for text in found]

    def _judge(self, seconds: float) -> Report:
        history = History(load(self._events))
        done = Counter((operation.what, operation.outcome) for operation in history.operations)
        return Report(
            target=self.target.kind,
            nemeses=tuple(nemesis.name for nemesis in self.nemeses),
            seed=self.seed,
            seconds=seconds,
            operations=len(history.operations),
            passed=history.passed,
            grants=history.grants,
            losses=sum(min(hold.lost_at, hold.told_at) < math.inf for hold in history.holds),
            reads=done["read", OK],
            writes=done["write", OK],
            refused_writes=sum("stored" in operation.got for operation in history.operations),
            faults=len(history.faults),
            overlaps=sum(excused for _, _, excused in overlaps(history)),
            longest_stall_seconds=max(
                (ended - begun for begun, ended, _ in stalls(history)), default=0.0
            ),
            longest_link_lag_seconds=max(
                (note.data["seconds"] for note in history.notes if note.what == "links lagged"),
                default=0.0,
            ),
            activity=history.activity,
            new_names=new_names.usage(history),
            application=application.coverage(history),
            violations=violations(history, self.target.bounds) + self._impossible(),
            folder=str(self.folder),
            shared_locks=self.shared_locks,
            slow_links=coverage(history) if self.slow_links else None,
            sharing=busy_service.sharing(history) if self.is_busy else None,
        )


def why_not(target: Target, nemesis: str) -> str | None:
    """Return the reason why this nemesis can't work on these servers here. None if it can."""
    return hosts.why_not() if nemesis == "partition" else target.why_not(nemesis)


def prepared_stores(folder: Path, postgresql: dict[str, str] | None) -> dict[str, Any]:
    """Make the registers of a run. Return the arguments with which to connect to each."""
    found: dict[str, Any] = {"sqlite": str(folder / "registers.sqlite")}
    if postgresql is not None:
        found["postgresql"] = postgresql
    for name, how in found.items():
        with contextlib.closing(REGISTERS[name](how)) as register:
            register.prepare()
    return found
