"""Whole runs with every strategy: they learn, stop, resume, and are compared."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.sync import STRATEGIES, AsynchronousStrategy
from tests.jobs.helpers import MODULE, Job, mpidl, mpidl_until, require, resumed_step
from tests.support.jobs.failures import expect

pytestmark = pytest.mark.slow

VARIANTS = {name: [f"strategy={name}"] for name in STRATEGIES} | {
    "zero1": ["strategy=zero", "stage=1"],
    "zero3": ["strategy=zero", "stage=3", "bucket_mib=0.001"],
    "local": ["strategy=local_sgd", "steps=4"],
    "slow momentum": ["strategy=local_sgd", "start_epoch=0.5", "slow_momentum=0.2"],
    "push sum": ["strategy=gossip", "graph=random", "push_sum=true"],
    "random async gossip": ["strategy=async_gossip", "graph=random"],
    "bulk-synchronous": ["strategy=parameter_server", "staleness=0"],
    "stale-synchronous": ["strategy=parameter_server", "staleness=2", "servers=2"],
    "delay compensation": ["strategy=parameter_server", "delay_compensation=0.1"],
    "one-sided": ["strategy=one_sided_server", "staleness=3"],
}


def options(name: str, *more: str) -> list[str]:
    """Delays act as momentum (Mitliagkas et al., 2016): both are too much on a busy machine."""
    strategy = STRATEGIES[VARIANTS[name][0].partition("=")[2]]
    calm = ["optim.momentum=0.5"] if issubclass(strategy, AsynchronousStrategy) else []
    texts = [*(f"sync.{text}" for text in VARIANTS[name]), *calm, *more]
    return [word for text in texts for word in ("--set", text)]


def train(folder: Path, ranks: int, name: str, *more: str, flags: tuple[str, ...] = ()) -> Job:
    return mpidl(ranks, "train", str(folder / "run.toml"), "--json", *flags, *options(name, *more))


@pytest.mark.ci("hogwild", "local")
@pytest.mark.parametrize("name", VARIANTS)
def test_each_strategy_learns_stops_half_way_and_goes_on(run_folder: Path, name: str) -> None:
    """On 3 ranks, then resumed on 4: checkpoints know nothing of the ranks."""
    half = train(run_folder, 3, name, "train.max_steps=31")
    assert half.status == 0, half.err
    assert half.result["steps"] == 31
    resumed = train(run_folder, 4, name, flags=("--resume",))
    assert resumed.status == 0 and resumed_step(resumed.err) == 31, resumed.err
    result = resumed.result
    assert result["steps"] == 63 and result["accuracy"] > 0.9, result
    assert "sent_bytes" in result["strategy"]


@pytest.mark.parametrize(
    "name", [name for name in STRATEGIES if issubclass(STRATEGIES[name], AsynchronousStrategy)]
)
def test_modules_of_pytorch_learn_without_waiting(run_folder: Path, name: str) -> None:
    require("torch")
    job = train(run_folder, 3, name, MODULE, "model.synchronized=false", "train.epochs=2")
    assert job.status == 0 and job.result["accuracy"] > 0.6, job.err


def test_a_run_with_one_strategy_is_resumed_with_another(run_folder: Path) -> None:
    assert train(run_folder, 2, "zero", "train.max_steps=21").status == 0
    for name in ("gossip", "hogwild", "zero3"):
        resumed = train(run_folder, 3, name, flags=("--resume",))
        assert resumed.status == 0, resumed.err


def test_zero_is_resumed_where_it_was(run_folder: Path) -> None:
    """Parameters and momentum as in a straight run: on as many ranks to the last bit."""
    for stage in ("zero", "zero3"):
        output = f"train.output={run_folder}/{stage}"
        assert train(run_folder, 2, stage, output, "train.max_steps=30").status == 0
        assert train(run_folder, 2, stage, output, flags=("--resume",)).status == 0
        assert train(run_folder, 2, stage, output + "straight").status == 0
        ends = [
            ckpt.read_checkpoint(
                ckpt.list_checkpoints(run_folder / f"{stage}{end}" / "checkpoints")[0]
            )
            for end in ("", "straight")
        ]
        for key in ends[0].buffers:
            np.testing.assert_array_equal(
                ends[0].buffers[key], ends[1].buffers[key], err_msg=f"{stage} {key}"
            )


@pytest.mark.ci("allreduce")
@pytest.mark.parametrize(
    "name",
    [*STRATEGIES, "zero3", "stale-synchronous"],
)
def test_a_signal_stops_all_ranks_together(run_folder: Path, name: str) -> None:
    folder = run_folder / "run" / "checkpoints"
    command = ["train", str(run_folder / "run.toml"), "--json"]
    settings = options(name, "train.epochs=4000")
    job = mpidl_until(lambda: ckpt.list_checkpoints(folder), 4, *command, *settings)
    assert job.status == 75, job.err
    assert job.result["stopped"] and job.result["steps"] > 0


def test_compare(run_folder: Path) -> None:
    job = mpidl(
        3,
        "compare",
        str(run_folder / "run.toml"),
        "--strategies",
        "allreduce local_sgd:steps=4 hogwild parameter_server",
        "--slow",
        "1:3",
        "--out",
        str(run_folder / "compared"),
        "--json",
    )
    assert job.status == 0, job.err
    outcomes = job.result["outcomes"]
    assert [one["name"] for one in outcomes] == [
        "allreduce",
        "local_sgd:steps=4",
        "hogwild",
        "parameter_server",
    ]
    assert all(one["kept"] > 0 and len(one["speeds"]) == 3 for one in outcomes)
    assert outcomes[2]["report"]["staleness"] and outcomes[0]["report"]["sent_bytes"] > 0
    for name in ("comparison.md", "comparison.json", "comparison.png"):
        assert (run_folder / "compared" / name).stat().st_size > 0
    records = json.loads((run_folder / "compared" / "comparison.json").read_text())[0]["records"]
    steps = [record for record in records if record["kind"] == "step"]
    assert steps and all("seconds" in record and "sent_bytes" in record for record in steps)


@pytest.mark.ci
def test_what_cannot_work_is_refused(run_folder: Path) -> None:
    toml = str(run_folder / "run.toml")

    def refuse(ranks: int, *texts: str) -> Job:
        return mpidl(ranks, "train", toml, *(word for text in texts for word in ("--set", text)))

    expect(refuse(2, "sync.strategy=zero+hogwild"), "one strategy", "local_sgd")
    expect(
        refuse(2, "sync.strategy=zero", "sync.noise_scale=true"),
        "sync.noise_scale",
        'sync.strategy = "allreduce"',
    )
    expect(
        refuse(2, "sync.strategy=parameter_server", "sync.servers=2"),
        "no worker",
        "at most 1",
    )
    expect(
        refuse(2, "sync.strategy=parameter_server", "sync.staleness=-1"),
        "staleness",
    )
    edges = "sync.edges=[[0, 1], [2, 3]]"
    expect(
        refuse(4, "sync.strategy=gossip", "sync.graph=custom", edges),
        "not connected",
        "an edge",
    )
    expect(refuse(2, "sync.strategy=gossip", "sync.compression=int8"), "allreduce")
    expect(refuse(2, "sync.strategy=hogwild", "sync.sparse=true"), "momentum")
    several = "sync.strategy=hogwild", "optim.ema=0.9", "train.shares=measured"
    expect(refuse(2, *several), "optim.ema", "train.shares")
