"""What private runs say of what epsilon does not cover, and what they refuse to learn from."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.cli.main import main
from mpidl.comm.context import init
from mpidl.config import build_config
from mpidl.errors import ConfigError
from mpidl.train.trainer import Trainer
from tests.support.raising import raises
from tests.support.training.teacher import MLP, samples, write

pytestmark = pytest.mark.ci

PRIVATE: dict[str, Any] = {"privacy": {"clip": 1.0, "noise": 1.0}}


def train(folder: Path, data: str, resume: Path | None = None, **sections: Any) -> list[str]:
    """Train for 4 steps with a checkpoint each; what the user is told."""
    tree = {
        "data": {"train": data},
        "model": MLP,
        "train": {"output": str(folder), "max_steps": 4, "global_batch": 8, "epochs": 2},
        "checkpoint": {"every_steps": 1, "keep": 9},
    }
    said: list[str] = []
    trainer = Trainer(build_config(tree | sections, "test"), init(), say=said.append, observers=[])
    trainer.prepare(resume_from=resume)
    trainer.run()
    trainer.close()
    return [text for text in said if "epsilon" in text]


@pytest.fixture
def data(tmp_path: Path, rng: np.random.Generator) -> str:
    return write(tmp_path / "data", samples("classification", rng)[0])


@pytest.mark.parametrize(("sections", "notes"), [(PRIVATE, 1), ({}, 0)])
def test_going_back_spends_more_than_is_counted(
    tmp_path: Path, data: str, sections: dict[str, Any], notes: int
) -> None:
    assert train(tmp_path / "run", data, **sections) == []
    newest, *_, first = ckpt.list_checkpoints(tmp_path / "run" / "checkpoints")
    assert train(tmp_path / "run", data, newest, **sections) == []
    said = train(tmp_path / "run", data, first, **sections)
    assert len(said) == notes and all("*.superseded" in text for text in said)


def test_a_teacher_tells_nothing_of_the_same_samples(
    tmp_path: Path, data: str, rng: np.random.Generator
) -> None:
    other = write(tmp_path / "other", samples("classification", rng)[0])
    for name, source, sections in (
        ("open", data, {}),
        ("other", other, {}),
        ("own", data, PRIVATE),
    ):
        train(tmp_path / f"{name}-teacher", source, **sections)
        taught = PRIVATE | {"task": {"distill": {"run": str(tmp_path / f"{name}-teacher")}}}
        if name == "open":
            with raises(ConfigError, match="differential privacy", setting="task.distill"):
                train(tmp_path / name, data, **taught)
        else:
            (said,) = train(tmp_path / name, data, **taught)
            assert "epsilon" in said and "teacher" in said


@pytest.mark.parametrize("label", ["tree", "height"])
def test_names_from_the_data_need_consent(tmp_path: Path, capsys: Any, label: str) -> None:
    table, data, run = tmp_path / "a.csv", str(tmp_path / "table"), tmp_path / "run"
    rows = (f"{n % 7}.5,{('oak', 'elm')[n % 2]}\n" for n in range(200))
    table.write_text("height,tree\n" + "".join(rows))
    assert main(["shard", str(table), "--label", label, "--out", data]) == 0
    with raises(ConfigError, setting="privacy.public_names"):
        train(run, data, **PRIVATE)
    train(run, data, privacy=PRIVATE["privacy"] | {"public_names": True})
    assert main(["export", str(run), str(tmp_path / "public.safetensors")]) == 0

    # A run without the setting resumes, and its export needs the consent.
    train(run, data, ckpt.list_checkpoints(run / "checkpoints")[-1], **PRIVATE)
    out = tmp_path / "w.safetensors"
    assert main(["export", str(run), str(out)]) == 1
    assert "--public-names" in capsys.readouterr().err and not out.exists()
    assert main(["export", str(run), str(out), "--public-names"]) == 0


def test_an_export_needs_consent_for_statistics_of_the_data(tmp_path: Path, capsys: Any) -> None:
    table, data, run = tmp_path / "a.csv", str(tmp_path / "table"), str(tmp_path / "run")
    table.write_text("height,mass\n" + "".join(f"{n / 7},{n / 3}\n" for n in range(200)))
    assert main(["shard", str(table), "--label", "mass", "--out", data]) == 0
    train(tmp_path / "run", data, **PRIVATE)
    assert main(["export", run, str(tmp_path / "w.safetensors")]) == 0
    assert main(["export", run, str(tmp_path / "w.c")]) == 1
    assert "--public-names" in capsys.readouterr().err and not (tmp_path / "w.c").exists()
    assert main(["export", run, str(tmp_path / "w.c"), "--public-names"]) == 0


def test_weights_may_know_other_samples(tmp_path: Path, data: str) -> None:
    weights = str(tmp_path / "w.safetensors")
    train(tmp_path / "open", data)
    assert main(["export", str(tmp_path / "open"), weights]) == 0
    for sections, notes in (({}, 0), (PRIVATE, 1)):
        model: dict[str, Any] = {"model": MLP | {"weights": weights}}
        said = train(tmp_path / f"run{notes}", data, **sections, **model)
        assert len(said) == notes and all("model.weights" in text for text in said)


def test_steps_of_a_series_are_in_many_samples(tmp_path: Path) -> None:
    rows = [f"{step % 5},{step % 3}" for step in range(60)]
    (tmp_path / "a.csv").write_text("\n".join(["x,y", *rows]))
    folder = str(tmp_path / "data")
    assert main(["shard", str(tmp_path / "a.csv"), "--frames", "4", "--out", folder]) == 0
    (said,) = train(tmp_path / "run", folder, **PRIVATE)
    assert "epsilon" in said and "series" in said
    assert train(tmp_path / "open", folder) == []
