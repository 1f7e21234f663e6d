"""Resuming a PyTorch module with other options, another length or corrected code."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

import mpidl  # noqa: E402
from mpidl.adapter.optim import BoundOptimizers  # noqa: E402
from mpidl.adapter.snapshot import codec  # noqa: E402
from mpidl.errors import ConfigError, MpidlError  # noqa: E402
from mpidl.report.metrics import read_metrics  # noqa: E402
from mpidl.step import StepContext, activate  # noqa: E402
from tests.support.raising import raises  # noqa: E402
from tests.support.training.callbacks import (  # noqa: E402, F401
    STEPS,
    assert_same_weights,
    newest,
    project,
    train,
)

JOB = """
import torch
from torch.optim import lr_scheduler as lrs
from mpidl import step

class Job(torch.nn.Module):
    def __init__(self, schedule="none", lr=0.1, decay=0.0, scale=1.0, noise=1.0, mode="min"):
        super().__init__()
        self.net = torch.nn.Linear(3, 3)
        self.register_buffer("scale", torch.tensor(scale).log())
        self.schedule, self.lr, self.decay, self.noise, self.mode = schedule, lr, decay, noise, mode

    def training_step(self, batch):
        self.noise *= 0.9 if self.training else 1
        return torch.nn.functional.cross_entropy(self.net(batch["x"]), batch["y"].long())

    def configure_optimizers(self):
        adam = torch.optim.Adam(self.parameters(), self.lr, weight_decay=self.decay)
        total = step.current().total_steps
        if self.schedule == "none":
            return adam
        if self.schedule.startswith("plateau"):
            plateau = lrs.ReduceLROnPlateau(adam, self.mode, 0.5, patience=0, threshold=0.99)
            more = [lrs.CosineAnnealingLR(adam, total)] if self.schedule == "plateau+" else []
            return [adam], [{"scheduler": plateau, "monitor": "val_loss"}, *more]
        scheduler = {
            "cosine": lambda: lrs.CosineAnnealingLR(adam, total),
            "cycle": lambda: lrs.OneCycleLR(adam, self.lr, total_steps=total),
            "lambda": lambda: lrs.LambdaLR(adam, lambda done: 1 - done / total),
            "sequence": lambda: lrs.SequentialLR(
                adam, [lrs.LinearLR(adam), lrs.CosineAnnealingLR(adam, total - 3)], [3]
            ),
        }[self.schedule]()
        return [adam], [{"scheduler": scheduler, "interval": "step"}]
"""


@pytest.fixture(autouse=True)
def _job(project: None) -> None:
    Path("job.py").write_text(JOB)


@pytest.fixture(params=["current", "0.4"])
def release(request: Any, monkeypatch: pytest.MonkeyPatch) -> str:
    """Also write optimizer states without initial values, as mpidl 0.4 did."""

    def save(self: Any, extra: Any) -> Any:
        return codec.encode((self._state(), extra), "", self._known)

    if request.param == "0.4":
        monkeypatch.setattr(BoundOptimizers, "save", save)
    return str(request.param)


def run(epochs: int, output: str = "run", accept: bool = False, **options: Any) -> list[float]:
    """Start or resume a run, and return the learning rates of all its steps."""
    sections = {"train": {"log_every": 1}, "checkpoint": {"accept_changes": accept}}
    train(epochs=epochs, output=output, model={"name": "job.py:Job", **options}, **sections)
    return [r["lr"] for r in read_metrics(Path(output, "metrics.jsonl")) if r["kind"] == "step"]


def saved_group() -> dict[str, Any]:
    state, _ = codec.decode(newest().state.shared["rate.torch"], "")
    return dict(state["optimizers"][0]["param_groups"][0])


@pytest.mark.ci("current-cycle-0.02")
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("lr", [0.1, 0.02])
@pytest.mark.parametrize("schedule", ["none", "cosine", "cycle", "lambda", "sequence"])
def test_schedule_continues_as_in_pytorch_with_the_new_settings(
    release: str, schedule: str, lr: float
) -> None:
    run(2, schedule=schedule)
    rates = run(4, schedule=schedule, lr=lr)
    with activate(StepContext(total_steps=4 * STEPS)):
        result = runpy.run_path("job.py")["Job"](schedule, lr).configure_optimizers()
    expected = []
    for _ in range(4 * STEPS):
        expected.append((result if schedule == "none" else result[0][0]).param_groups[0]["lr"])
        for config in () if schedule == "none" else result[1]:
            config["scheduler"].step()
    assert rates[2 * STEPS :] == pytest.approx(expected[2 * STEPS :])


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["cosine", "plateau"])
def test_other_hyperparameters_are_applied(schedule: str) -> None:
    run(1, schedule=schedule)
    run(2, schedule=schedule, decay=0.25)
    assert saved_group()["weight_decay"] == 0.25


@pytest.mark.slow
def test_plateau_keeps_its_reductions(release: str, capsys: Any) -> None:
    assert run(2, schedule="plateau")[-1] == 0.1
    assert run(3, schedule="plateau")[-1] == 0.05 and "warning" not in capsys.readouterr().err
    expected = 0.25 * (0.02 if release == "current" else 0.1)
    assert run(4, schedule="plateau", lr=0.02)[-1] == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "change", "name"),
    [
        ("plateau", {"mode": "max"}, "best"),
        ("plateau+", {}, "T_max"),
        ("none", {"scale": 2.0}, "scale"),
        ("none", {"noise": 2.0}, "noise"),
    ],
)
def test_change_that_cannot_be_applied_is_refused(schedule: str, change: Any, name: str) -> None:
    run(1, schedule=schedule)
    for _ in range(4):  # refusals do not count as crashes, which would discard the checkpoint
        with raises(ConfigError, match=name):
            run(2, schedule=schedule, **change)
    assert newest().meta.step == STEPS


@pytest.mark.ci
def test_corrected_code_resumes_and_both_versions_are_kept() -> None:
    fault = "        assert step.current().epoch < 1\n        self.noise *="
    Path("job.py").write_text(faulty := JOB.replace("        self.noise *=", fault))
    with raises(MpidlError, match="AssertionError"):
        run(2, schedule="cosine")
    before = newest().meta.config["model"]["code"]
    Path("job.py").write_text(JOB)
    with raises(ConfigError, setting="model.name") as refusal:
        run(2, schedule="cosine")
    assert "checkpoint.accept_changes" in refusal.value.remedy
    (first := Path("run/checkpoints/first.h5")).write_bytes(newest().path.read_bytes())
    run(2, accept=True, schedule="cosine")
    run(2, "unbroken", schedule="cosine")
    assert_same_weights("run", "unbroken")
    assert sorted(path.read_text() for path in Path("run/code").glob("*.py")) == sorted(
        [JOB, faulty]
    )
    record = newest().meta.origins[-1].environment["model.code"]
    assert before in record and newest().meta.config["model"]["code"] in record
    assert mpidl.Predictor(first).config.model.code == before


@pytest.mark.ci
def test_options_of_a_model_too_large_to_compare_need_consent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("mpidl.train.state.changes.MAX_COMPARED", 0)
    steps = len(run(1, lr=0.1))
    with pytest.raises(ConfigError, match="initial values"):
        run(2, lr=0.2)
    assert len(run(2, accept=True, lr=0.2)) == 2 * steps
