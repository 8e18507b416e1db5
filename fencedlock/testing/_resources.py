"""The resources of a worker's tests, and the rule that a test holds them or fails.

1. A test acquires its resources when ``pytest_runtest_protocol`` begins: :meth:`Resources.turn`.
2. Its fixtures and its body start only if it holds everything that it needs at that moment, however
   it came to need it and whoever runs it: :meth:`Resources.ensure_ready`.
3. After its teardown, the server confirms each resource, or else the test gets an error. The
   release is the confirmation, unless the resource stays held for the next test.

A resource that is missing in step 2 is not acquired then, because acquiring it out of order could
deadlock.
"""

import os
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import pytest

from fencedlock._platform.clock import Deadline
from fencedlock._sync.semaphore import Permit
from fencedlock.errors import AcquireTimeoutError, WouldDeadlockError
from fencedlock.testing._guards import Guards
from fencedlock.testing._held import Held, NotHeld
from fencedlock.testing._loans import Loan, borrow
from fencedlock.testing._locks import OUTAGE_SECONDS, label_of
from fencedlock.testing._needs import (
    MARK_ERRORS,
    Need,
    Pool,
    Scopes,
    in_order,
    is_skipped,
    needs_of,
    values_used_by,
)
from fencedlock.testing._pytest_internals import is_run_elsewhere, requesting_test
from fencedlock.testing._worker import Worker


@dataclass
class _Turn:
    """The test that this worker is running."""

    item: pytest.Item
    pid: int = field(default_factory=os.getpid)
    """The process that holds the resources. With ``--forked``, the test runs in its child."""
    needs: list[Need] = field(default_factory=list)
    """What the test has asked for."""
    lasting: list[Need] = field(default_factory=list)
    """What its class and module need until their teardown."""
    attempts: int = 0
    refusal: NotHeld | None = None
    """Why the current attempt can't run."""
    is_refused: bool = False
    """Whether that refusal has been raised. A test may be skipped before."""
    released: list[Held] = field(default_factory=list)


