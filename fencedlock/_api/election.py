"""Leader election for threads, and the parts that the election for tasks shares with it.

An election is a fair, exclusive lock whose holder has a label. Decision 23 has the reasons.
"""

from __future__ import annotations

import inspect
import logging
import math
import os
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, NoReturn, Self, TypeVar, Unpack
from urllib.parse import quote, unquote

from fencedlock._api.handle import SelfOwned, hurry_releases, seconds_to_wait
from fencedlock._api.locks import Lock
from fencedlock._core.capabilities import Feature
from fencedlock._core.checks import MAX_TTL_SECONDS, checked_seconds
from fencedlock._core.claims import KEPT, LOST, Hold
from fencedlock._core.info import Detail, LockInfo
from fencedlock._core.owners import Owner
from fencedlock._core.waiting import pause_seconds
from fencedlock._errors import (
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
    FencedLockError,
    KindConflictError,
    LockLostError,
    NotOwnedError,
    StaleTokenError,
    WouldDeadlockError,
)
from fencedlock._platform.clock import Deadline
from fencedlock._platform.interrupts import Event
from fencedlock._platform.process import reset_if_forked
from fencedlock._runtime.acquiring import raise_if_client_closed
from fencedlock._runtime.cancellation import Cancellation, subscribe, unsubscribe
from fencedlock._runtime.loss import lost_error
from fencedlock._runtime.notice import NoticeTimer
from fencedlock._runtime.owners import CandidateOwner, current_owner
from fencedlock._token import FencingToken

if TYPE_CHECKING:
    from fencedlock._api.client import Client, LockOptions

logger: logging.Logger = logging.getLogger("fencedlock")

LABEL = "candidate="
"""Marks a holder or a waiter as a candidate. It follows the host, process and thread."""

FULL_LEASE_FRACTION = 5 / 6
"""A grant with less than this share of its lease left is renewed before the term begins."""

LOG_EVERY_SECONDS = 30.0
"""How often a server error that persists is logged."""

_R = TypeVar("_R")

_terms_here: ContextVar[tuple[weakref.ref[TermBase], ...]] = ContextVar("terms", default=())
"""The terms in which the calling code works. Tasks inherit them from the task that starts them."""


@dataclass(frozen=True, slots=True)
class Leader:
    """The current leader of an :class:`Election`."""

    candidate: str
    """The ``candidate`` argument of the leader, or the same as ``holder`` if it gave none."""
    holder: str
    """The host, process and thread of the leader."""
    token: FencingToken
    """The fencing token of its term."""

    @classmethod
    def of(cls, info: LockInfo) -> Leader | None:
        """Return the leader of an election in this state, or None if there is none."""
        if info.holder is None or info.token is None or info.owner in (KEPT, LOST):
            return None
        holder, _, label = info.holder.partition(" ")
        candidate = unquote(label.removeprefix(LABEL))
        return cls(candidate or holder, holder, FencingToken(info.name, info.token))


def find_leader(handle: SelfOwned) -> Leader | None:
    """Ask the server who holds this lock, but not who waits: every candidate may be asking."""
    reset_if_forked()
    settings = handle._settings
    settings.state.raise_if_closed()
    seconds = settings.state.backend.request_timeout_seconds
    info = settings.entry.bound.inspect(seconds, Detail.LOCK_HOLDER)
    return Leader.of(info) if info.kind == "lock" else None


def label_as_candidate(lock: SelfOwned, candidate: str) -> None:
    """Make the later claims of a lock show this candidate to everybody."""
    text = quote(candidate, safe="/:[]=,@", errors="backslashreplace")
    lock._handle_owner.note = f" {LABEL}{text}"


