"""Differentially private runs: the same on any number of ranks, and what they have spent."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.cli.main import main
from mpidl.report.metrics import read_metrics
from tests.jobs.helpers import Job, has_line, mpidl

STEPS = 21


def train(folder: Path, ranks: int, *settings: str, flags: tuple[str, ...] = ()) -> Job:
    own = ["privacy.clip=1.0", *settings]
    texts = [word for text in own for word in ("--set", text)]
    return mpidl(ranks, "train", str(folder / "run.toml"), "--json", *flags, *texts)


def newest(folder: Path) -> ckpt.Checkpoint:
    return ckpt.read_checkpoint(ckpt.list_checkpoints(folder / "run" / "checkpoints")[0])


def test_the_ranks_change_nothing(run_folder: Path) -> None:
    """Samples are drawn and noise is added as by one rank, to the last bit."""
    found = []
    for ranks, more in ((1, ()), (2, ()), (4, ()), (2, ("sync.strategy=zero", "sync.stage=1"))):
        job = train(
            run_folder,
            ranks,
            "privacy.noise=1.0",
            "privacy.seed=3",
            f"train.max_steps={STEPS}",
            *more,
            flags=("--overwrite",),
        )
        assert job.status == 0 and "none, since privacy.seed" in job.err, job.err
        found.append(newest(run_folder).buffers["parameters"])
    np.testing.assert_array_equal(found[0], found[1])
    np.testing.assert_array_equal(found[0], found[2])
    np.testing.assert_allclose(found[0], found[3], atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("sampling", ["poisson", "shuffle"])
def test_a_run_keeps_to_its_epsilon_over_a_resume(
    run_folder: Path, sampling: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*settings: str, flag: str = "--overwrite", status: int = 0) -> tuple[Any, str]:
        own = ["privacy.clip=1.0", f"privacy.sampling={sampling}", *settings]
        texts = [word for text in own for word in ("--set", text)]
        capsys.readouterr()
        assert main(["train", str(run_folder / "run.toml"), "--json", flag, *texts]) == status
        out, err = capsys.readouterr()
        return json.loads(out.splitlines()[-1]) if out else {}, err

    whole, said = run("privacy.epsilon=8.0")
    assert whole["epsilon"] == pytest.approx(8, abs=0.01) and whole["epsilon"] <= 8
    assert has_line(said, "privacy", "epsilon")
    promised, first = newest(run_folder).meta.privacy, newest(run_folder).buffers["parameters"]
    assert promised is not None and promised.epsilon == whole["epsilon"]

    noise = f"privacy.noise={promised.mechanism.noise!r}"
    half, _ = run(noise, f"train.max_steps={STEPS}")
    assert 0 < half["epsilon"] < 8
    resumed, _ = run(noise, flag="--resume")
    assert resumed["epsilon"] == whole["epsilon"]
    records = read_metrics(run_folder / "run" / "metrics.jsonl")
    spent = [record["epsilon"] for record in records if record["kind"] == "step"]
    assert len(spent) == 3 * STEPS and spent == sorted(spent) and spent[-1] <= 8
    assert not np.array_equal(first, newest(run_folder).buffers["parameters"])  # secret noise
    assert "different settings" in run("privacy.noise=0.1", flag="--resume", status=1)[1]
