"""Lets the threads of one client, or the tasks of one event loop, pass an RLock to each other.

The claims on one lock form a *cohort*. Only its *head* talks to the server. The others, the
*followers*, wait in a queue that the server knows nothing about. A release passes the hold to the
first follower, with a token that is one higher. The holds that share one grant of the server in
this way are a *batch*. If the backend leaves no room between its tokens, as on etcd, the first
follower becomes the head instead and sends its own request.

A cohort only saves requests, and the server still enforces mutual exclusion. So a follower that has
any doubt simply leaves the queue and sends its own request.

All state is changed in this module. The queues are changed under ``STATE_MUTEX``. A claim becomes
or stops being the head by a single dictionary operation, so an uncontended lock takes no mutex.

The idea is lock cohorting (Dice, Marathe and Shavit, 2012). Decision 19 has the reasons, and
``tests/models/batch.py`` has a model.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import cast

from fencedlock._core.capabilities import BATCH_TOKENS
from fencedlock._core.claims import Claim, Hold
from fencedlock._core.leases import LeaseState
from fencedlock._core.responses import Gone, Grant
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.state_mutex import STATE_MUTEX

BATCH_SECONDS = 0.005
"""How long a batch may go on passing the lock, counted from the beginning of its first hold."""

BATCH_REQUEST_SECONDS = 1.0
"""A second limit for a batch, counted from the head's request, because a grant can be delayed."""

ENTRY_SECONDS = 0.25
"""How long after the end of its batch a follower may still use a hold that was passed to it."""

FIRST_CHECK_SECONDS = 0.1
CHECK_SECONDS = 1.0
"""A follower checks whether the head still makes progress, first soon and then at this interval."""

SECONDS_PER_FOLLOWER = 0.001
"""Each follower in the queue lengthens the interval, so that a crowd does not keep the CPU busy."""


class Cohorts:
    """The cohorts of one client's threads or one event loop's tasks, by the name of their lock."""

    def __init__(self, *, has_batches: bool) -> None:
        self._has_batches = has_batches
        self._heads: dict[str, Claim] = {}
        self._followers: dict[str, OrderedDict[Claim, None]] = {}
        """The claims that have not sent a request, in order of arrival. No queue is empty."""

    def try_to_lead(self, claim: Claim) -> bool:
        """Add a claim to the cohort of its lock. Return True if it has become the head."""
        claim.join_cohort(Membership(self))
        return self._heads.setdefault(claim.bound.name, claim) is claim

    def follow(self, claim: Claim) -> float:
        """Append a claim to the queue. Return the seconds to add to the interval of its checks."""
        name = claim.bound.name
        with STATE_MUTEX:
            queue = self._followers.get(name) or self._followers.setdefault(name, OrderedDict())
            queue[claim] = None
        return len(queue) * SECONDS_PER_FOLLOWER

    def should_wait(self, claim: Claim, now: float, deadline: float) -> bool:
        """Return True if a follower should keep waiting. Replaces a head that makes no progress."""
        name = claim.bound.name
        head = self._heads.get(name)
        if head is None:
            self._promote(name)
        elif head is not claim and now >= _membership(head).batch_until:
            if head.has_entered or head.closed or head.grant or not head.may_exist:
                self.leave(head)
            elif now >= head.alive_until:
                return False  # the server is silent, and each caller has its own timeout
        elif deadline - now < 2 * CHECK_SECONDS and head.may_exist and not _has_response(head):
            sent_at = _membership(head).batch_until - BATCH_REQUEST_SECONDS
            if now >= sent_at + FIRST_CHECK_SECONDS:
                return False  # a request sent at the deadline would come too late
        return claim in self._followers.get(name, ())

    def has_offer(self, claim: Claim) -> bool:
        """Return True if a release has begun to pass its hold to this follower."""
        return _membership(claim).predecessor is not None

    def stop_following(self, claim: Claim, now: float, deadline: float) -> Grant | Gone | None:
        """Remove a follower from the queue.

        Returns:
            The grant if a hold was passed to the claim, ``Gone`` if the claim has timed out or was
            closed, and None if the claim has to send its own request.
        """
        name = claim.bound.name
        if claim in self._followers.get(name, ()):
            self._remove(claim)
        grant = inherited_grant(claim)
        if grant is not None and not claim.closed:
            return grant
        # A timeout may be reported only if the lock is known to be busy.
        head = self._heads.get(name)
        if now >= deadline and head is not None and _has_response(head):
            claim.close()
        return Gone() if claim.closed else None

    def pass_on(self, hold: Hold) -> bool:
        """Pass a released hold to the first follower. False if the server must release it."""
        claim = hold.claim
        name = claim.bound.name
        if name in self._followers and self._has_batches and _may_pass(hold):
            follower = self._pass_to_first(hold)
            if follower is not None:
                follower.wake()
                return True
        # The next head sends its request while the release is in flight, which saves a round trip.
        if self._heads.get(name) is claim:
            self._heads.pop(name, None)
        if name in self._followers:
            self._promote(name)
        return False

    def leave(self, claim: Claim) -> None:
        """Record that a claim no longer waits, and is no longer the head."""
        name = claim.bound.name
        with STATE_MUTEX:
            self._remove(claim)
            if self._heads.get(name) is claim:
                self._heads.pop(name, None)
        self._promote(name)

    def is_head(self, claim: Claim) -> bool:
        """Return True if the claim is the head of its cohort."""
        return self._heads.get(claim.bound.name) is claim

    def followers(self, name: str) -> list[Claim]:
        """Return the claims that wait for this lock behind the head."""
        with STATE_MUTEX:
            return list(self._followers.get(name, ()))

    def names_with_followers(self) -> list[str]:
        """Return the names of the locks for which followers are waiting."""
        return list(self._followers)

    def heads_with_unused_holds(self) -> list[Claim]:
        """Return the heads that were passed a hold, but whose thread or task has not run since."""
        heads = list(self._heads.values())
        return [head for head in heads if self.has_offer(head) and not head.has_entered]

    def _pass_to_first(self, hold: Hold) -> Claim | None:
        """Give the hold to the first follower and return that follower, or None if it can't be."""
        name = hold.claim.bound.name
        giver = _membership(hold.claim)
        with STATE_MUTEX:
            follower = next(iter(self._followers.get(name, ())), None)
            if follower is None or follower.lease_seconds != hold.lease_seconds:
                return None
            receiver = _membership(follower)
            # A signal handler may run at any call, and release the mutex while it waits. So the
            # queue is checked again after the last call, and the stores follow without any call.
            if (
                self._heads.get(name) is not hold.claim
                or name not in self._followers
                or follower not in self._followers[name]
            ):
                return None
            receiver.predecessor = hold
            receiver.batch_until = giver.batch_until
            giver.passed_to = follower.id  # from here on, the follower has the lock
            self._heads[name] = follower
            self._remove(follower)
            return follower

    def _promote(self, name: str) -> None:
        """Make the first follower the head, if the cohort has none."""
        with STATE_MUTEX:
            first = next(iter(self._followers.get(name, ())), None)
            if first is None or self._heads.setdefault(name, first) is not first:
                return
            membership = _membership(first)
            if membership.predecessor is None:
                membership.batch_until = now_seconds() + BATCH_REQUEST_SECONDS
            self._remove(first)
        first.wake()

    def _remove(self, claim: Claim) -> None:
        with STATE_MUTEX:
            queue = self._followers.get(claim.bound.name)
            if queue is not None:
                queue.pop(claim, None)
                if not queue:
                    self._followers.pop(claim.bound.name, None)


