"""Keeps a lock for the executor jobs that its task has stopped awaiting.

Cancelling the await of a job does not stop the job. If a task ends its hold while such an
*abandoned* job runs, the job becomes the owner of the hold. The hold is renewed, and can be lost,
like any other, and it is released when the job ends. A job that nobody has cancelled is background
work, and keeps nothing.

``asyncio.to_thread()`` and asgiref's ``sync_to_async()`` both call ``loop.run_in_executor()``,
which is the only public place where a job can be seen. That method is therefore wrapped on each
loop in which a task acquires a lock.

There is no mutex. A job enters and leaves :data:`running_jobs` in a single operation. Whoever
changes a job or an owner calls :func:`_end_if_unused` afterwards.
"""

from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import cached_property, partial
from typing import Any

from fencedlock._core.claims import KEPT, Claim, Hold, Owner
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.log import logger
from fencedlock._platform.process import in_child
from fencedlock._runtime.callers.job_functions import full_name, function_of, only_waits
from fencedlock._runtime.callers.owners import (
    JobsOwner,
    TaskOwner,
    current_owner,
    running_loop,
    running_task,
)
from fencedlock._runtime.holds.context_holds import (
    Record,
    current_record,
    holds_of,
    holds_of_context,
    in_executor,
    may_have_holds,
    using,
)
from fencedlock._runtime.holds.loss import report_owner_ended
from fencedlock._runtime.holds.releasing import begin_release, release_in_background, release_lost
from fencedlock._runtime.state.client_state import ClientState

running_jobs: dict[Job, None] = {}
"""The jobs that have begun, or that went to an executor which may not tell when they begin."""
in_child("owners", running_jobs.clear)


class Job:
    """One call of ``run_in_executor()`` inside some holds. The executor calls this object."""

    waiter: Any = None
    """The future that the task awaits."""
    _future: Future[Any] | None = None
    """The executor's future, if the job may run in another process."""
    _claim: Claim | None = None
    """The latest claim for which the job itself has had to wait."""
    _has_ended = False

    def __init__(self, call: Callable[[], Any], executor: Executor, record: Record) -> None:
        self.call = call
        self.caller = current_owner()
        self.made_at = now_seconds()
        self.kept: list[Hold] = []
        """The holds that were left to the job."""
        self._executor = executor
        self._record = record
        self._task = running_task()

    def submit(self, *call: Any) -> Future[Any]:
        """Act as the job's executor, in order to get the future of a job in another process."""
        self._future = self._executor.submit(*call)
        if isinstance(self._future, Future):  # A mock would never end the job.
            running_jobs[self] = None
            self._future.add_done_callback(self._end)
        return self._future

    def __call__(self) -> Any:
        outer = in_executor.job  # asgiref may run one job inside another
        try:
            in_executor.job = self
            running_jobs[self] = None  # first, so that a release sees the job unless it is skipped
            with using(self._record):  # run_in_executor() passes no context on
                return None if self._is_cancelled() else self.call()
        finally:
            in_executor.job = outer
            self._end()

    def _end(self, _future: object = None) -> None:
        self._has_ended = True
        running_jobs.pop(self, None)
        for hold in self.kept:
            _end_if_unused(hold)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.call,)  # Another process or interpreter gets only the user's call.

    @cached_property
    def holds(self) -> dict[Hold, Owner | None]:
        """The holds inside which the job was started, latest first, each with its acquirer."""
        return {hold: hold.acquirer for hold in holds_of(self._record)}

    def _is_cancelled(self) -> bool:
        return self.waiter is not None and self.waiter.cancelled()

    def is_abandoned(self) -> bool:
        """Return True if the job may still run, and its await was cancelled."""
        if self._is_cancelled():
            return self._future is None or not self._future.cancel()
        # asgiref cancels the await only at the next step of the cancelled task.
        task = self._task
        return bool(task and task.cancelling() and task is not running_task() and not task.done())

    def is_of_later_worker(self, hold: Hold, callers: set[Hold]) -> bool:
        """Return True if the caller was handed the hold, and the job belongs to a later worker.

        A task may acquire a lock or permit for each worker that it starts. A worker then inherits
        the holds of all earlier workers too, and one slow job must not keep them all.
        """
        acquirer = self.holds[hold]
        if acquirer is not None and hold in callers and not hold.is_in_statement:
            for each, its_acquirer in self.holds.items():
                if its_acquirer is acquirer and each not in callers and each.is_active():
                    return True
        return False

    def waits_for(self, claim: Claim) -> None:
        """Record that the job's own thread begins to wait for a lock."""
        self._claim = claim
        for hold in self.kept:
            _end_if_unused(hold)

    def needs(self, hold: Hold) -> bool:
        """Return False once the job has ended, or while keeping the hold would deadlock the job."""
        claim = self._claim
        is_waiting = claim is not None and claim.is_active() and claim.bound.name == hold.bound.name
        return not (is_waiting or self._has_ended)


