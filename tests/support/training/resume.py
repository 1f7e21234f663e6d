"""A run on several ranks that can be stopped and resumed."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.compression import COMPRESSORS
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.optim import OPTIMIZERS
from mpidl.sync import STRATEGIES, SynchronousStrategy
from mpidl.train.trainer import Trainer, default_observers

SAMPLES, BATCH, EPOCH = 250, 12, 21  # the last batch of an epoch has 10 samples
STOP = 30  # in the middle of the second epoch, and of a period between averages
COMPRESSION = {"topk": {"ratio": 0.05}}  # options in these tests; the defaults for others
TREES: dict[str, dict[str, Any]] = {
    **{
        name: {"sync": {"strategy": name}}
        for name in STRATEGIES
        if issubclass(STRATEGIES[name], SynchronousStrategy)
    },
    **{name: {"optim": {"name": name, "lr": 0.003}} for name in OPTIMIZERS},
    **{
        name: {
            "sync": {
                "compression": {"name": name} | COMPRESSION.get(name, {}),
                "bucket_mib": 0.002,
                "overlap": "layers",
            }
        }
        for name in COMPRESSORS
    },
    "buckets": {"sync": {"overlap": "layers", "bucket_mib": 0.001, "noise_scale": True}},
    "no error feedback": {"sync": {"compression": {"name": "int8", "error_feedback": False}}},
    "zero 1": {"sync": {"strategy": "zero", "stage": 1}},
    "zero 3": {"sync": {"strategy": "zero", "stage": 3, "bucket_mib": 0.001}},
    "local": {"sync": {"strategy": "local_sgd", "steps": 4}},
    "post-local": {"sync": {"strategy": "local_sgd", "steps": 4, "start_epoch": 0.5}},
    "slow momentum": {"sync": {"strategy": "local_sgd", "steps": 4, "slow_momentum": 0.5}},
    "gossip now and then": {"sync": {"strategy": "gossip", "period": 2}},
    "random gossip": {"sync": {"strategy": "gossip", "graph": "random"}},
    "push-sum": {"sync": {"strategy": "gossip", "graph": "random", "push_sum": True}},
    "batch norm of each rank": {
        "sync": {"strategy": "local_sgd", "steps": 4},
        "model": {"name": "resnet", "size": "tiny", "synchronized": False},
    },
    "plateau": {
        "optim": {"schedule": "plateau", "plateau": {"patience": 0, "threshold": 1.0}},
        "sync": {"strategy": "zero"},
    },
    "one cycle": {"optim": {"schedule": "one_cycle", "lr": 0.1}, "sync": {"strategy": "local_sgd"}},
    **{
        f"frozen, {name}": {"sync": sync, "model": {"name": "cnn", "frozen": ["conv2d1"]}}
        for name, sync in {
            "zero 3": {"strategy": "zero", "stage": 3, "bucket_mib": 0.001},
            "top-k": {"compression": {"name": "topk", "ratio": 0.05}},
            "gossip": {"strategy": "gossip"},
        }.items()
    },
    "dropout": {"model": {"name": "vit", "size": "tiny", "dropout": 0.2}},
}
LOSSY = {
    "sign": {"compression": "sign"},
    "powersgd": {"compression": "powersgd"},
    "local_sgd": {"strategy": "local_sgd"},
    "gossip": {"strategy": "gossip"},
}
TREES |= {  # the run stops after, at the end of, or within the warmup
    f"{name}, recipe, warmup {steps}": {
        "sync": LOSSY[name] | {"recipe": True, "warmup_steps": steps},
        "optim": {"name": "adamw", "lr": 0.003, "weight_decay": 0.1},
    }
    for name, steps in [
        *((name, steps) for name in ("sign", "local_sgd", "gossip") for steps in (6, STOP + 3)),
        ("powersgd", STOP),
    ]
}
NET = {"name": "tests.support.own_modules:Net"}
LONE = NET | {"synchronized": False}  # each rank has statistics of its own
TREES |= {
    "PyTorch": {
        "model": NET,
        "loss": {"name": "tests.support.own_modules:entropy"},
        "optim": {"name": "adam", "lr": 0.003, "clip_norm": 0.5},
        "sync": {"overlap": "layers", "bucket_mib": 0.001},
        "augment": {"flip": {"vertical": 0.5}},
    },
    "PyTorch, zero 2, float16": {
        "model": NET,
        "sync": {"strategy": "zero", "bucket_mib": 0.001},
        "train": {"precision": "float16"},
    },
    "PyTorch, zero 3": {"model": LONE, "sync": {"strategy": "zero", "stage": 3}},
    "PyTorch, dynamic parameters": {
        "model": {"name": "tests.unit.adapter.dynamic_modules:Scheduled"},
        "optim": {"name": "adamw", "lr": 0.01, "weight_decay": 0.1, "clip_norm": 0.5},
        "sync": {"strategy": "zero"},
    },
    "PyTorch, dynamic parameters, topk": {
        "model": {"name": "tests.unit.adapter.dynamic_modules:Scheduled"},
        "sync": {"compression": {"name": "topk", "ratio": 0.05}},
    },
    "PyTorch, local": {"model": LONE, "sync": {"strategy": "local_sgd", "steps": 4}},
    "PyTorch, topk, bfloat16": {
        "model": NET,
        "sync": {"compression": {"name": "topk", "ratio": 0.05}},
        "train": {"precision": "bfloat16"},
    },
}


@pytest.fixture(scope="module")
def folder() -> Iterator[Path]:
    """Images of 8 x 8 bytes with 4 classes, in a folder that all ranks see."""
    from mpidl.comm.context import init

    context = init()
    made = Path(context.on_root(tempfile.mkdtemp, "making a folder", str))
    rng = np.random.default_rng(0)
    arrays = {
        "image": rng.integers(0, 120, (SAMPLES, 8, 8), np.uint8),
        "label": rng.integers(0, 4, SAMPLES),
    }
    arrays["image"][:, :4, :4] += (arrays["label"] * 20).astype(np.uint8)[:, None, None]
    source = Source(
        SAMPLES, lambda low, high: {name: array[low:high] for name, array in arrays.items()}
    )
    write_dataset(source, made / "data", WriteOptions(3), context, lambda count: None)
    yield made
    context.barrier()
    if context.is_root:
        shutil.rmtree(made)


def train(
    context: Any, folder: Path, name: str, output: str, *, resume: bool = False, **settings: Any
) -> list[str]:
    """Train, and return what rank 0 was told."""
    if name.startswith("PyTorch"):
        pytest.importorskip("torch")
    tree: dict[str, Any] = {
        "data": {"train": f"{folder}/data", "test": f"{folder}/data"},
        "model": {"name": "mlp", "hidden": [24]},
        "optim": {"lr": 0.02},
    } | TREES[name]
    tree["train"] = tree.get("train", {}) | {
        "epochs": 2,
        "global_batch": BATCH,
        "output": f"{folder}/{output}",
        "log_every": 1,
    }
    for key, value in settings.items():
        section, _, option = key.partition("_")
        tree[section] = tree.get(section, {}) | {option: value}
    said: list[str] = []
    config = build_config(tree, "test")
    observers = default_observers(config, context, quiet=True)
    trainer = Trainer(config, context, say=said.append, observers=observers)
    trainer.prepare(resume=resume, overwrite=not resume)
    trainer.run()
    trainer.close()
    return said