class TermBase(SelfOwned):
    """What the terms of threads and of tasks have in common."""

    _timer: NoticeTimer | None = None
    _is_run = False
    """True if the term belongs to a call of ``run``, which releases it after its function."""
    _entered_by: Owner | None = None
    """The thread or task whose ``with`` statement releases the term."""

    def _prepare(self) -> None:
        super()._prepare()
        self._handle_owner = CandidateOwner(self)

    def ensure_held(self) -> None:
        """Check that this candidate may go on leading. Does no network I/O.

        Raises:
            LockLostError: The lease has ended, or could not be renewed and is about to end.
            NotOwnedError: The term was released.
        """
        super().ensure_held()
        hold = self._held()
        if hold.has_notice:
            raise lost_error(hold)

    def _has_short_lease(self) -> bool:
        """Return True if the lease leaves too little time for a notice, as after a wait."""
        return self.remaining() < FULL_LEASE_FRACTION * self._settings.lease_seconds

    def _start_timer(self) -> None:
        self._timer = NoticeTimer(self._settings.state, self._owned())
        self._timer.start()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.release()

    def _add_to_context(self) -> None:
        terms = {*_held_terms_here(), self}
        _terms_here.set(tuple(map(weakref.ref, terms)))

    def _begin_statement(self) -> None:
        self._entered_by = current_owner()
        self._add_to_context()

    def _tell_to_stop(self) -> None:
        hold = self._hold()
        if hold is not None:
            hold.lost_event().set()

    def _was_deposed(self) -> bool:
        """Return True if the term was ended by something other than its own candidate."""
        hold = self._settings.latest
        return hold is not None and hold.reason != ""

    def _explains(self, error: Exception) -> bool:
        """Return True if the end of this term explains an error, or all errors of a group."""
        hold = self._settings.latest
        if hold is None or not hold.lost_event().is_set():
            return False
        kinds = (LockLostError, StaleTokenError, BackendError)
        _, others = ExceptionGroup("", [error]).split(kinds)
        return others is None

    def _was_refused(self, error: Exception) -> bool:
        """Return True if an error, or each error of a group, says that this term's token is stale.

        A store may learn of a successor before the leader learns of its loss.
        """
        hold = self._settings.latest
        if hold is None:
            return False

        def is_refusal(each: Exception) -> bool:
            return isinstance(each, StaleTokenError) and each.presented == hold.token

        return ExceptionGroup("", [error]).split(is_refusal)[1] is None

    def _refuse_unless_plain(self, needs: Feature, feature: str) -> NoReturn:  # noqa: ARG002
        raise ConfigurationError(f"only RLock, FairLock and Lock have {feature}")

    def __reduce__(self) -> NoReturn:
        raise TypeError("can't pickle a Term: pickle its Election, or its token")


def _held_terms_here() -> list[TermBase]:
    terms = [reference() for reference in _terms_here.get()]
    return [term for term in terms if term is not None and term.owned()]


class Retries:
    """Logs the server errors of a loop that keeps trying, and chooses its pauses."""

    def __init__(self, name: str, report: Callable[[str], object] = logger.warning) -> None:
        self._name = name
        self._report = report
        self.succeeded()

    def succeeded(self) -> None:
        """Forget the failures so far."""
        self._failures = 0
        self._quiet: dict[type[Exception], Deadline] = {}

    def failed(self, error: Exception) -> float:
        """Record a failure, and return the seconds to pause before the next attempt."""
        self._failures += 1
        quiet = self._quiet.get(type(error))
        if quiet is None or not quiet.left():
            self._quiet[type(error)] = Deadline(LOG_EVERY_SECONDS)
            self._report(f"a request for election {self._name!r} failed; retrying: {error}")
        return pause_seconds(self._failures)


def can_pass(error: FencedLockError) -> bool:
    """Return True if the error of a campaign is about the server, whose state may change."""
    return isinstance(error, BackendError | KindConflictError)


class Run:
    """One call of ``run``. There is no mutex, because a signal handler may stop it at any time."""

    def __init__(self) -> None:
        self.pid: int = os.getpid()
        self.stopped: Event = Event()
        self.cancellation: Cancellation = Cancellation()
        self._term: TermBase | None = None

    def adopt(self, term: TermBase) -> None:
        """Make this the term of the call, before the campaign for it begins."""
        term._is_run = True
        self._term = term

    def stop(self) -> None:
        """End the campaign or the pause, or tell the leader's function to return."""
        self.stopped.set()
        self.cancellation.cancel()
        if self._term is not None:
            self._term._tell_to_stop()

    def wake(self) -> None:
        """Stop, because the caller's Cancellation was cancelled."""
        self.stop()


_Term = TypeVar("_Term", bound=TermBase)


