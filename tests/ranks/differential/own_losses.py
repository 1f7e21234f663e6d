"""Draws modules with their own losses, and trains each as a run and in a plain DataLoader loop.

A case is the source of one file.
"""

import random
from dataclasses import dataclass

import numpy as np
import torch

from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.data import LaneSampler
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.inference.predict import Predictor
from mpidl.train.trainer import Trainer
from tests.support.data.lanes import lane_order

LOSS_SEEDS = 20_000
EPOCHS, RATE = 2, 0.05
SOURCE = """
import torch
from torch import nn
from torch.nn import functional as F


def make_data():
    generator = torch.Generator().manual_seed({seed})
    x = torch.randn({samples}, *{shape}, generator=generator)
    x = x[x.flatten(1).sum(1).argsort()] if {is_sorted} else x
    s = x.sum(1)
    return x, {label}


class Samples(torch.utils.data.TensorDataset):
    def __init__(self):
        super().__init__(*make_data())


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed({seed})
        self.body, self.head = {layer}(3, 4{kernel}), {layer}(4, {width}{kernel})

    def forward(self, x):
        h = self.body(x).tanh()
        o = self.head(h)
        return {forward}


def loss(outputs, y):
    o = {select}
    o, y = {output_side}, {target_side}
    return {loss}
"""
VECTOR_LABELS = {
    "number": "s",
    "column": "s[:, None]",
    "two classes": "(s > 0).long()",
    "rare class": "(s == s.max()).long()",
    "column of two classes": "(s[:, None] > 0).long()",
    "three classes": "(s > 0).long() + (s > 1)",
    "time and event": "torch.stack([s.exp(), (x[:, 0] > -0.5).float()], 1)",
}
IMAGE_LABELS = {"map": "s", "mask": "(s > 0).long()"}
FORWARDS = {  # with the expression by which the loss takes its output
    "tensor": ("o", "outputs"),
    "flat": ("o.squeeze(1)", "outputs"),
    "squeezed": ("o.squeeze()", "outputs"),
    "tuple": ("h.flatten(1)[:, :4].detach(), o", "outputs[1]"),
    "dict": ("{'score': o.squeeze(1), 'hidden': h.flatten(1)[:, :4].detach()}", "outputs['score']"),
}
OUTPUT_SIDES = ("o", "o", "o.squeeze(1)", "o.unsqueeze(1)", "o.reshape(len(o), -1)", "o.flatten()")
TARGET_SIDES = ("y", "y", "y.unsqueeze(1)", "y.squeeze(1)", "y.view_as(o)", "y.flatten()")
VALUE_LOSSES = {
    "square": "((o - y) ** 2).mean()",
    "mse": "F.mse_loss(o, y)",
    "sum": "F.smooth_l1_loss(o, y, reduction='sum') / 8",
    "pair": "((o - y).square() * (y > 0)).sum(), (y > 0).sum() + 0.5 * len(y)",
    "covariance": "(o * o).mean() - ((o - o.mean()) * (y - y.mean())).mean()",
    "ranking": "F.softplus((o[None] - o[:, None]) * (y[:, None] - y[None]).sign()).mean()",
}
BINARY_LOSSES = {
    "logit": "F.binary_cross_entropy_with_logits(o, y.float())",
    "weighted logit": "nn.BCEWithLogitsLoss(pos_weight=torch.tensor(3.0))(o, y.float())",
    "probability": "F.binary_cross_entropy(o, y.float())",
    "written probability": "-(y * o.log() + (1 - y) * (1 - o).log()).mean()",
    "focal": "((o.sigmoid() - y).square() * F.softplus(o * (1 - 2 * y))).mean()",
    "dice": "1 - (2 * (o.sigmoid() * y).sum() + 1) / (o.sigmoid().sum() + y.sum() + 1)",
}
AT_RISK = "((y[:, 0] >= y[:, :1]) * o.flatten().exp()).sum(1).log()"
UNLIKE_LOSSES = {  # with their label and the width of their output
    "quantiles": ("number", 3, "F.softplus((y[:, None] - o) * o.new_tensor([-1, 2, 3])).mean()"),
    "mixture": ("column", 5, "-(-(o - y).square()).logsumexp(1).mean()"),
    "ordinal": ("three classes", 2, "(o - (y[:, None] > o.new_tensor([0, 1])) * 1).cosh().mean()"),
    "wide head": ("three classes", 7, "F.cross_entropy(o, y)"),
    "hazard": ("time and event", 1, "F.softplus(o.flatten() * (y[:, 0].tanh() - y[:, 1])).mean()"),
    "cox": ("time and event", 1, f"(y[:, 1] * ({AT_RISK} - o.flatten())).mean()"),
}


