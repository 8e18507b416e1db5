"""The ``Acquisition`` loop, driven step by step with a fake clock."""

# ruff: noqa: ARG002 - the driver implements abstract methods

import math
import types
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

import fencedlock
from fencedlock._base.handle import handle_of
from fencedlock._core import claims
from fencedlock._core.claims import Claim
from fencedlock._core.responses import Busy, ClaimResponse, Gone, Grant, Waiting
from fencedlock._platform.wakeup import Wakeup
from fencedlock._runtime.callers.owners import current_owner
from fencedlock._runtime.claims import acquiring
from fencedlock._runtime.claims.acquiring import Acquisition
from fencedlock._runtime.claims.withdrawing import stop_waiting
from fencedlock._runtime.holds.handle_record import HandleRecord
from fencedlock._runtime.state import client_state
from fencedlock._transport import retries
from fencedlock._transport.failures import record_deadline
from fencedlock._transport.retries import GRACE_SECONDS, MIN_REQUEST_SECONDS, SLOW_SECONDS
from fencedlock.errors import BackendError, BackendUnavailableError
from tests.support.claims import LEASE_SECONDS
from tests.support.fixture_types import Connect

OUTAGE_SECONDS = 50.0
REQUEST_SECONDS = 50.0
PAUSE_SECONDS = 0.25
KEEPALIVE_SECONDS = LEASE_SECONDS / 3


@dataclass
class Send:
    join: bool
    timeout_at: float


@dataclass
class Sleep:
    """A sleep in the queue of the server."""

    until: float


@dataclass
class Pause:
    """A sleep during which no notification can arrive."""

    until: float


Step = Send | Sleep | Pause
Outcome = ClaimResponse | Exception | None


@types.coroutine
def ask_the_test(step: Step) -> Generator[Step, Any, Any]:
    return (yield step)


class Driver(Acquisition):
    """Suspends at each request and each sleep. The test supplies the outcome and the time."""

    claim: Claim
    """The latest claim."""
    entered_with: Grant | None = None

    def __init__(self, record: HandleRecord, timeout_seconds: float) -> None:
        super().__init__(record, current_owner(), timeout_seconds, "")
        self.now = 0.0
        self.keepalives: list[float] = []
        self.logs: list[float] = []
        self.steps = self.run()

    def step(self, now: float, outcome: Outcome = None) -> Step:
        """Resume at time ``now`` with the outcome of the last step, and return the next step."""
        self.now = now
        is_error = isinstance(outcome, Exception)
        resume: Callable[[Any], Step] = self.steps.throw if is_error else self.steps.send
        return resume(outcome)

    def end(self, now: float, outcome: Outcome = None) -> Grant | None:
        """Return the grant with which the acquisition ends, or None if it times out."""
        with pytest.raises(StopIteration) as stopped:
            self.step(now, outcome)
        assert stopped.value.value is (self.entered_with is not None)
        return self.entered_with

    def enter(self, _settings: HandleRecord, claim: Claim, grant: Grant, _slot: object) -> bool:
        self.entered_with = grant
        self.state.unregister(claim)
        return True

    def raise_if_ended(self) -> None:
        pass

    async def pause(self, seconds: float) -> None:
        raise AssertionError("the client has no unfinished release")

    async def stop_at_exit(self) -> None:
        raise AssertionError("the process is not exiting")

    def is_listening(self) -> bool:
        return True

    def joins_at_once(self, claim: Claim) -> bool:
        return False

    async def listen(self, claim: Claim, timeout_seconds: float) -> None:
        raise AssertionError

    async def send(self, claim: Claim, join: bool, timeout_seconds: float) -> ClaimResponse:
        response: ClaimResponse = await ask_the_test(Send(join, self.now + timeout_seconds))
        return response

    def prepare_to_sleep(self, claim: Claim) -> None:
        claim.sleeps_on(Wakeup())

    async def sleep(self, claim: Claim, seconds: float, *, at_server: bool) -> None:
        until = self.now + seconds
        await ask_the_test(Sleep(until) if at_server else Pause(until))

    def keep_alive(self, claim: Claim) -> None:
        self.keepalives.append(self.now)

    def log_holder(self, claim: Claim, inherited: object) -> None:
        self.logs.append(self.now)

    async def call(self, function: Callable[..., object], claim: Claim) -> None:
        raise AssertionError

    async def withdraw(self, claim: Claim) -> None:
        self.withdraw_after_error(claim, None)

    def withdraw_after_error(self, claim: Claim, error: BaseException | None) -> None:
        stop_waiting(self.state, claim)
        self.state.unregister(claim)


