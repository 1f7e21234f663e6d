"""Regressions from the command line: fields and vectors of real values as labels."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.report.metrics import read_metrics
from tests.jobs.helpers import Job, mpidl
from tests.jobs.resuming import check_resumed
from tests.support.jobs.regression import (
    fields,
    folder,  # noqa: F401
)
from tests.support.raising import REMEDY

pytestmark = pytest.mark.slow


def train(folder: Path, ranks: int, *args: str) -> Job:
    return mpidl(ranks, "train", str(folder / "run.toml"), "--json", *args)


def test_a_field_is_learned_evaluated_and_predicted(folder: Path) -> None:
    job = mpidl(2, "train", str(folder / "run.toml"), "--json", curves=True)
    assert job.status == 0, job.err
    target = fields(48, 1)["target"]
    assert "accuracy" not in job.result and job.result["evaluated_on"] == "test"
    assert job.result["rmse"] ** 2 < 0.1 * target.var() and job.result["r2"] > 0.9, job.result
    records = read_metrics(folder / "run" / "metrics.jsonl")
    assert all("accuracy" not in record for record in records)
    assert (folder / "run" / "training.png").stat().st_size > 0
    best = min(record["loss"] for record in records if record["kind"] == "evaluation")
    saved = ckpt.read_checkpoint(folder / "run" / "checkpoints" / ckpt.BEST).meta
    assert saved.metrics["loss"] == best and saved.best_score == -best
    for ranks in (1, 3):
        found = mpidl(ranks, "evaluate", str(folder / "run"), "--json").result
        assert found["loss"] == pytest.approx(best) and found["r2"] > 0.9
    run, out = str(folder / "run"), folder / "p.npz"
    job = mpidl(3, "predict", run, str(folder / "test"), "--out", str(out), "--json")
    assert job.status == 0 and job.result == {"samples": 48, "out": str(out)}, job.err
    with np.load(out) as archive:
        values = archive["value"]
    assert values.shape == target.shape and values.dtype == np.float32
    assert float(((values - target) ** 2).mean()) == pytest.approx(found["rmse"] ** 2, rel=1e-4)


def test_a_regression_is_resumed_bit_for_bit(folder: Path) -> None:
    """On another number of ranks, in the middle of an epoch."""
    check_resumed(str(folder / "run.toml"), folder, 30, 40)


@pytest.mark.ci("settings0-compares classes", "settings2-both")
@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (("loss.name=cross_entropy",), "compares classes"),
        (("loss.name=msee",), "'mse'?"),
        (("loss.name=mse", "data.label=field"), "both"),
    ],
)
def test_what_does_not_fit_is_refused(folder: Path, settings: tuple[str, ...], words: str) -> None:
    job = train(folder, 2, *(word for each in settings for word in ("--set", each)))
    assert job.status == 1 and words in job.err and job.err.count(REMEDY) == 1, job.err