class ElectionBase(Generic[_Term]):
    """What the elections for threads and for tasks have in common."""

    _term_class: type[_Term]

    def __init__(
        self,
        name: str,
        *,
        candidate: str = "",
        client: Client | None = None,
        **options: Unpack[LockOptions],
    ) -> None:
        if not isinstance(candidate, str):
            raise TypeError(f"a candidate is a str, not {type(candidate).__name__}")
        self._handle = self._term_class(name, client=client, **options)
        """Checks the arguments and finds the default client. It is never acquired."""
        self.name: str = self._handle.name
        self.candidate: str = candidate
        self._options = options
        self._term: _Term | None = None
        self._runs: set[Run] = set()
        self._resigned_pid: int | None = None
        """The process in which a resignation waits for the next call of ``run``."""

    def _new_term(self) -> _Term:
        term = self._term_class(self.name, client=self._handle._client, **self._options)
        label_as_candidate(term, self.candidate)
        return term

    def _won(self, term: _Term) -> None:
        self._term = term
        term._add_to_context()

    def _callers_holds(self) -> list[Hold]:
        """Return the holds of this name that won't be released while the caller waits."""
        holds = [
            term._hold()
            for term in _held_terms_here()
            if term._is_run or term is self._term or term._entered_by is current_owner()
        ]
        return [each for each in holds if each and each.bound.name == self.name]

    def _raise_if_leading(self, holds: list[Hold], info: LockInfo) -> None:
        """Raise WouldDeadlockError if the server says that one of these holds is the leader's."""
        if any(hold.is_active() and hold.claim_id == info.owner for hold in holds):
            raise WouldDeadlockError(
                f"this code runs as the leader of election {self.name!r}, so its campaign would "
                "wait for itself: use the current term, or end that term first",
                lock=self.name,
                owner=info.owner,
            )

    def _raise_if_closed(self) -> None:
        raise_if_client_closed(self._handle._settings.state, self.name)

    @contextmanager
    def _running(self) -> Iterator[Run]:
        run = Run()
        try:
            self._runs.add(run)
            if self._resigned_pid == run.pid:
                self._resigned_pid = None
                logger.info("election %r: resign() was called before run()", self.name)
                run.stop()
            yield run
        finally:
            self._runs.discard(run)

    def _resign(self) -> _Term | None:
        """Stop all calls of ``run``. Return the term of ``campaign`` that has to be released."""
        pid = os.getpid()
        self._resigned_pid = pid  # first, so that a run that begins right now can't miss it
        for run in self._runs.copy():
            if run.pid == pid:  # a forked child does not have the threads of its parent
                self._resigned_pid = None
                run.stop()
        term = self._term
        if term is None or term._is_run or not term.owned():
            return None
        self._resigned_pid = None
        term._tell_to_stop()
        return term

    def __reduce__(self) -> tuple[Any, ...]:
        client = self._handle._client
        make = partial(type(self), candidate=self.candidate, client=client, **self._options)
        return make, (self.name,)

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def __repr__(self) -> str:
        return f"<{self._handle._package}.{type(self).__name__} {self.name!r}>"


def lock_timeout(seconds: float | None) -> float:
    """Return the ``timeout`` for ``Lock.acquire``, where -1 means no limit."""
    return -1 if seconds is None or seconds in (-1, math.inf) else max(seconds, 0)


def checked_interval(interval: float) -> float:
    """Return the seconds between two requests of an observer. Raises ConfigurationError."""
    return checked_seconds("interval", interval, 0.001, MAX_TTL_SECONDS)


class Term(TermBase, Lock):
    """The time for which a candidate leads, with ``token``, ``lost`` and the rest of a Lock.

    ``lost`` is set when the leader has to stop: after a resignation, after the loss of the lease,
    or when renewals have failed until only a third of the lease is left.
    """

    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, cancel: Cancellation | None = None
    ) -> bool:
        """Do what :meth:`Lock.acquire` does. :meth:`Election.campaign` calls this for you."""
        deadline = Deadline(seconds_to_wait(blocking, timeout))
        while super().acquire(timeout=lock_timeout(deadline.left()), cancel=cancel):
            try:
                if self._has_short_lease():
                    self._fill_lease(deadline.at)
                self._start_timer()
                return True
            except BaseException as error:
                hurry_releases([self], deadline.at)
                with suppress(LockLostError):
                    self.release()
                if not may_campaign_again(error, deadline):
                    raise
        return False

    def release(self, *, keep: float = 0.0) -> None:
        """End the term, unless it was released before.

        Raises:
            LockLostError: The lease had already ended.
        """
        with suppress(NotOwnedError):
            super().release(keep=keep)
        self._stop_timer()

    def __enter__(self) -> Self:  # type: ignore[override]
        try:
            self._entered()
            self._begin_statement()
        except BaseException:  # as in NamedLock.__enter__
            self.release()
            raise
        return self


def may_campaign_again(error: BaseException, deadline: Deadline) -> bool:
    """Return True if a campaign goes on after this error in the first renewal of a grant."""
    if isinstance(error, BackendUnavailableError):
        return deadline.left() > 0
    return isinstance(error, LockLostError)