Begin = Callable[..., Driver]


@pytest.fixture
def begin(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> Iterator[Begin]:
    """A function that begins an acquisition, which sends its first request at the time 0."""
    client = connect("memory://", ttl=LEASE_SECONDS, outage_timeout=OUTAGE_SECONDS)
    drivers: list[Driver] = []
    for module in (acquiring, client_state):
        monkeypatch.setattr(module, "now_seconds", lambda: drivers[-1].now if drivers else 0.0)
    monkeypatch.setattr(claims, "TRUSTED_FRACTION", 1.0)
    monkeypatch.setattr(retries, "pause_seconds", lambda _: PAUSE_SECONDS)
    monkeypatch.setattr(client_state.ClientState, "request_seconds", lambda *_: REQUEST_SECONDS)
    monkeypatch.setattr(client._state.stalls, "is_busy", lambda: False)
    lock = fencedlock.FairLock("x", client=client)

    def make(timeout: float = math.inf) -> Driver:
        driver = Driver(handle_of(lock).record, timeout)
        drivers.append(driver)
        monkeypatch.setattr(acquiring, "make_hold", driver.enter)
        assert isinstance(driver.step(0), Send)
        return driver

    yield make
    for driver in drivers:
        driver.steps.close()
    monkeypatch.undo()


@pytest.fixture
def no_keepalives(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keepalives never become due, so that they add no steps."""
    monkeypatch.setattr(Claim, "first_keepalive_at", math.inf)


without_keepalives = pytest.mark.usefixtures("no_keepalives")


def queued(at: float, *, recheck_at: float = 100.0) -> Waiting:
    return Waiting(at, 5, recheck_at)


def test_a_grant_ends_the_loop(begin: Begin) -> None:
    grant = (7, 9.0, False, False)
    assert begin().end(0, grant) == grant


def test_a_busy_response_ends_a_nonblocking_acquire(begin: Begin) -> None:
    driver = begin(timeout=0)
    assert driver.end(0, Busy()) is None
    assert not driver.claim.may_exist


def test_a_blocking_acquire_joins_the_queue_after_a_busy_response(begin: Begin) -> None:
    assert begin(timeout=8).step(0, Busy()) == Send(join=True, timeout_at=8)


def test_a_claim_with_a_lost_request_may_exist_despite_a_busy_response(begin: Begin) -> None:
    driver = begin(timeout=0)
    driver.claim.backend_state = types.SimpleNamespace(unanswered=True)
    assert driver.end(0, Busy()) is None
    assert driver.claim.may_exist


@without_keepalives
def test_a_queued_claim_sleeps_until_its_timeout(begin: Begin) -> None:
    driver = begin(timeout=4)
    assert driver.step(0, queued(0)) == Sleep(4)
    assert driver.step(3.75) == Sleep(4)
    assert driver.end(4) is None
    assert driver.claim.closed


@without_keepalives
def test_a_waiter_polls_when_the_holders_lease_may_have_expired(begin: Begin) -> None:
    driver = begin()
    assert driver.step(0, queued(0, recheck_at=3)) == Sleep(3)
    assert driver.step(3) == Send(join=True, timeout_at=3 + REQUEST_SECONDS)
    assert driver.step(3, queued(3)) == Sleep(SLOW_SECONDS)


def test_a_waiter_polls_after_request_poll(begin: Begin) -> None:
    driver = begin()
    driver.step(0, queued(0))
    driver.claim.request_poll()
    assert isinstance(driver.step(1), Send)
    assert not driver.claim.must_poll


def test_a_notification_ends_the_sleep(begin: Begin) -> None:
    driver = begin()
    driver.step(0, queued(0))
    driver.claim.notified(6, abandoned=True, now=1.0)
    assert driver.end(1) == (6, LEASE_SECONDS, True, True)


def test_a_notification_before_the_response_skips_the_sleep(begin: Begin) -> None:
    driver = begin()
    driver.claim.notified(6, abandoned=False, now=0.0)
    assert driver.end(0, queued(0)) == (6, LEASE_SECONDS, False, True)


def test_keepalives_are_scheduled_only_when_the_first_is_due(begin: Begin) -> None:
    driver = begin()
    assert driver.step(0, queued(0)) == Sleep(KEEPALIVE_SECONDS)
    assert driver.step(KEEPALIVE_SECONDS) == Sleep(SLOW_SECONDS)
    assert driver.step(2 * KEEPALIVE_SECONDS) == Sleep(SLOW_SECONDS)
    assert driver.keepalives == [KEEPALIVE_SECONDS]


@without_keepalives
def test_a_long_wait_is_logged_once(begin: Begin) -> None:
    driver = begin()
    assert driver.step(0, queued(0)) == Sleep(SLOW_SECONDS)
    assert driver.step(SLOW_SECONDS) == Sleep(100)
    assert driver.step(3 * SLOW_SECONDS) == Sleep(100)
    assert driver.logs == [SLOW_SECONDS]


@without_keepalives
def test_a_long_wait_is_measured_from_the_first_request(begin: Begin) -> None:
    assert begin().step(KEEPALIVE_SECONDS, queued(0)) == Sleep(SLOW_SECONDS)


def test_a_claim_dropped_from_the_queue_is_replaced(begin: Begin) -> None:
    driver = begin()
    first = driver.claim
    driver.step(0, queued(0, recheck_at=1))
    driver.step(1)
    assert isinstance(driver.step(1, Gone()), Send)
    assert first.closed
    assert not first.may_exist
    assert driver.claim.id != first.id


def test_a_gone_response_to_an_unqueued_claim_raises_backend_error(begin: Begin) -> None:
    with pytest.raises(BackendError, match="unexpectedly reported"):
        begin().step(0, Gone())


@pytest.mark.parametrize("timeout", [0, 4, 60])
def test_a_grant_that_has_expired_without_a_response_is_not_reported_as_busy(
    timeout: float, begin: Begin
) -> None:
    driver = begin(timeout=timeout)
    first = driver.claim
    first.backend_state = types.SimpleNamespace(unanswered=True)
    assert isinstance(driver.step(5, Gone()), Send)
    assert driver.claim.id != first.id


def test_an_unavailable_server_is_retried_until_the_timeout(begin: Begin) -> None:
    error = BackendUnavailableError("gone")
    driver = begin(timeout=4)
    assert driver.step(0, error) == Pause(PAUSE_SECONDS)
    assert driver.step(0.5) == Send(join=False, timeout_at=4)
    assert driver.step(3.875, error) == Pause(4)
    with pytest.raises(BackendUnavailableError) as caught:
        driver.step(4)
    assert caught.value is error


class TestRequestThatOutlastsTheTimeout:
    @pytest.fixture
    def driver(self, begin: Begin, monkeypatch: pytest.MonkeyPatch) -> Driver:
        """An acquisition with a short timeout, whose server keeps responding to others."""
        driver = begin(timeout=0.75)
        monkeypatch.setattr(driver.state.backend, "responded_at", lambda _server: driver.now)
        return driver

    def test_it_is_repeated_if_the_server_has_responded(self, driver: Driver) -> None:
        step = driver.step(1, BackendUnavailableError("late"))
        assert step == Send(join=False, timeout_at=1 + MIN_REQUEST_SECONDS)
        assert not driver.state.outage.since
        assert driver.end(1.25, Busy()) is None

    def test_its_error_is_raised_if_the_repeats_fail_too(self, driver: Driver) -> None:
        assert isinstance(driver.step(1, BackendUnavailableError("late")), Send)
        assert isinstance(driver.step(1.5, BackendUnavailableError("late")), Send)
        with pytest.raises(BackendUnavailableError, match="lock 'x': too late"):
            driver.step(2.25, BackendUnavailableError("too late"))
        assert driver.state.outage.since

    def test_it_is_not_repeated_if_a_notification_has_granted_the_lock(
        self, driver: Driver
    ) -> None:
        driver.step(0, queued(0, recheck_at=0.5))
        assert isinstance(driver.step(0.5), Send)
        driver.state.notify(driver.claim.id, 1000, abandoned=False)
        assert driver.end(1, BackendUnavailableError("late")) is not None

    def test_it_is_not_repeated_after_an_earlier_failure(self, driver: Driver) -> None:
        assert isinstance(driver.step(0.25, BackendUnavailableError("refused")), Pause)
        assert isinstance(driver.step(0.5), Send)
        with pytest.raises(BackendUnavailableError):
            driver.step(1, BackendUnavailableError("late"))

    def test_it_is_repeated_only_once_if_the_server_is_silent(self, begin: Begin) -> None:
        driver = begin(timeout=0.75)
        assert driver.step(1, BackendUnavailableError("late")) == Send(False, 1 + GRACE_SECONDS)
        assert not driver.state.outage.since
        with pytest.raises(BackendUnavailableError):
            driver.step(1 + GRACE_SECONDS, BackendUnavailableError("late"))

    def test_it_is_repeated_only_once_long_after_the_timeout(self, driver: Driver) -> None:
        now = 0.75 + GRACE_SECONDS
        error = BackendUnavailableError("late")
        record_deadline(error, now)  # It has waited in a queue.
        assert driver.step(now, error) == Send(False, now + GRACE_SECONDS)
        with pytest.raises(BackendUnavailableError):
            driver.step(now + GRACE_SECONDS, BackendUnavailableError("late"))

    def test_a_busy_process_repeats_it_once_after_the_grace(
        self, driver: Driver, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(driver.state.stalls, "is_busy", lambda: True)
        now = 0.75
        for until in [1.75, 3.75]:
            assert driver.step(now, BackendUnavailableError("late")) == Send(False, until)
            assert not driver.state.outage.since
            now = until
        with pytest.raises(BackendUnavailableError):
            driver.step(now, BackendUnavailableError("late"))

    def test_a_busy_process_repeats_it_only_once_if_the_server_is_silent(
        self, begin: Begin, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        driver = begin(timeout=0.75)
        monkeypatch.setattr(driver.state.stalls, "is_busy", lambda: True)
        assert driver.step(0.75, BackendUnavailableError("late")) == Send(False, 1.75)
        with pytest.raises(BackendUnavailableError):
            driver.step(1.75, BackendUnavailableError("late"))

    def test_a_caller_that_has_stood_still_repeats_it_once(self, begin: Begin) -> None:
        driver = begin(timeout=0.75)
        assert isinstance(driver.step(1000, BackendUnavailableError("late")), Send)
        with pytest.raises(BackendUnavailableError):
            driver.step(2000, BackendUnavailableError("late"))


def test_a_slow_server_gets_more_time_for_each_repeat_until_the_usual_timeout(
    begin: Begin, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = begin()
    monkeypatch.setattr(driver.state, "outage_timeout", MIN_REQUEST_SECONDS)
    monkeypatch.setattr(driver.state, "time_rule", retries.TimeRule(driver.state.stalls, 0.5))
    monkeypatch.setattr(driver.state.backend, "responded_at", lambda _server: driver.now)
    assert driver.step(0, Busy()) == Send(join=True, timeout_at=0.5)
    now = 0.5
    for seconds in [1, 2, 4, 8, 16, 32, REQUEST_SECONDS, REQUEST_SECONDS]:
        step = driver.step(now, BackendUnavailableError("late"))
        assert step == Send(join=True, timeout_at=now + seconds)
        assert not driver.state.outage.since
        now += seconds
    with pytest.raises(BackendUnavailableError):
        driver.step(now, BackendUnavailableError("late"))
    assert driver.state.outage.since


def test_acquire_without_a_timeout_retries_until_outage_timeout(begin: Begin) -> None:
    driver = begin()
    driver.step(0, BackendUnavailableError("gone"))
    assert driver.step(1) == Send(join=False, timeout_at=OUTAGE_SECONDS)
    with pytest.raises(BackendUnavailableError):
        driver.step(OUTAGE_SECONDS, BackendUnavailableError("gone"))


def test_a_response_resets_the_outage_timeout(begin: Begin) -> None:
    driver = begin()
    driver.step(0, BackendUnavailableError("gone"))
    driver.step(4)
    assert driver.step(4, Busy()) == Send(join=True, timeout_at=4 + REQUEST_SECONDS)
    driver.step(4.5, BackendUnavailableError("gone"))
    assert driver.step(5) == Send(join=True, timeout_at=4 + OUTAGE_SECONDS)


def test_a_nonblocking_acquire_does_not_retry_an_unavailable_server(begin: Begin) -> None:
    with pytest.raises(BackendUnavailableError):
        begin(timeout=0).step(2, BackendUnavailableError("gone"))


def test_acquire_raises_the_error_of_the_last_request_not_cut_short(begin: Begin) -> None:
    driver = begin(timeout=1)
    assert isinstance(driver.step(0, BackendUnavailableError("refused")), Pause)
    assert isinstance(driver.step(0.3), Send)
    assert isinstance(driver.step(0.6, BackendUnavailableError("loading")), Pause)
    assert isinstance(driver.step(0.9), Send)
    with pytest.raises(BackendUnavailableError, match="loading"):
        driver.step(1.0, BackendUnavailableError("late"))
