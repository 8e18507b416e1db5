"""Keeps a task of a queue from being skipped because of its own earlier attempt.

The label of each skipping call in a task ends in ``[task ID retry N]``. A call that finds its lock
busy looks for its own task in the labels of the holders:

- **A retry waits for its failed attempt, and ends that attempt's** ``at_least``. Only the call of
  the task's own function does so, because a helper may have succeeded before the task failed.
- **Any other attempt may have been killed, so the call waits for one lease.** If the lock is still
  busy then, or if ``at_least`` keeps it, that attempt is alive or has ended.
"""

import re
from typing import NamedTuple

from fencedlock._core.claims import KEPT, Claim, is_of_client
from fencedlock._core.info import Detail, Holder
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.claims.patient_tries import PATIENT_POLL_SECONDS, rivals_of
from fencedlock._runtime.state.client_state import ClientState

EXPIRY_MARGIN_SECONDS = 3.0
"""How long after its end a server may still show a lease. etcd counts in whole seconds."""


class Stage(NamedTuple):
    """Which of the executions that share a task's id is meant. A second delivery has the same."""

    replacements: int
    """How often the task has replaced itself with another one, which inherits the id."""
    retries: int
    """How many attempts have failed and sent a retry since."""


class TaskAttempt:
    """One execution of a task. Its calls take turns, so there is no mutex."""

    def __init__(self, task_id: str, stage: Stage) -> None:
        self.stage: Stage = stage
        replaced = f"+{stage.replacements}" if stage.replacements else ""
        self.mark: str = f"[task {task_id}{replaced} retry {stage.retries}]"
        """The end of this attempt's labels."""
        self._task_id = task_id
        self._decorators: set[object] = set()
        self._met_another_at: float | None = None

    def enter(self, decorator: object) -> bool:
        """Record a call of the task's function. Return False if the task is calling itself."""
        is_first = decorator not in self._decorators
        self._decorators.add(decorator)
        return is_first

    def stage_in(self, label: str | None) -> Stage | None:
        """Return the stage in a holder's label, if that is from an attempt of this task."""
        _, mark, end = (label or "").rpartition(f"[task {self._task_id}")
        found = re.fullmatch(r"(?:\+(\d+))? retry (\d+)]", end)
        return Stage(int(found[1] or 0), int(found[2])) if mark and found else None

    def has_waited(self, seconds: float) -> bool:
        """Return True if this attempt first met another one that long ago. Its calls share that."""
        now = now_seconds()
        if self._met_another_at is None:
            self._met_another_at = now
        return now >= self._met_another_at + seconds


class TaskCall:
    """One skipping call in an attempt.

    Args:
        attempt: The attempt that makes the call.
        is_task: True if the call is the task itself, and not one of its helpers.
    """

    def __init__(self, attempt: TaskAttempt, *, is_task: bool) -> None:
        self.attempt: TaskAttempt = attempt
        self.is_duplicate: bool = False
        """True if the call has failed because another delivery of this task runs, or has run."""
        self._is_task = is_task
        self._has_found_no_holder = False

    def delay_of_next_try(self, state: ClientState, claim: Claim, seconds: float) -> float | None:
        """Ask the server why a claim has failed. Return None if the call should be skipped.

        Raises:
            BackendError: A request has failed, or has taken longer than ``seconds``.
        """
        rivals = rivals_of(claim, claim.bound.inspect(seconds, Detail.NO_LEASES))
        if not rivals and not self._has_found_no_holder:
            self._has_found_no_holder = True
            return 0.0  # The holder has just left, and may have been an earlier attempt.
        own = self.attempt.stage
        is_duplicate = False
        for holder in rivals:
            stage = self.attempt.stage_in(holder.label)
            if stage is None:
                continue
            was_replaced = stage.replacements < own.replacements  # It has done its own work.
            has_failed = self._is_task and stage < own and not was_replaced
            if has_failed and holder.acquisition_id == KEPT:
                claim.bound.force_release(holder.token_number, seconds)
                return 0.0
            if has_failed or self._may_end_soon(state, claim, holder, stage):
                return PATIENT_POLL_SECONDS
            is_duplicate = is_duplicate or (self._is_task and not was_replaced)
        self.is_duplicate = is_duplicate
        return None

    def _may_end_soon(self, state: ClientState, claim: Claim, holder: Holder, stage: Stage) -> bool:
        """Return True until the lease of a holder that was killed would have ended."""
        if holder.acquisition_id == KEPT:
            return False
        is_here = is_of_client(holder.acquisition_id, state.client_id)
        if is_here and stage == self.attempt.stage and not self._is_task:
            return False  # A helper has met another call of its own attempt.
        closed_seconds = claim.lease_seconds + state.backend.lock_delay_seconds
        return not self.attempt.has_waited(closed_seconds + EXPIRY_MARGIN_SECONDS)
