"""Keeps a task of a queue from being skipped because of its own earlier attempt.

The label of each skipping call in a task ends in ``[task ID retry N]``. A call that finds its lock
busy looks for its own task in the labels of the holders:

- **A retry waits for its failed attempt, and ends that attempt's** ``at_least``. Only the call of
  the task's own function does so, because a helper may have succeeded before the task failed.
- **Any other attempt may have been killed, so the call waits for one lease.** If the lock is still
  busy then, or if ``at_least`` keeps it, that attempt is alive or has ended.
"""

import re

from fencedlock._core.claims import KEPT, Claim, is_of_client
from fencedlock._core.info import Detail, Holder
from fencedlock._core.labels import split_label
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.claims.patient_tries import PATIENT_POLL_SECONDS, rivals_of
from fencedlock._runtime.state.client_state import ClientState

EXPIRY_MARGIN_SECONDS = 3.0
"""How long after its end a server may still show a lease. etcd counts in whole seconds."""


class TaskAttempt:
    """One execution of a task. Its calls take turns, so there is no mutex.

    Args:
        task_id: The id that all attempts of the task share.
        retries: How many attempts have failed and sent a retry. A second delivery does not count.
    """

    def __init__(self, task_id: str, retries: int) -> None:
        self.retries: int = retries
        self.mark: str = f"[task {task_id} retry {retries}]"
        """The end of this attempt's labels."""
        self._task_id = task_id
        self._decorators: set[object] = set()
        self._met_another_at: float | None = None

    def enter(self, decorator: object) -> bool:
        """Record a call of the task's function. Return False if the task is calling itself."""
        is_first = decorator not in self._decorators
        self._decorators.add(decorator)
        return is_first

    def read(self, label: str | None) -> tuple[str, int] | None:
        """Return the user's text and the retries, if the label is from an attempt of this task."""
        text, mark, end = (label or "").rpartition(f"[task {self._task_id} retry ")
        found = re.fullmatch(r"(\d+)]", end)
        return (text, int(found[1])) if mark and found else None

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
        own_label = self.attempt.read(split_label(claim.label)[1])
        assert own_label is not None
        is_duplicate = False
        for holder in rivals:
            label = self.attempt.read(holder.label)
            if label is None:
                continue
            text, retries = label
            has_failed = self._is_task and retries < self.attempt.retries
            if has_failed and holder.acquisition_id == KEPT:
                claim.bound.force_release(holder.token_number, seconds)
                return 0.0
            if has_failed or self._may_be_dead(state, claim, holder, retries):
                return PATIENT_POLL_SECONDS
            # A task that replaces itself with another one passes on its id, but not its label.
            is_duplicate = is_duplicate or (self._is_task and text == own_label[0])
        self.is_duplicate = is_duplicate
        return None

    def _may_be_dead(self, state: ClientState, claim: Claim, holder: Holder, retries: int) -> bool:
        """Return True until the lease of a holder that was killed would have ended."""
        if holder.acquisition_id == KEPT:
            return False
        is_here = is_of_client(holder.acquisition_id, state.client_id)
        if is_here and retries == self.attempt.retries and not self._is_task:
            return False  # A helper has met another call of its own attempt.
        closed_seconds = claim.lease_seconds + state.backend.lock_delay_seconds
        return not self.attempt.has_waited(closed_seconds + EXPIRY_MARGIN_SECONDS)
