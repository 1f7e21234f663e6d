"""Draws the data for `mpidl init`, and single settings that a user then changes."""

import numpy as np

EDITS = (
    "model.weights=earlier",
    "privacy.clip=1.0 privacy.epsilon=3.0",
    "data.mean=0.0 data.std=1.0",
    "model.name=probes.py:Net",
    "model.name=probes.py:Step",
    "model.dropout=0.2",
    "optim.name=sgd",
    "optim.clip_norm=1.0",
    "train.precision=bfloat16",
    "train.micro_batches=2",
    "sync.strategy=zero",
    "sync.strategy=local_sgd",
    "sync.strategy=hogwild",
    "sync.compression=int8",
    "loss.name=mae",
    "task.distill.run=earlier",
    "data.balance=classes",
)
SMALL = "model.name=mlp model.hidden=[8]"
EARLIER = {
    "data": {"train": "data/train"},
    "model": {"name": "mlp", "hidden": [8]},
    "train": {"epochs": 1, "global_batch": 16, "output": "earlier"},
}


def draw_table(rng):
    """Write table.csv, and return the options of `mpidl shard`."""
    values = np.random.default_rng(rng.randrange(1 << 30))
    x = values.normal(size=(rng.choice((200, 2500)), 3))
    y = x[:, 0] - x[:, 1] ** 2 + values.normal(size=len(x)) / 4
    options = ["table.csv", "--label", "y", "--split", "0.8,0.2"]
    kind = rng.choice(("classes", "values", "series"))
    if kind == "classes":
        y = y > 0
    elif kind == "series":
        y = (y - y.mean()).cumsum()
        options += ["--feature", "y", "--frames", "8", "--ahead", "1"]
    np.savetxt("table.csv", np.c_[x, y], "%.5g", ",", header="a,b,c,y", comments="")
    return options


def write_command(edit):
    settings = f"train.max_steps=2 {edit}"
    if edit == "model.weights=earlier":
        settings += f" {SMALL}"
    return ["train", "init.toml", "--overwrite", *(f"--set={each}" for each in settings.split())]
