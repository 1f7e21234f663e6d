"""Schedules of pipelines: no deadlock, the idle time and the memory that they promise."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from mpidl.errors import ConfigError
from mpidl.parallel.pipeline.schedule import SCHEDULES, Action
from mpidl.parallel.pipeline.simulate import simulate

RANKS = st.integers(2, 64)
# the corners, and any others
EVERY = settings(max_examples=40, deadline=None, derandomize=True)


def idle(name: str, ranks: int, count: int, chunks: int = 1) -> float:
    """Share of the time in which ranks wait whose passes take 1 (forward) and 2 (backward)."""
    even = [1.0] * ranks, [2.0] * ranks
    return simulate(SCHEDULES[name], count, *even, chunks=chunks).bubble


@pytest.mark.slow
@pytest.mark.parametrize("name", ["1f1b", "gpipe"])
@given(RANKS, st.integers(1, 64))
@example(2, 1)
@example(64, 64)
@EVERY
def test_idle_time_is_that_of_the_formula(name: str, ranks: int, count: int) -> None:
    """(p - 1) / (m + p - 1), whatever the ratio of forward and backward (Huang et al., 2019)."""
    assert idle(name, ranks, count) == pytest.approx((ranks - 1) / (count + ranks - 1))


@pytest.mark.slow
@given(RANKS, st.integers(1, 64), st.integers(1, 4))
@example(64, 1, 4)
@EVERY
def test_chunks_divide_the_idle_time(ranks: int, most: int, chunks: int) -> None:
    """(p - 1) / (v m + p - 1) with v chunks (Narayanan et al., 2021)."""
    count = max(most // ranks, 1) * ranks
    found = idle("interleaved", ranks, count, chunks)
    assert found == pytest.approx((ranks - 1) / (chunks * count + ranks - 1))


@pytest.mark.slow
@given(RANKS, st.integers(1, 64))
@example(64, 64)
@EVERY
def test_almost_nobody_waits_without_a_bubble(ranks: int, count: int) -> None:
    """Only until the first micro-batch comes: p - 1 of 3 m passes, or more if m < p."""
    waits = ranks - 1 + max(ranks - count, 0)
    assert idle("zero-bubble", ranks, count) == pytest.approx(waits / (3 * count + waits))


def test_schedules_keep_few_activations() -> None:
    kept = {
        name: simulate(SCHEDULES[name], 16, [1.0] * 4, [2.0] * 4).in_flight
        for name in ("1f1b", "gpipe", "zero-bubble")
    }
    assert kept["1f1b"] == (4, 3, 2, 1) and kept["gpipe"] == (16,) * 4
    assert max(kept["zero-bubble"]) <= 7


@pytest.mark.slow
@given(
    st.sampled_from(sorted(SCHEDULES)),
    st.lists(st.tuples(st.floats(0.1, 9), st.floats(0.1, 9)), min_size=1, max_size=9),
    st.integers(1, 12),
    st.integers(1, 3),
    st.floats(0, 3),
)
@settings(max_examples=150, deadline=None)
def test_uneven_stages_never_wait_for_ever(
    name: str, seconds: list[tuple[float, float]], count: int, chunks: int, transfer: float
) -> None:
    forward, backward = zip(*seconds, strict=True)
    if name == "interleaved":
        count *= len(forward)
    elif name != "gpipe":
        chunks = 1
    played = simulate(SCHEDULES[name], count, forward, backward, transfer, chunks=chunks)
    assert played.seconds >= max(played.busy) * (1 - 1e-12)
    assert 0 <= played.bubble < 1 or played.bubble == pytest.approx(0, abs=1e-12)


@pytest.mark.parametrize("name", ["1f1b", "gpipe", "interleaved"])
def test_last_stages_exchange_while_first_ones_compute(name: str) -> None:
    """The last of 4 ranks is done 3 backward passes before the first."""
    even = [1.0] * 4, [2.0] * 4
    seconds = [
        simulate(SCHEDULES[name], 16, *even, exchange=exchange).seconds
        for exchange in ([], [0, 0, 0, 1.5], [1.5, 0, 0, 0])
    ]
    assert seconds == [seconds[0], seconds[0], seconds[0] + 1.5]


@pytest.mark.parametrize(
    ("name", "count", "chunks"), [("1f1b", 4, 2), ("zero-bubble", 4, 2), ("interleaved", 3, 2)]
)
def test_what_a_schedule_cannot_do_is_refused(name: str, count: int, chunks: int) -> None:
    with pytest.raises(ConfigError):
        list(SCHEDULES[name](0, 2, count, chunks))


def test_a_rank_cannot_go_back_before_it_went_forward() -> None:
    """Also the last one, which waits for nobody behind it."""

    def eager(rank: int, ranks: int, count: int, chunks: int) -> Iterator[Action]:
        passes = [Action("forward", 0), Action("backward", 0)]
        yield from passes if rank < ranks - 1 else reversed(passes)

    with pytest.raises(ConfigError, match="deadlock"):
        simulate(eager, 1, [1.0, 1.0], [1.0, 1.0])


def test_a_deadlock_and_a_missing_pass_are_found() -> None:
    def backward_first(rank: int, ranks: int, count: int, chunks: int) -> Iterator[Action]:
        passes = [Action("forward", 0), Action("backward", 0)]
        yield from passes if rank else reversed(passes)

    def forward_only(rank: int, ranks: int, count: int, chunks: int) -> Iterator[Action]:
        yield Action("forward", 0)

    with pytest.raises(ConfigError, match="deadlock"):
        simulate(backward_first, 1, [1.0, 1.0], [1.0, 1.0])
    with pytest.raises(ConfigError, match=r"rank 0.*once"):
        simulate(forward_only, 1, [1.0], [1.0])
