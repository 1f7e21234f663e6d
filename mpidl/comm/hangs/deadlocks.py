"""Finds the ranks that wait for each other, from their replies to an inquiry.

A call is blocked if all its ranks wait, and one of them has not begun it or has begun another call
in its place. Time is no evidence: if all ranks have begun a call, its messages may be in flight.

The search starts with all waiting ranks, and removes each rank with a thread that is not blocked by
the remaining ranks. Those that are left are deadlocked. Sets of ranks are bit masks.
"""

from __future__ import annotations

from collections.abc import Mapping

from mpidl.comm.hangs.waits import EVERY_RANK, NO_RANK, CallKind, PendingCall, RankWaits

Replies = Mapping[int, RankWaits]  # by the rank in MPI.COMM_WORLD


def find_deadlocked(replies: Replies, *, needs_proof: bool) -> list[int]:
    """Return the ranks that wait for each other, and the ended ranks for which they wait.

    Args:
        needs_proof: Assume that each running thread will make the missing call, and that MPI
            completes each call as early as the standard allows.
    """
    matcher = _CallMatcher(replies, needs_proof)
    # For each thread of a rank, the members of those calls from which a rank is missing
    waiting = {
        rank: [
            [members_of(call) for call in nested if matcher.is_unmatched(call)]
            for nested in reply.calls
        ]
        for rank, reply in replies.items()
        if reply.is_waiting and not (needs_proof and reply.running_threads)
    }
    others = ~sum(1 << rank for rank in waiting)
    while True:
        free = [
            rank
            for rank, threads in waiting.items()
            if any(all(members & others for members in calls) for calls in threads)
        ]
        if not free:
            break
        for rank in free:
            del waiting[rank]
            others |= 1 << rank
    awaited = find_awaited({rank: replies[rank] for rank in waiting})
    return sorted(rank for rank, threads in waiting.items() if threads or rank in awaited)


def find_awaited(replies: Replies) -> set[int]:
    """Return all ranks that take part in the pending calls of `replies`."""
    mask = 0
    for reply in replies.values():
        for call in reply.pending:
            mask |= members_of(call)
    return set(_list_ranks(mask))


def members_of(call: PendingCall) -> int:
    """Return the bit mask of the ranks that take part in a call."""
    return int.from_bytes(call.members, "little")


def _list_ranks(mask: int) -> list[int]:
    ranks = []
    while mask:
        ranks.append(mask.bit_length() - 1)
        mask ^= 1 << ranks[-1]
    return ranks


class _CallMatcher:
    """Compares a call with what its ranks have begun, once for all ranks in the same call."""

    def __init__(self, replies: Replies, needs_proof: bool) -> None:
        self._replies = replies
        self._needs_proof = needs_proof
        self._results: dict[tuple[object, ...], bool] = {}

    def is_unmatched(self, call: PendingCall) -> bool:
        """Return whether a rank has not made its part of the call."""
        if call.kind is CallKind.UNKNOWN or (self._needs_proof and call.needs == NO_RANK):
            return False
        key = call.identity
        if key not in self._results:
            ranks = _list_ranks(members_of(call))
            if self._needs_proof and call.needs != EVERY_RANK:
                ranks = [call.needs]
            peers = {rank: self._replies[rank] for rank in ranks if rank in self._replies}
            self._results[key] = self._compare(call, peers)
        return self._results[key]

    def _compare(self, call: PendingCall, peers: Replies) -> bool:
        if call.kind is CallKind.MEETING:
            return any(peer.collectives.get(call.group, 0) < call.number for peer in peers.values())
        if call.kind is CallKind.COLLECTIVE:
            return any(self._has_missed(call, peer) for peer in peers.values())
        if not all(call.group in peer.messages for peer in peers.values()):
            return False
        counts = {
            rank: peer.messages[call.group].get(call.counter, 0) for rank, peer in peers.items()
        }
        behind = [rank for rank, count in counts.items() if count < call.number]
        if call.kind is CallKind.MESSAGE:
            return bool(behind)
        # A rank that has never run these rounds may not need to.
        pending = (other for peer in peers.values() for other in peer.pending)
        same = (other for other in pending if other.identity == call.identity)
        partners = {rank for other in same for rank in other.partners}
        is_alone = len(behind) == len(peers) - 1
        return is_alone or any(counts[rank] or rank in partners for rank in behind)

    def _has_missed(self, call: PendingCall, peer: RankWaits) -> bool:
        if peer.collectives.get(call.group, call.number) < call.number:
            return True
        place = call.kind, call.group, call.number
        for other in peer.pending:
            if (other.kind, other.group, other.number) != place:
                continue
            if any(other.signature.get(key, mine) != mine for key, mine in call.signature.items()):
                return True
            if other.algorithm != call.algorithm and not self._needs_proof:
                return True
        return False
