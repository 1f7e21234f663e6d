"""Every setting that differs from the checkpoint's is either applied or refused."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.checkpoint import list_checkpoints, read_checkpoint
from mpidl.cli.main import main
from mpidl.config import Config, build_config
from mpidl.config.load import override
from mpidl.errors import MpidlError
from mpidl.options import is_section
from mpidl.train.trainer import Trainer

BASE = (
    "data.train=data data.validation=data model.name=cnn model.channels=[2] model.hidden=[] "
    "train.epochs=4 train.global_batch=8 checkpoint.mode=sync"
)
PLATEAU = "optim.schedule=plateau optim.plateau.patience=0 optim.plateau.threshold=0.9"
CYCLE, STEP = "optim.schedule=one_cycle", "optim.schedule=step optim.milestones=[1]"
PRIVATE, TAUGHT = "privacy.clip=1 privacy.noise=1 privacy.seed=1", "task.distill.run=teacher"

# Each row is a change, followed by the settings that both jobs have.
APPLIED = [  # the resumed run ends with another checkpoint, result or best.h5
    *("data.balance=classes", "data.epoch_samples=16", "data.shuffle=false", "data.order=lanes"),
    *(
        "data.validation=other",
        "data.test=other",
        "task.best=loss",
        "task.top_k=2 task.name=classification",
    ),
    *(f"task.distill.{change} {TAUGHT}" for change in ("temperature=9", "weight=0.1")),
    *("loss.label_smoothing=0.2 loss.name=cross_entropy", "optim.name=lars", "optim.lr=0.01"),
    *("optim.base_batch=2", "optim.scaling=sqrt optim.base_batch=2", "optim.clip_norm=0.01"),
    *("optim.schedule=constant", "optim.warmup_epochs=3", "optim.floor=0.5"),
    *("optim.momentum=0.5", "optim.weight_decay=0.1", "optim.beta2=0.5 optim.name=adam"),
    *(f"optim.milestones=[3] {STEP}", f"optim.gamma=0.5 {STEP}", "optim.ema=0.5 optim.ema=0.9"),
    'optim.groups=[{params="conv2d1",lr=0.001}]',
    *(
        f"optim.plateau.{change} {PLATEAU}"
        for change in ("metric=accuracy", "factor=0.5", "patience=5", "threshold=0", "floor=0.5")
    ),
    f"optim.plateau.cooldown=1 {PLATEAU} train.epochs=6",
    *(
        f"optim.one_cycle.{change} {CYCLE} optim.one_cycle.pct_start=0.7"
        for change in (
            *("pct_start=0.1", "div_factor=2", "final_div_factor=1", "cycle_momentum=false"),
            *("base_momentum=0.5", "max_momentum=0.99"),
        )
    ),
    *("train.epochs=5", "train.micro_batches=2", "train.precision=bfloat16", "train.max_steps=10"),
    "train.patience=1 optim.lr=1e-30",
    *("train.steps=18", "optim.warmup_steps=12"),
    *("sync.compression.name=sign", "sync.compression.ratio=0.5 sync.compression.name=topk"),
    *("augment.crop.padding=1", "augment.flip.vertical=1", "augment.noise.std=0.5"),
    *(
        "augment.roll.axes=[0]",
        "augment.rotate.reflect=true",
        "augment.jitter.contrast=0.5 data.normalize=field",
    ),
    *("augment.cutout.size=2", "augment.mixup.alpha=1", "augment.cutmix.alpha=1"),
    f"privacy.seed=2 {PRIVATE}",
    "privacy.delta=1e-3 privacy.clip=1 privacy.noise=1",
    "privacy.accountant=pld privacy.clip=1 privacy.noise=5",
]
REFUSED = [
    *("data.train=other", "data.feature=y", "data.label=x", "data.normalize=field"),
    *("data.robust=true", "data.ramps=4", "data.flag_missing=true", "data.forward_fill=true"),
    *("task.predict_change=true", "task.linear_path=true", "data.log=true", "task.prediction=0"),
    *("data.mean=9", "data.std=9", "data.drop_last=true", "model.name=mlp", "model.channels=[3]"),
    *('data.tensors=["x"]', "task.limits={y={min=0}}"),
    *(
        "model.weights=teacher/checkpoints/best.h5",
        'model.frozen=["conv2d1"]',
        "task.name=regression",
    ),
    *(TAUGHT, 'task.maximize=["loss"]', "optim.name=adam", "optim.ema=0.9", "loss.name=mse"),
    *(
        "train.global_batch=4",
        "train.seed=1",
        "privacy.noise=1",
        "privacy.epsilon=3",
    ),
    *(f"privacy.{change} {PRIVATE}" for change in ("clip=2", "noise=2", "sampling=shuffle")),
]
# Checkpoints hold nothing that could override these; each job takes them from its configuration.
OF_EACH_JOB = (
    *("stage.", "parallel.", "checkpoint.", "backend.", "security.", "fault.", "sync.", "augment."),
    *("train.output", "train.log_every", "train.shares", "train.trace", "train.callbacks"),
    *("train.validate_every", "train.baselines", "train.report_samples", "train.skip_nonfinite"),
    *("train.validate_epochs", "train.loss_per_micro_batch", "train.per_rank_state"),
    *("data.trust_held_out", "data.trust_fields", "privacy.public_names"),
    *("data.named_axes", "data.share_scales", "data.spatial_weights", "data.tile"),  # of fields
    *("data.by_position", "data.exact_levels", "data.aligned_axes"),  # of fields
    *(
        "data.spatial_axes",
        "data.staggered_axes",
        "data.ignore_rare_gaps",
    ),  # of fields and forecasts
    "data.use_groups",  # of grouped splits
    "model.allow_pickle",
    "optim.automatic",  # it only names the keys that mpidl has chosen
    "train.round_micro_batches",  # it needs several ranks
    *("data.driver", "data.verify", "data.workers", "data.window_bytes", "data.read_bytes"),
    *("data.weights", "data.collate", "data.ragged", "data.source", "data.code"),
    *(
        "data.train_args",
        "data.validation_args",
        "data.test_args",
        "data.start_method",
        "data.generated",
        "data.legacy_seeds",
    ),
)
# These are compared through the model's inputs and parameters, as the refused rows show.
OF_THE_MODEL = ("model.size", "data.layout", "data.exact", "data.legacy_inputs", "data.channels")
OF_THE_MODEL += ("data.standardize_one_hot",)
OF_USER_CODE = ("model.code", "loss.code")  # see test_changed_code.py


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder := tmp_path_factory.mktemp("settings"))
        for seed, name in enumerate(("data", "other")):
            y, draw = np.arange(32) % 4 % 3, np.random.default_rng(seed).random
            x = (draw((32, 4, 4, 3)) + y[:, None, None, None] / 2).astype("f4")
            np.savez("a.npz", x=x, y=y)
            assert main(["shard", "a.npz", "--out", name]) == 0
        train("train.output=teacher")
    return folder


@pytest.fixture(autouse=True)
def _in_folder(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder)


def train(settings: str, *, stop: int = 0) -> list[Any]:
    """Start or resume a run, and return what it has produced."""
    tree: dict[str, Any] = {}
    for text in f"{BASE} {settings} {f'train.max_steps={stop}' if stop else ''}".split():
        override(tree, text)
    trainer = Trainer(build_config(tree, "test"), observers=[])
    try:
        trainer.prepare(auto_resume=True)
        result = trainer.run()
    finally:
        trainer.close()
    checkpoints = trainer.output / "checkpoints"
    last, best = map(read_checkpoint, (list_checkpoints(checkpoints)[0], checkpoints / "best.h5"))
    if result.epsilon is not None:  # the noise has no seed
        return [result.epsilon]
    values = last.buffers["parameters"].tobytes()
    return [values, result.quality, result.test is None, best.meta.best_score]


def resume(row: str, path: Path) -> tuple[list[Any], list[Any]]:
    """Return the outcomes of resuming with and without the change."""
    change, _, common = row.partition(" ")
    train(f"{common} train.output={path}/same", stop=8)
    shutil.copytree(path / "same", path / "changed")
    changed = train(f"{common} {change} train.output={path}/changed")
    return changed, train(f"{common} train.output={path}/same")


def names_of(kind: Any, prefix: str = "") -> Iterator[str]:
    for key, inner in kind.keys().items():
        yield from names_of(inner, f"{prefix}{key}.") if is_section(inner) else [prefix + key]


def test_tables_cover_every_setting() -> None:
    tried = tuple(row.partition("=")[0] for row in APPLIED + REFUSED)
    listed = (*OF_EACH_JOB, *OF_THE_MODEL, *OF_USER_CODE)
    assert not [n for n in names_of(Config) if n not in tried and not n.startswith(listed)]


@pytest.mark.core("optim.lr=0.01")
@pytest.mark.ci("train.epochs=5")
@pytest.mark.slow
@pytest.mark.parametrize("row", APPLIED)
def test_change_is_applied(row: str, tmp_path: Path) -> None:
    changed, same = resume(row, tmp_path)
    assert changed != same


@pytest.mark.core("model.weights=teacher/checkpoints/best.h5")
@pytest.mark.slow
@pytest.mark.parametrize("row", REFUSED)
def test_change_is_refused(row: str, tmp_path: Path) -> None:
    train(f"{row.partition(' ')[2]} train.output={tmp_path}", stop=8)
    change, _, common = row.partition(" ")
    with pytest.raises(MpidlError):
        train(f"{common} {change} train.output={tmp_path}")
    assert read_checkpoint(list_checkpoints(tmp_path / "checkpoints")[0]).meta.step == 8


@pytest.mark.ci
def test_model_weights_may_be_removed_moved_or_copied(tmp_path: Path) -> None:
    weights, output = shutil.copy("teacher/checkpoints/best.h5", tmp_path), tmp_path / "run"
    train(f"model.weights={weights} train.output={output}", stop=4)
    moved = Path(weights).rename(tmp_path / "moved.h5")
    train(f"model.weights={moved} train.output={output}", stop=8)
    train(f"model.weights=teacher/checkpoints/best.h5 train.output={output}", stop=12)
    expected = train(f"model.weights={moved} train.output={tmp_path}/whole")
    assert train(f"train.output={output}") == expected
