"""Reads locks from all servers of a quorum, and combines what they report."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, cast

from fencedlock._backends.redis.quorum.calls import (
    ask_all,
    is_decided,
    raise_if_no_majority,
    responses_in,
)
from fencedlock._backends.redis.quorum.nodes import Node
from fencedlock._backends.redis.quorum.votes import id_of_whole, key_of
from fencedlock._core.info import LockInfo, Waiter
from fencedlock._platform.clock import now_seconds
from fencedlock.errors import BackendError, BackendUnavailableError

STRAGGLER_SECONDS = 0.1
"""How long to wait for the slowest servers where their responses may affect the result."""


class _Report(NamedTuple):
    """What one server reports about one lock."""

    node: Node
    info: LockInfo


class _Tally(NamedTuple):
    """The claim that the most servers name as the holder, and how many servers name it."""

    holder_id: str
    votes: int


def inspect_at_all(
    nodes: Sequence[Node], read: Callable[[Node], list[LockInfo]], timeout_seconds: float
) -> list[LockInfo]:
    """Return the state of the locks that ``read`` reads from one server, in the same order.

    Raises:
        BackendUnavailableError: No majority has responded.
        BackendError: A server has refused to read several locks. One of them must not cost the
            others that server's vote.
    """
    majority = len(nodes) // 2 + 1

    def ask(node: Node) -> list[_Report]:
        infos = read(node)
        node.learn_run()
        return [_Report(node, info) for info in infos]

    def is_enough(results: Sequence[object]) -> bool:
        tallies = [_tally([each.info for each in reports]) for reports in _by_lock(results)]
        return bool(tallies) and all(is_decided(results, each.votes, majority) for each in tallies)

    # The remaining lease depends on the slowest server too, so wait a little longer for it.
    calls = [partial(ask, node) for node in nodes]
    results = ask_all(nodes, calls, timeout_seconds, is_enough, STRAGGLER_SECONDS)
    raise_if_no_majority(nodes, results)
    infos = [_combined(reports, len(nodes)) for reports in _by_lock(results)]
    for result in results:
        is_silent = isinstance(result, BackendUnavailableError)
        if isinstance(result, Exception) and not is_silent and len(infos) > 1:
            raise BackendError(str(result))
    return infos


def _by_lock(results: Sequence[object]) -> list[tuple[_Report, ...]]:
    return list(zip(*cast("list[list[_Report]]", responses_in(results)), strict=True))


def _combined(reports: Sequence[_Report], servers: int) -> LockInfo:
    majority = servers // 2 + 1
    now = now_seconds()
    found = [each.info for each in reports]
    owner, votes = _tally(found)
    waiters = _waiters_of(found, owner if votes >= majority else "")
    issued = max((info.issued for info in found if info.issued), default=None)
    if votes < majority:
        return LockInfo(found[0].name, False, None, None, None, 0, 0.0, issued, waiters)
    same = [
        info for info in found if info.acquisition_id and id_of_whole(info.acquisition_id) == owner
    ]
    # The lease remains for as long as no other claim can win a majority. A server in quarantine
    # grants nothing yet, and one that has not responded is assumed to know the longest lease.
    remaining = [
        max(info.remaining if info in same else 0.0, node.counts_from - now)
        for node, info in reports
    ]
    remaining += [max(remaining)] * (servers - len(reports))
    remaining.sort(reverse=True)
    # A renewal returns once a majority has the new depth, so another server may lag behind.
    counts = Counter(sorted([info.depth for info in same], reverse=True))
    return replace(
        same[0],
        acquisition_id=owner,
        token_number=Counter(info.token_number for info in same).most_common(1)[0][0],
        depth=counts.most_common(1)[0][0],
        remaining=remaining[majority - 1],
        issued=issued,
        waiters=waiters,
    )


def _tally(found: Sequence[LockInfo]) -> _Tally:
    """Count which claim the most servers name as the holder."""
    owners = Counter(id_of_whole(info.acquisition_id) for info in found if info.acquisition_id)
    return _Tally(*owners.most_common(1)[0]) if owners else _Tally("", 0)


def _waiters_of(found: Sequence[LockInfo], owner: str) -> tuple[Waiter, ...]:
    """Return the claims, other than the owner, that wait or hold on most of these servers.

    They are ordered by arrival, even if a claim has left the queue of one of the servers.
    """
    known = Counter(
        whole
        for info in found
        for whole in {
            id_of_whole(owner or "")
            for owner in (info.acquisition_id, *(waiter.acquisition_id for waiter in info.waiters))
        }
    )
    waiters: dict[str, Waiter] = {}
    entries = [waiter for info in found for waiter in info.waiters]
    for waiter in sorted(entries, key=lambda waiter: key_of(waiter.acquisition_id)):
        whole = id_of_whole(waiter.acquisition_id)
        if whole != owner and known[whole] > len(found) // 2:
            waiters.setdefault(whole, replace(waiter, acquisition_id=whole))
    return tuple(waiters.values())