class Election(ElectionBase[Term]):
    """Makes one of several instances the leader, in the order in which they came.

    Each term has a fencing token. The methods are named after those of etcd's Go client.

    Args:
        name: The name by which the candidates find each other.
        candidate: What the others learn about this instance, such as its address.
        client: The client to use instead of the default client.
        options: The other arguments of :class:`RLock`. Callbacks receive the :class:`Term`.
    """

    _term_class = Term

    def campaign(self, timeout: float | None = None, *, cancel: Cancellation | None = None) -> Term:
        """Wait until this candidate leads, for a single term.

        Args:
            timeout: The longest wait in seconds. 0 makes one attempt, and None waits for ever.
            cancel: Lets another thread end the wait.

        Returns:
            The term. ``with election.campaign() as term:`` releases it at the end.

        Raises:
            AcquireTimeoutError: Another candidate still leads after ``timeout``.
            AcquireCancelledError: The wait was cancelled, or the client was closed.
            WouldDeadlockError: The caller already leads this election, and gave no timeout.
            BackendError: The server refuses or stays unreachable. Only :meth:`run` retries then.
        """
        term = self._new_term()
        self._campaign(term, lock_timeout(timeout), cancel)
        return term

    def _campaign(self, term: Term, timeout: float, cancel: Cancellation | None) -> None:
        holds = self._callers_holds()
        if holds and timeout == -1:
            self._raise_if_leading(holds, term.info())
        if not term.acquire(timeout=timeout, cancel=cancel):
            raise term._not_in_time(timeout)
        self._won(term)

    def run(
        self, function: Callable[[Term], _R], *, cancel: Cancellation | None = None
    ) -> _R | None:
        """Stay a candidate, and call a function in each term that this candidate wins.

        Server errors are logged and retried for as long as they last. After a lost term, or a
        StaleTokenError for the term's token, the candidate campaigns again. The call ends when the
        function returns or raises for a reason of its own, and on :meth:`resign`.

        Args:
            function: The work of the leader. It has to return when ``term.lost`` is set.
            cancel: Does what :meth:`resign` does, but only for this call.

        Returns:
            The result of the function, or None after a resignation while it did not lead.

        Raises:
            AcquireCancelledError: The client was closed, or the campaign was cancelled.
            WouldDeadlockError: The caller already leads this election.
            ConfigurationError: The function is a coroutine function or a generator.
        """
        cancel = cancel or Cancellation()
        refusals = Retries(self.name)
        with self._running() as run:
            try:
                subscribe(cancel, run)
                cancel.raise_if_cancelled(self.name)
                while (term := self._next_term(run)) is not None:
                    try:
                        with term:
                            if run.stopped.is_set() or cancel.cancelled:
                                break
                            result = _finished(function(term))
                        if not term._was_deposed():
                            return result
                    except Exception as error:
                        if term._was_refused(error):  # a store may refuse each term, too
                            run.stopped.wait(refusals.failed(error))
                        elif not term._explains(error):
                            raise
            finally:
                unsubscribe(cancel, run)
        cancel.raise_if_cancelled(self.name)
        return None

    def _next_term(self, run: Run) -> Term | None:
        """Campaign through all server errors. Return None if the run is stopped first."""
        retries = Retries(self.name)
        while not run.stopped.is_set():
            try:
                term = self._new_term()
                run.adopt(term)
                self._campaign(term, -1, run.cancellation)
                return term
            except FencedLockError as error:
                if run.stopped.is_set():
                    break
                self._raise_if_closed()
                if not can_pass(error):
                    raise
                run.stopped.wait(retries.failed(error))
        return None

    def resign(self) -> None:
        """Set ``term.lost`` and end :meth:`run`. Any thread or a signal handler may call this.

        A term of :meth:`campaign` is released now, and a term of :meth:`run` when its function has
        returned. If there is neither a term nor a run to end, the next ``run`` returns at once.

        Raises:
            LockLostError: The lease of a term of :meth:`campaign` had already ended.
        """
        term = self._resign()
        if term is not None:
            term.release()

    def leader(self) -> Leader | None:
        """Ask the server who leads.

        Returns:
            The leader, or None if there is none.

        Raises:
            BackendError: The server refuses or does not respond.
        """
        return find_leader(self._handle)

    def observe(self, interval: float = 0.1) -> Iterator[Leader | None]:
        """Yield the current leader and then each change, with None for a vacancy.

        Server errors are logged and retried, and nothing is yielded while they last.

        Args:
            interval: The seconds between two requests. A shorter term may be missed.

        Raises:
            ConfigurationError: The interval is not valid, or the client was closed.
        """
        seconds = checked_interval(interval)
        retries = Retries(self.name)
        known = object()
        while True:
            try:
                leader = self.leader()
            except BackendError as error:
                time.sleep(max(seconds, retries.failed(error)))
                continue
            retries.succeeded()
            if leader != known:
                known = leader
                yield leader
            time.sleep(seconds)


def _finished(result: _R) -> _R:
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
        raise ConfigurationError(
            "the body of this function would run after its term: pass a plain function, or use "
            "fencedlock.asyncio.Election"
        )
    return result
