"""Errors tell a pause or an overload of the process from a failure of the server."""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock import AcquireTimeoutError, BackendUnavailableError
from fencedlock._platform.clock import now_seconds
from fencedlock._transport.failures import has_reason, record_deadline, timed_out
from fencedlock._transport.stalls import (
    SAMPLE_SECONDS,
    STALL_SECONDS,
    Attempt,
    Load,
    Pause,
    Server,
    Stalls,
)
from tests.runtime.stalling_process import TIMEOUT_SECONDS
from tests.support.any_server import any_kind_of
from tests.support.programs import Program
from tests.support.servers import LockServer
from tests.support.waiting import eventually

FAMILIES = ["redis", "etcd", "postgresql"]


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGSTOP")
class TestPauseDuringRequests:
    @pytest.fixture(params=[*FAMILIES, "quorum"])
    def server(
        self, request: pytest.FixtureRequest, own_server: Callable[..., LockServer]
    ) -> LockServer:
        return own_server(
            any_kind_of(request.param) if request.param in FAMILIES else request.param
        )

    @pytest.fixture
    def paused(self, server: LockServer, tmp_path: Path) -> Iterator[Program]:
        """A process that has stood still beyond its timeouts, with requests at a frozen server."""
        program = Program(
            sys.executable, "-m", "tests.runtime.stalling_process", server.url, folder=tmp_path
        )
        try:
            program.expect("ready")
            server.freeze()
            program.tell("go")
            os.waitpid(program.process.pid, os.WUNTRACED)
            time.sleep(TIMEOUT_SECONDS + 1.2 * STALL_SECONDS)  # This is the pause.
            yield program
        finally:
            program.kill()

    def test_no_call_fails_if_the_server_works(self, paused: Program, server: LockServer) -> None:
        server.thaw()
        paused.process.send_signal(signal.SIGCONT)
        assert set(json.loads(paused.hear())) == {""}

    def test_the_errors_name_both_causes_if_the_server_stays_silent(self, paused: Program) -> None:
        paused.process.send_signal(signal.SIGCONT)
        errors = json.loads(paused.hear())
        assert errors
        for error in errors:
            assert "may also lie in the client" in error
            # On a busy machine, the process that catches up after the pause is also overloaded.
            assert "this process was frozen" in error or "seems to be overloaded" in error
            assert "max_connections" not in error


def test_a_timeout_names_a_blocked_event_loop(client: fencedlock.Client, name: str) -> None:
    async def wait() -> None:
        async with fencedlock.asyncio.FairLock(name, client=client).within(1):
            pass

    async def main() -> None:
        async with fencedlock.asyncio.Lock(name, client=client):
            waiter = asyncio.create_task(wait())
            claims = client._state.registered_claims
            await asyncio.to_thread(eventually, lambda: any(each.has_queued for each in claims()))
            time.sleep(1 + 1.2 * STALL_SECONDS)  # noqa: ASYNC251 - this blocks the loop
            await waiter

    with pytest.raises(AcquireTimeoutError, match=r"held by .* its event loop was blocked"):
        asyncio.run(main())


class TestExplanation:
    @staticmethod
    def explained(stalls: Stalls, error: BackendUnavailableError, server: Server) -> str:
        now = now_seconds()
        stalls.explain(error, Attempt(now - 3, 3, now), server)
        return str(error)

    @pytest.mark.parametrize(
        ("load", "server", "blames_process", "is_outage"),
        [
            (Load(False, 0.1, 200), Server.RESPONDING, False, True),
            (Load(False, 0.1, 200), Server.UNKNOWN, False, True),
            (Load(True, 1.0, 3), Server.UNKNOWN, False, True),
            (Load(True, 1.0, 200), Server.UNKNOWN, True, True),
            (Load(True, 1.0, 200), Server.RESPONDING, True, False),
            (Load(True, 1.0, 3), Server.RESPONDING, True, False),
            (Load(True, 0.2, 200, lag_seconds=0.1), Server.RESPONDING, True, False),
        ],
    )
    def test_an_overload_is_named_only_if_it_can_explain_the_timeout(
        self,
        load: Load,
        server: Server,
        blames_process: bool,
        is_outage: bool,
        monkeypatch: pytest.MonkeyPatch,
    ) -> None:
        stalls = Stalls()
        monkeypatch.setattr(stalls, "load", lambda: load)
        error = timed_out("no response")
        text = self.explained(stalls, error, server)
        assert text.startswith("no response")  # A responding server may still hold back writes.
        assert ("overloaded" in text) is blames_process
        assert has_reason(error, "stall") is not is_outage

    @pytest.mark.parametrize("load", [Load(True, 1.0, 2), Load(True, 1.0, 200)])
    def test_a_greenlet_is_a_possible_cause_of_a_pause(self, load: Load) -> None:
        assert "greenlet" in str(Pause(3, 0, load))

    def test_a_pause_explains_a_timeout_but_no_other_error(self) -> None:
        stalls = Stalls()
        stalls.heartbeat_sleeps(-3)
        text = self.explained(stalls, timed_out("no response"), Server.UNKNOWN)
        assert text.startswith("a request timed out, because this process was frozen for")
        refused = BackendUnavailableError("refused")
        assert self.explained(stalls, refused, Server.UNKNOWN) == "refused"

    def test_a_pause_does_not_hide_an_outage_that_began_earlier(self) -> None:
        stalls = Stalls()
        stalls.heartbeat_sleeps(-3)
        text = self.explained(stalls, timed_out("no response"), Server.DOWN)
        assert text.startswith(
            "no response. The cause may also lie in the client: this process was"
        )

    def test_a_long_wait_in_a_queue_is_no_stall(self) -> None:
        error = timed_out("no response")
        attempt = Attempt(asked_at=0, timeout_seconds=1, ended_at=9)
        assert attempt.due_at(error) == 1
        record_deadline(error, 9)
        assert attempt.due_at(error) == 9

    def test_it_takes_late_wake_ups_at_two_times_to_show_an_overload(self) -> None:
        stalls = Stalls()
        now = now_seconds()
        for woke_at, is_overloaded in [(now - 1, False), (now - 0.99, False), (now, True)]:
            stalls.caller_woke(woke_at - 0.1, woke_at)
            assert stalls.load().is_overloaded is is_overloaded

    def test_callers_that_delay_each_other_show_no_overload(self) -> None:
        stalls = Stalls()
        due_at = now_seconds() - 1
        for number in range(1000):
            stalls.caller_woke(due_at, due_at + number / 1000)
        assert not stalls.is_busy()

    def test_an_old_lag_shows_no_overload(self) -> None:
        stalls = Stalls()
        for age_seconds in (62, 61, 60):
            stalls.caller_woke(now_seconds() - age_seconds - 0.1, now_seconds() - age_seconds)
        assert not stalls.is_busy()

    def test_the_load_is_the_share_of_the_time_that_the_process_has_computed(self) -> None:
        began_at = now_seconds()
        stalls = Stalls()
        cpu_seconds = time.process_time()
        while time.process_time() < cpu_seconds + 0.2:
            pass
        cores = stalls.load().cores
        assert 0.19 / max(SAMPLE_SECONDS, now_seconds() - began_at) <= cores
        assert cores <= (time.process_time() - cpu_seconds + 0.1) / SAMPLE_SECONDS
