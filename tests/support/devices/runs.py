"""Trains modules on the emulated GPU, and compares the results."""

from contextlib import closing

import pytest

pytest.importorskip("torch")
from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.train.trainer import Trainer
from tests.gpu import mock_torch
from tests.ranks.devices import run_code
from tests.ranks.optimization.runs import History

TORCH = "torch" if mock_torch.mode else "torch-cpu"
FILE = run_code.__file__


def model(name, **options):
    return {"model": {"name": f"{FILE}:{name}", **options}}


def train(context, output, backend, sections, *, steps=0, resume=False):
    """Train a run, and return its newest checkpoint and its records."""
    tree = {
        "data": {"train": f"{FILE}:Classes", "validation": f"{FILE}:Classes", "workers": 0},
        "train": {"epochs": 2, "global_batch": 8, "micro_batches": 4, "max_steps": steps},
        "backend": {"name": backend},
    } | model("Plain")
    tree["data"]["trust_held_out"] = True
    tree |= {name: tree.get(name, {}) | section for name, section in sections.items()}
    tree["train"]["output"] = str(output)
    history = History()
    with closing(Trainer(build_config(tree, "test"), context, observers=[history])) as trainer:
        assert trainer.parts.model.ops.name == backend.removesuffix("-cpu")
        trainer.prepare(resume=resume)
        trainer.run()
    return ckpt.list_checkpoints(output / "checkpoints")[0], history