# --- seeing the jobs


def watch_jobs() -> None:
    """Make sure that the jobs of the running loop are seen from now on."""
    loop: Any = running_loop()
    method = loop.run_in_executor
    if type(method) is not _Wrapper and not _is_mock(method):
        loop.run_in_executor = _Wrapper(_run_in_executor, loop, vars(loop).get("run_in_executor"))


class _Wrapper(partial[Any]):
    """Our ``run_in_executor()``. The class only tells it from the wrappers of other packages."""


def _is_mock(method: object) -> bool:
    return hasattr(method, "assert_called")  # With autospec, a mock is a plain function.


def _run_in_executor(loop: Any, earlier: Any, executor: Any, func: Any, *args: Any) -> Any:
    method = earlier or type(loop).run_in_executor  # A test may patch the class at any time.
    original = method if earlier or not hasattr(method, "__get__") else method.__get__(loop)
    record = current_record()
    if not may_have_holds(record) or _is_mock(method):
        return original(executor, func, *args)
    call = partial(func, *args)
    if only_waits(function_of(call)):
        return original(executor, func, *args)
    job = Job(call, executor, record)
    is_in_process = executor is None or type(executor) is ThreadPoolExecutor
    waiter = original(executor if is_in_process else job, job)
    if hasattr(waiter, "cancelled"):  # A test's stand-in may return a coroutine.
        job.waiter = waiter
    return waiter


def claim_waits(claim: Claim) -> None:
    """Record that the calling thread, which may be running a job, begins to wait for a lock."""
    job = in_executor.job
    if job is not None:
        job.waits_for(claim)


# --- ending a hold


def abandoned_jobs(hold: Hold) -> list[Job]:
    """Return the abandoned jobs that run inside the hold, if a task has acquired it."""
    if (hold.acquirer or hold.owner).kind != "task":
        return []
    later = [job for job in list(running_jobs) if job.made_at >= hold.granted_at]
    jobs = [job for job in later if job.is_abandoned() and hold in job.holds]
    callers = set(holds_of_context() if jobs else ())
    return [job for job in jobs if not job.is_of_later_worker(hold, callers) and job.needs(hold)]


def release_after_jobs(state: ClientState, hold: Hold, keep_seconds: float) -> bool:
    """Leave a release to the hold's abandoned jobs. Return False if there are none."""
    return _leave_to_jobs(hold, partial(_release, state, hold, keep_seconds))


def task_ended(state: ClientState, hold: Hold) -> None:
    """Report that a task has ended without a release, but not before its abandoned jobs have."""
    report = partial(report_owner_ended, state, hold)
    if not _leave_to_jobs(hold, report):
        report()


def _leave_to_jobs(hold: Hold, end: Callable[[], object]) -> bool:
    jobs = abandoned_jobs(hold)
    former = hold.owner
    if not (jobs and hold.change_owner(JobsOwner(former, jobs, end))):
        return False
    if isinstance(former, TaskOwner):
        former.forget(hold)
    for job in jobs:
        job.kept.append(hold)
    _end_if_unused(hold)
    text = "lock %r stays held until a cancelled call has ended: %s() still runs in an executor"
    logger.warning(text, hold.bound.name, full_name(function_of(jobs[0].call)))
    return True


def _end_if_unused(hold: Hold) -> None:
    owner = hold.owner
    if isinstance(owner, JobsOwner) and not any(job.needs(hold) for job in owner.jobs):
        owner.end_hold()


def _release(state: ClientState, hold: Hold, keep_seconds: float) -> None:
    """Release a hold from any thread, without waiting for the server."""
    if not hold.is_with_owner() or release_lost(state, hold):
        return
    if keep_seconds:
        hold.leave_to(KEPT, keep_seconds, now_seconds())
    if begin_release(state, hold):
        release_in_background(state, hold)
