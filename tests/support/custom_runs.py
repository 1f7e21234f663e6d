"""Runs on the datasets of `custom_datasets.py`, in this process."""

from contextlib import closing

from mpidl.base.log import route_messages
from mpidl.config import build_config
from mpidl.train.state.kept_choices import follow_checkpoint
from mpidl.train.trainer import Trainer
from tests.paths import ROOT

FILE = f"{ROOT}/tests/support/custom_datasets.py"


def settings(output, dataset="Noisy", model="Pool", **sections):
    """Return the settings of a short run; `sections` are merged into them."""
    tree = {
        "data": {"train": f"{FILE}:{dataset}"},
        "model": {"name": f"{FILE}:{model}" if model.istitle() else model},
        "optim": {"lr": 0.02, "momentum": 0.0, "schedule": "constant"},
        "train": {
            "epochs": 2,
            "global_batch": 8,
            "micro_batches": 4,
            "seed": 5,
            "output": str(output),
        },
    }
    return tree | {name: tree.get(name, {}) | section for name, section in sections.items()}


def start(tree, context, *, resume=False, notes=None):
    """Return a trainer that is ready to run; it appends its notes to a list."""
    say = ([] if notes is None else notes).append
    with route_messages(say):
        config = follow_checkpoint(build_config(tree, "test"), context, resumes=resume)
    trainer = Trainer(config, context, say=say, observers=[])
    trainer.prepare(resume=resume, overwrite=not resume)
    return trainer


def train(tree, context, **options):
    """Return the parameters after a run, and its last loss."""
    with closing(start(tree, context, **options)) as trainer:
        result = trainer.run()
    return trainer.parts.model.parameters.values.copy(), result.quality.loss
