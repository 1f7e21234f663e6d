"""Who trains after ranks were lost."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.comm.fault.pool import Member, assign_ranks, lost, reassign_ranks


def job(ranks: int, spares: int) -> list[Member]:
    return assign_ranks([Member(index, -1, "node", 100 + index) for index in range(ranks)], spares)


def ranks_of(members: list[Member]) -> dict[int, int]:
    return {member.process: member.rank for member in members}


def test_a_spare_takes_the_place_of_the_lost_rank() -> None:
    before = job(5, 1)
    present = [member for member in before if member.process != 1]
    assert ranks_of(reassign_ranks(before, present)) == {0: 0, 4: 1, 2: 2, 3: 3}
    assert [member.process for member in lost(before, present)] == [1]


def test_without_spares_the_others_close_up() -> None:
    before = job(4, 0)
    present = [member for member in before if member.process not in (0, 2)]
    assert ranks_of(reassign_ranks(before, present)) == {1: 0, 3: 1}


def test_ranks_that_have_no_place_in_a_mesh_wait_for_the_next_loss() -> None:
    def pairs(ranks: int) -> int:
        return ranks // 2 * 2

    before = job(6, 0)
    after = reassign_ranks(before, [member for member in before if member.process != 1], pairs)
    assert ranks_of(after) == {0: 0, 2: 1, 3: 2, 4: 3, 5: -1}
    last = reassign_ranks(after, [member for member in after if member.process != 2], pairs)
    assert ranks_of(last) == {0: 0, 5: 1, 3: 2, 4: 3}
    assert {member.process: member.place for member in last} == {0: 0, 5: 2, 3: 3, 4: 4}


def test_ranks_of_a_node_are_neighbors_however_they_were_started() -> None:
    spread = [Member(index, -1, f"node{index % 2}", index) for index in range(5)]
    assert ranks_of(assign_ranks(spread, 1)) == {0: 0, 2: 1, 4: 2, 1: 3, 3: -1}


@pytest.mark.slow
@given(st.data(), st.integers(2, 12), st.integers(0, 4))
def test_ranks_stay_without_gaps_whatever_is_lost(
    data: st.DataObject, ranks: int, spares: int
) -> None:
    members = job(ranks + spares, spares)
    while members:
        waiting = sum(member.rank < 0 for member in members)
        gone = data.draw(st.sets(st.sampled_from([m.process for m in members]), min_size=1))
        present = [member for member in members if member.process not in gone]
        training = len(members) - waiting
        left = sum(member.rank >= 0 for member in present)
        spare = len(present) - left
        members = reassign_ranks(members, present)
        assigned = sorted(member.rank for member in members if member.rank >= 0)
        assert assigned == list(range(min(training, left + spare)))