class Resources:
    """Acquires, checks and releases the resources of one test at a time."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._guards = Guards()
        self._turn: _Turn | None = None
        self._turn_mutex = threading.Lock()
        """Held during a turn, because another plugin may run tests in several threads."""
        self._held: dict[str | Pool, Held] = {}
        self._given_up: dict[Pool, object] = {}
        """For each pool, the node in which a wait has failed. Its other tests do not wait again."""
        self._scopes: Scopes | None = None

    @property
    def current_test(self) -> pytest.Item | None:
        """The test whose turn it is, or None."""
        return None if self._turn is None else self._turn.item

    def guard(self, item: pytest.Item) -> None:
        """If the test needs resources, keep it from running before its turn."""
        if item.get_closest_marker("fencedlock") or needs_of(item):
            self._guards.add(item, partial(_out_of_turn, item))

    @contextmanager
    def turn(self, item: pytest.Item, next_item: pytest.Item | None) -> Iterator[None]:
        """Hold the resources of a test while its fixtures and its body run.

        If another test is running already, this test gets no turn, and therefore no resources.
        """
        if not self._turn_mutex.acquire(blocking=False):
            yield
            return
        try:
            turn = self._turn = _Turn(item)
            try:
                self._begin(turn)
                yield
            finally:
                self._release_all_but(self._kept_between(item, next_item))
            self._report_losses(turn)
            if next_item is not None and self._worker.has_other_worker_stopped():
                item.session.shouldstop = item.session.shouldstop or "another worker has stopped"
        finally:
            self._turn = None
            self._turn_mutex.release()

    # --- before the test

    def _begin(self, turn: _Turn) -> None:
        item = turn.item
        was_guarded = item in self._guards
        self._guards.remove(item)
        if is_skipped(item):
            return
        self._scopes = self._scopes or Scopes(item.session.items)
        try:
            turn.lasting = self._scopes.needs_around(item)
            needs = needs_of(item)
        except MARK_ERRORS as error:
            turn.refusal = _not_acquired(error)
            return
        if needs and not was_guarded and is_run_elsewhere(item):
            turn.refusal = _out_of_turn(item)  # it has run already, and got its marker meanwhile
            return
        turn.needs = needs
        self._acquire(turn)

    def _acquire(self, turn: _Turn) -> None:
        """Acquire what is missing. An error is kept until pytest can report it."""
        turn.refusal = None
        turn.is_refused = False
        # A test can use an earlier test's value without naming its fixture.
        earlier_loans = [held for held in self._held.values() if held.need.pool]
        try:
            for need in in_order([*turn.lasting, *turn.needs]):
                self._take(need, turn.item)
            for loan in earlier_loans:
                loan.check()
            self._ensure_all_held()
        except MARK_ERRORS as error:
            turn.refusal = _not_acquired(error)
        except NotHeld as loss:
            turn.refusal = loss

    def _take(self, need: Need, item: pytest.Item) -> Held:
        if need.key in self._held:
            return self._held[need.key]
        if need.pool is None:
            lock = self._worker.hold(
                need.name, need.permit_request, need.timeout, label=label_of(item)
            )
            held = Held(need, lock)
        else:
            held = self._loan_for(need, need.pool, item)
        self._held[need.key] = held
        return held

    def _loan_for(self, need: Need, pool: Pool, item: pytest.Item) -> Loan:
        node = pool.node_around(item)
        if node is not item and self._given_up.get(pool) is node:
            need = need._replace(timeout=0)
        try:
            return self._borrow(need, item)
        except AcquireTimeoutError, WouldDeadlockError:
            self._given_up[pool] = node
            raise

    def _borrow(self, need: Need, item: pytest.Item) -> Loan:
        worker = self._worker
        permit = worker.new_lock(need.name, need.permit_request, label_of(item))
        assert isinstance(permit, Permit)
        try:
            return borrow(worker.client, need, permit, item)
        except WouldDeadlockError:
            if not worker.is_in_run():
                raise
        # The maker of a shared fixture may keep its value until this worker has left the run.
        worker.leave()
        try:
            return borrow(worker.client, need, permit, item)
        finally:
            worker.join()

    # --- during the test

    def begin_attempt(self, item: pytest.Item) -> None:
        """Raise NotHeld unless the test's fixtures may be set up."""
        turn = self._turn_of(item)
        if turn is not None:
            turn.attempts += 1
            if turn.attempts > 1 and turn.needs and turn.pid == os.getpid():
                self._acquire(turn)  # a plugin is running the test again
        self.ensure_ready(item)

    def begin_body(self, item: pytest.Item) -> None:
        """Raise NotHeld unless the test's body may start."""
        self.ensure_ready(item)
        turn = self._turn_of(item)
        if turn is None or turn.pid != os.getpid():
            return
        # A fixture may have flushed the server. What outlasts this test was confirmed before the
        # test began, and a second request for it is needed at the end.
        lasting = {need.key for need in turn.lasting}
        own = [need for need in turn.needs if need.scope == "function" and need.key not in lasting]
        try:
            for held in self._one_lock_for_each(own):
                held.check()
            self._ensure_all_held()
        except NotHeld as loss:
            turn.refusal = loss
            turn.is_refused = True
            raise

    def ensure_ready(self, item: pytest.Item) -> None:
        """Raise NotHeld unless the test has acquired everything that it needs now."""
        turn = self._turn_of(item)
        if turn is not None and turn.refusal is not None:
            turn.is_refused = True
            raise turn.refusal
        try:
            needs = needs_of(item)
        except MARK_ERRORS as error:
            raise _not_acquired(error) from None
        if turn is None and needs and item in self._guards:
            raise _out_of_turn(item)
        missing = [need for need in needs if turn is None or not self._has(need)]
        if missing:
            raise NotHeld(
                f"fencedlock: this test does not hold {_names_of(missing)}, because its markers "
                "changed after it had begun. Apply the fencedlock marker with a decorator, with "
                "pytestmark or in pytest_collection_modifyitems"
            )

    def end_phase(
        self, report: pytest.TestReport, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> None:
        """Make a report a failure if the test lacks a resource. An xfail marker would hide that."""
        if turn := self._turn_of(item):
            turn.needs += [need for need in values_used_by(item) if need not in turn.needs]
        if report.failed:
            return
        if call.excinfo is not None and isinstance(call.excinfo.value, NotHeld):
            _fail(report, call.excinfo.value)
        elif report.when == "call":
            try:
                self.ensure_ready(item)  # the body may have applied a marker
            except NotHeld as error:
                _fail(report, error)

    def choose(self, need: Need, request: pytest.FixtureRequest) -> str:
        """Return the name of the lock whose value this ``one_of`` fixture gets."""
        item = requesting_test(request)
        turn = self._turn_of(item)
        if turn is None:
            raise _out_of_turn(item, [need])
        if need.key not in self._held and turn.pid != os.getpid():
            raise NotHeld(
                f"fencedlock: a test that runs in a forked process can't get a value of "
                f"{need.resource} from getfixturevalue(): make the fixture an argument of the test"
            )
        loan = self._take(need, item)
        assert isinstance(loan, Loan)
        return loan.use(request)

    def _turn_of(self, item: pytest.Item) -> _Turn | None:
        turn = self._turn
        return turn if turn is not None and turn.item is item else None

    def _has(self, need: Need) -> bool:
        held = self._held.get(need.key)
        return held is not None and held.satisfies(need)

    def _ensure_all_held(self) -> None:
        for held in self._held.values():
            held.ensure_held()

    def _one_lock_for_each(self, needs: Iterable[Need]) -> Collection[Held]:
        """Return one held lock for each resource. With ``permits=``, a resource has two locks."""
        held = [self._held[need.key] for need in in_order(needs) if need.key in self._held]
        return {each.need.resource: each for each in held}.values()

    # --- after the test

    def release_unused(self) -> None:
        """Release everything that no fixture uses, because the worker's last test is ending."""
        self._release_all_but(set())

    def _kept_between(self, item: pytest.Item, next_item: pytest.Item | None) -> set[str | Pool]:
        if next_item is None or self._scopes is None:
            return set()
        return self._scopes.kept_between(item, next_item)

    def _release_all_but(self, kept: set[str | Pool]) -> None:
        for key, held in reversed([*self._held.items()]):
            if key not in kept and not held.is_used():
                del self._held[key]
                held.release()
                if self._turn is not None:
                    self._turn.released.append(held)

    def _report_losses(self, turn: _Turn) -> None:
        """Add an error to the test's reports unless the server confirms all of its resources."""
        if turn.is_refused:
            return
        call = pytest.CallInfo.from_call(
            partial(self._confirm, turn), "teardown", reraise=KeyboardInterrupt
        )
        if call.excinfo is not None:
            report = pytest.TestReport.from_item_and_call(turn.item, call)
            turn.item.ihook.pytest_runtest_logreport(report=report)

    def _confirm(self, turn: _Turn) -> None:
        deadline = Deadline(OUTAGE_SECONDS)
        for held in turn.released:
            held.confirm_release(deadline)
        for held in self._one_lock_for_each(turn.needs):
            held.confirm()
        self._ensure_all_held()


def _fail(report: pytest.TestReport, error: NotHeld) -> None:
    report.outcome = "failed"
    report.longrepr = error.msg
    vars(report).pop("wasxfail", None)


def _not_acquired(error: Exception) -> NotHeld:
    return NotHeld(f"this test did not get its resources: {error}")


def _out_of_turn(item: pytest.Item, needs: Iterable[Need] = ()) -> NotHeld:
    try:
        names = _names_of([*needs, *needs_of(item)])
    except MARK_ERRORS as error:
        return _not_acquired(error)
    return NotHeld(
        f"the fencedlock marker and one_of() can't hold {names} for this test, because another "
        "plugin runs it outside pytest's own sequence of tests, probably concurrently with others. "
        "Turn that plugin off for this test, and use pytest-xdist to run tests in parallel"
    )


def _names_of(needs: Iterable[Need]) -> str:
    return ", ".join(sorted({need.resource for need in needs}))