class Membership:
    """The cohort's state for one claim. It implements ``CohortMembership``.

    It does not refer to its claim, because a reference cycle would leave garbage behind after every
    acquisition. Its methods take the claim as an argument instead.
    """

    passed_to: str = ""
    predecessor: Hold | None = None
    """The hold that was passed to the claim. It counts only if that hold's ``passed_to`` agrees."""
    _is_returned: bool = False

    def __init__(self, cohorts: Cohorts) -> None:
        self._cohorts = cohorts
        self.batch_until: float = now_seconds() + BATCH_REQUEST_SECONDS
        """Until when the claim's hold may be passed to a follower."""

    def is_head(self, claim: Claim) -> bool:
        return self._cohorts.is_head(claim)

    def is_stale(self, now: float) -> bool:
        return now > self.batch_until + ENTRY_SECONDS

    def entered(self, hold: Hold, now: float) -> None:
        if self.predecessor is not None and not hold.claim.may_exist:
            hold.follow(self.predecessor)
        elif self.batch_until > now + BATCH_SECONDS:
            self.batch_until = now + BATCH_SECONDS

    def pass_on(self, hold: Hold) -> bool:
        return self._cohorts.pass_on(hold)

    def leave(self, claim: Claim) -> None:
        self._cohorts.leave(claim)

    def received_hold(self, claim: Claim) -> Hold | None:
        hold = self.predecessor
        if hold is None or _membership(hold.claim).passed_to != claim.id:
            return None
        return hold

    def begin_return(self) -> bool:
        is_first = not self._is_returned
        self._is_returned = True
        return is_first

    def wake_followers(self, claim: Claim) -> None:
        if self._cohorts.is_head(claim):
            for follower in self._cohorts.followers(claim.bound.name):
                follower.wake()


def inherited_grant(claim: Claim) -> Grant | None:
    """Return the grant that another owner has passed to this claim, or None."""
    hold = _membership(claim).received_hold(claim)
    if hold is None:
        return None
    return (hold.token + 1, hold.deadline, False, True)


def _membership(claim: Claim) -> Membership:
    return cast("Membership", claim.cohort)


def _has_response(head: Claim) -> bool:
    """Return True if the server has granted the lock to the head, or has put it in the queue."""
    return head.has_entered or head.issued is not None


def _may_pass(hold: Hold) -> bool:
    """Return True if the batch of a released hold has room, and the hold is an ordinary one."""
    return (
        now_seconds() < _membership(hold.claim).batch_until
        and hold.token + 1 - hold.granted < BATCH_TOKENS
        and hold.state is LeaseState.RELEASED
        and not (hold.operation or hold.successor or hold.reported_at_risk)
    )
