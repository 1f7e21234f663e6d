"""What a run leaves for people: its report, and a trace of its steps."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.comm.fault import flight
from tests.jobs.helpers import has_line, mpidl
from tests.support.stragglers import report_with_slow_rank
from tests.support.traces import SHELL, ask, read


def test_the_report_names_a_slow_rank_and_the_trace_has_its_steps(run_folder: Path) -> None:
    toml = str(run_folder / "run.toml")
    trace = 'train.trace="steps 10-50"'
    job = mpidl(2, "train", toml, "--json", "--set", trace)
    assert job.status == 0, job.err
    assert (run_folder / "run" / "report.html").exists()
    page = report_with_slow_rank(run_folder / "run", 1)
    assert "Rank 1 on" in page and "train.shares" in page and "finished" in page
    file = run_folder / "run" / "trace-10-50.pftrace"
    slices = read(file.read_bytes())
    steps = [one for one in slices if one.name.startswith("step ")]
    assert sorted({one.name for one in steps}) == sorted(f"step {n}" for n in range(10, 51))
    assert len(steps) == 2 * 41 and {"exchange", "steps"} <= {one.track for one in slices}
    arrows = [one.flow for one in slices if "gradients" in one.name]
    assert arrows and all(arrows.count(flow) == 2 for flow in arrows), "one exchange on two ranks"
    # the time in exchange, as the flight recorder counts it over all steps
    (folder,) = flight.jobs(run_folder / "run")
    whole = sum(one.totals["reduce"] for one in flight.read_all(folder))
    traced = sum(one.ended - one.begun for one in slices if one.name == "reduce") / 1e9
    assert 0 < traced < whole
    if SHELL is not None:
        (found,) = ask(file, "select sum(dur) / 1e9 as s from slice where name = 'reduce';")
        assert float(found["s"]) == pytest.approx(traced)


def test_arrows_lead_from_where_a_message_is_sent_to_where_it_arrives(run_folder: Path) -> None:
    options = ("--set", "sync.algorithm=ring", "--set", "train.trace=5-9")
    job = mpidl(3, "train", str(run_folder / "run.toml"), "--json", *options)
    assert job.status == 0, job.err
    slices = read((run_folder / "run" / "trace-5-9.pftrace").read_bytes())
    messages = [one for one in slices if one.track.startswith("messages")]
    sent = {one.flow: one for one in messages if one.name.startswith("to rank")}
    came = {one.flow: one for one in messages if one.name.startswith("from rank")}
    assert sent and sent.keys() == came.keys() and len(sent) + len(came) == len(messages)
    assert {one.name for one in sent.values()} == {f"to rank {rank}" for rank in range(3)}
    assert all(came[flow].begun >= one.begun for flow, one in sent.items()), "nodes have one clock"


@pytest.mark.parametrize("strategy", ["hogwild"])
def test_ranks_that_do_not_wait_are_traced_too(run_folder: Path, strategy: str) -> None:
    options = ("--set", f"sync.strategy={strategy}", "--set", "train.trace=5-9")
    job = mpidl(2, "train", str(run_folder / "run.toml"), "--json", *options)
    assert job.status == 0, job.err
    slices = read((run_folder / "run" / "trace-5-9.pftrace").read_bytes())
    assert {"step 6", "reduce"} <= {one.name for one in slices}


def test_what_is_no_step(run_folder: Path) -> None:
    job = mpidl(1, "train", str(run_folder / "run.toml"), "--set", "train.trace=often")
    assert job.status == 1 and has_line(job.err, "10,000", '"steps 100-120"'), job.err