@dataclass(frozen=True)
class LossCase:
    """A module, a loss and data, with which a plain loop runs."""

    seed: int
    label: str
    forward: str
    loss: str
    sides: tuple[str, str]
    samples: int
    batch: int
    is_sorted: bool
    is_stored: bool
    kind = "own loss"

    @property
    def link(self):
        """What the single output is, if the loss is its binary cross entropy."""
        return next((link for link in ("logit", "probability") if self.loss.endswith(link)), None)

    def write_source(self):
        is_image = self.label in IMAGE_LABELS
        _, width, unlike = UNLIKE_LOSSES.get(self.loss, ("", 1, ""))
        forward, select = FORWARDS[self.forward]
        source = SOURCE.format(
            seed=self.seed,
            samples=self.samples,
            shape=(3, 4, 5) if is_image else (3,),
            is_sorted=self.is_sorted,
            label=(VECTOR_LABELS | IMAGE_LABELS)[self.label],
            layer="nn.Conv2d" if is_image else "nn.Linear",
            kernel=", 1" if is_image else "",
            width=width,
            forward=forward,
            select=select,
            output_side=self.sides[0],
            target_side=self.sides[1],
            loss=unlike or (VALUE_LOSSES | BINARY_LOSSES)[self.loss],
        )
        if self.link == "probability":
            return source.replace("self.head(h)", "self.head(h).sigmoid()")
        return source

    def has(self, blocks):
        return False

    def meets_a_limit(self, ranks):
        """Return whether the loss broadcasts."""
        return _broadcasts(self)


def draw_loss_case(seed):
    """Return the first drawn case with which a plain loop runs."""
    draw = random.Random(seed)
    while True:
        family = draw.choice(
            [VALUE_LOSSES, VALUE_LOSSES, BINARY_LOSSES, BINARY_LOSSES, UNLIKE_LOSSES]
        )
        loss = draw.choice(list(family))
        sides = draw.choice(OUTPUT_SIDES), draw.choice(TARGET_SIDES)
        if family is VALUE_LOSSES:
            label = draw.choice(["number", "number", "column", "map"])
        elif family is BINARY_LOSSES:
            label = draw.choice(["two classes", "rare class", "column of two classes", "mask"])
        else:
            label, sides = family[loss][0], ("o", "y")
        sizes = draw.choice([(24, 8), (26, 8), (25, 8), (33, 12)])
        flags = draw.random() < 0.5, draw.random() < 0.5
        case = LossCase(seed, label, draw.choice(list(FORWARDS)), loss, sides, *sizes, *flags)
        try:
            train_plainly(case)
        except (RuntimeError, ValueError, IndexError, TypeError):
            continue
        if not _broadcasts(case) or draw.random() < 0.2:  # mostly correct programs
            return case


def _load(case):
    scope = {}
    exec(case.write_source(), scope)
    return scope


def _broadcasts(case):
    """Return whether the plain loop itself gives both sides of the loss different shapes."""
    scope = _load(case)
    x, y = scope["make_data"]()
    names = {"outputs": scope["Net"]()(x), "y": y}
    names["o"] = eval(FORWARDS[case.forward][1], names)
    o, y = (eval(side, names) for side in case.sides)
    return case.loss not in UNLIKE_LOSSES and o.shape != y.shape


