"""`mpidl plan --measured` with the directories of real runs."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.report.metrics import read_metrics
from tests.jobs.helpers import mpidl

pytestmark = pytest.mark.slow

STEPS = 8


def train(folder: Path, ranks: int, global_batch: int, *settings: str) -> Path:
    output = folder / f"run-{ranks}-{global_batch}"
    settings += (f"train.output={output}", f"train.global_batch={global_batch}")
    settings += (f"train.max_steps={STEPS}", "train.log_every=1")
    job = mpidl(ranks, "train", str(folder / "run.toml"), *(f"--set={item}" for item in settings))
    assert job.status == 0, job.err
    return output


@pytest.mark.ci("allreduce")
@pytest.mark.parametrize(
    "sync",
    [
        pytest.param("{strategy='allreduce'}", id="allreduce"),
        pytest.param("{strategy='zero', stage=1}", id="zero1"),
        pytest.param("{strategy='zero', stage=2}", id="zero2"),
        pytest.param("{strategy='zero', stage=3}", id="zero3"),
    ],
)
def test_a_plan_reproduces_the_step_time_and_the_traffic_of_its_runs(run_folder, capsys, sync):
    single, pair = (train(run_folder, ranks, 12 * ranks, f"sync={sync}") for ranks in (1, 2))
    assert main(["plan", "--json", "--ranks=2", f"--measured={pair}", f"--measured={single}"]) == 0
    result = json.loads(capsys.readouterr().out)
    records = [
        record for record in read_metrics(pair / "metrics.jsonl") if record["kind"] == "step"
    ]
    times = [after["seconds"] - before["seconds"] for before, after in pairwise(records)]
    assert result["machine"]["ranks_per_node"] == 2
    assert result["steps"][0]["seconds"] == pytest.approx(sorted(times)[len(times) // 2])
    sent = records[-1]["sent_bytes"] / STEPS
    assert result["steps"][0]["sent_bytes"] == pytest.approx(sent, rel=0.1)


def test_runs_that_do_not_match_are_rejected(run_folder, capsys):
    single, pair = (train(run_folder, ranks, 24) for ranks in (1, 2))
    gossip = train(run_folder, 2, 48, "sync={strategy='gossip'}")
    compressed = train(run_folder, 2, 32, "sync.compression.name=topk")
    for arguments, term in (
        ([f"--measured={single}", f"--measured={pair}"], "batch size"),
        ([f"--measured={pair}", "--ranks-per-node=1"], "--ranks-per-node"),
        ([f"--measured={pair}", "--gpu-link-gb-s=150"], "--gpu-link-gb-s"),
        ([f"--measured={pair}", "--zero-stage=3"], "--zero-stage"),
        ([f"--measured={gossip}"], "gossip"),
        ([f"--measured={compressed}"], "topk"),
        ([f"--measured={run_folder}"], "config.json"),
    ):
        assert main(["plan", *arguments]) == 1
        assert term in capsys.readouterr().err
