"""Traces are what Perfetto's own definitions say, and nest as it needs them."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.report.perfetto import Slice, encode_trace
from tests.support.traces import SHELL, ask, read

perfetto = pytest.importorskip("perfetto.protos.perfetto.trace.perfetto_trace_pb2")
needs_shell = pytest.mark.skipif(
    SHELL is None, reason="Perfetto's trace_processor_shell is not on PATH"
)


ARROWS = """
select a.name as begin, b.name as end, b.ts - a.ts as took
from flow join slice a on flow.slice_out = a.id join slice b on flow.slice_in = b.id;
"""


@needs_shell
def test_perfetto_finds_times_and_arrows(tmp_path: Path) -> None:
    trace = tmp_path / "a.pftrace"
    sent = [Slice("messages", "to rank 1", 1000, 4000, 7), Slice("steps", "reduce", 0, 9000)]
    came = [Slice("messages", "from rank 0", 3000, 3500, 7), Slice("steps", "reduce", 0, 8000)]
    trace.write_bytes(encode_trace(1, "rank 0", sent) + encode_trace(2, "rank 1", came))
    (found,) = ask(trace, "select sum(dur) as ns from slice where name = 'reduce';")
    assert found == {"ns": "17000"}
    assert ask(trace, ARROWS) == [{"begin": "to rank 1", "end": "from rank 0", "took": "2000"}]


def test_a_trace_of_two_processes() -> None:
    slices = [
        Slice("steps", "step 1", 1000, 9000),
        Slice("steps", "read", 1000, 2000),
        Slice("steps", "forward", 2000, 9000),
        Slice("exchange", "gradients <b>", 3000, 5000, 1 << 60, {"bytes": 1 << 40}),
    ]
    found = read(encode_trace(1, "rank 0", slices) + encode_trace(2, "rank 1", slices))
    assert sorted(map(str, found)) == sorted(map(str, slices * 2))


@pytest.mark.ci
@given(
    st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 50), st.integers(0, 20)), max_size=12)
)
def test_any_slices_keep_their_times(drawn: list[tuple[str, int, int]]) -> None:
    slices = [
        Slice(track, f"{n}", begun, begun + took) for n, (track, begun, took) in enumerate(drawn)
    ]
    found = read(encode_trace(7, "rank", slices))
    times = sorted((one.track[0], one.begun, one.ended) for one in found)
    assert times == sorted((one.track, one.begun, max(one.ended, one.begun + 1)) for one in slices)