def train_plainly(case):
    scope = _load(case)
    module = scope["Net"]()
    optimizer = torch.optim.SGD(module.parameters(), RATE)
    sampler = LaneSampler(case.samples, case.batch, seed=case.seed, shuffle=False, order="blocks")
    lanes = [lane_order(sampler, 0, lane) for lane in range(case.batch)]
    batches = [[int(lane[n]) for lane in lanes if n < len(lane)] for n in range(sampler.steps)]
    for _ in range(EPOCHS):
        for x, y in torch.utils.data.DataLoader(scope["Samples"](), batch_sampler=batches):
            optimizer.zero_grad()
            loss = scope["loss"](module(x), y)
            (loss[0] / loss[1] if isinstance(loss, tuple) else loss).backward()
            optimizer.step()
    return module


def train_run(case, context, folder, say):
    """Return the predictor of the run's last checkpoint; on rank 0 only."""
    file, output = folder / f"case{case.seed}.py", folder / f"run-{case.seed}"
    context.on_root(lambda: file.write_text(case.write_source()), "writing the case", int)
    data = f"{file}:Samples"
    if case.is_stored:
        x, y = (tensor.numpy() for tensor in _load(case)["make_data"]())
        arrays = {"x": np.moveaxis(x, 1, -1), "label": y}
        data = str(folder / f"data-{case.seed}")
        source = Source(len(x), lambda a, b: {name: each[a:b] for name, each in arrays.items()})
        write_dataset(source, folder / data, WriteOptions(1), context, lambda count: None)
    settings = {
        "data": {"train": data, "mean": 0.0, "std": 1.0, "shuffle": False},
        "model": {"name": f"{file}:Net"},
        "loss": {"name": f"{file}:loss"},
        "task": {"normalize": False},
        "optim": {
            "name": "sgd",
            "lr": RATE,
            "momentum": 0,
            "schedule": "constant",
            "weight_decay": 0,
        },
        "train": {
            "epochs": EPOCHS,
            "global_batch": case.batch,
            "seed": case.seed,
            "output": str(output),
        },
    }
    if case.is_stored:
        settings["data"]["validation"] = data
    trainer = Trainer(build_config(settings, "case"), context, say=say, observers=[])
    try:
        trainer.prepare(resume=False)
        trainer.run()
    finally:
        trainer.close()
    if not context.is_root:
        return None
    return Predictor(ckpt.list_checkpoints(output / "checkpoints")[0], context.alone())


def train(case, context, folder, say):
    """Return the weights and predictions of the run and of the plain loop; on rank 0 only."""
    predictor = train_run(case, context, folder, say)
    if predictor is None:
        return {}, {}
    form = predictor.spec.target_form
    if form and form.unit_axes is not None and _broadcasts(case):
        say("warning: the run has stated that it does not repeat the broadcast of the plain loop")
    reference = train_plainly(case)
    x, _ = _load(case)["make_data"]()
    (name,) = (field.name for field in predictor.spec.features)
    predicted = predictor.predict({name: np.moveaxis(x.numpy(), 1, -1)})
    with torch.no_grad():
        output = eval(FORWARDS[case.forward][1], {"outputs": reference(x)})
    if "probability" in predicted:
        assert case.link or _broadcasts(case)
        actual = predicted["probability"][..., 1]
        output = output if case.link == "probability" else output.sigmoid()
    else:
        assert not case.link or _broadcasts(case)
        names = ("value", "output", "output_1", "output_score")
        actual = next(predicted[name] for name in names if name in predicted)
    (layer,) = predictor.model.layers
    layer.refresh()
    results = (
        {**layer.module.state_dict(), "prediction": torch.from_numpy(actual).flatten()},
        {**reference.state_dict(), "prediction": output.flatten()},
    )
    return tuple({key: tensor.cpu().double() for key, tensor in each.items()} for each in results)
