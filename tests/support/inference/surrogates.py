"""Draws small surrogates with their data, and computes what they mean in plain PyTorch."""

import csv
import shutil
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

import numpy as np

import mpidl
from mpidl import nn
from mpidl.backend.contract.basic import ACTIVATIONS
from mpidl.models.weights.module import refresh_module
from tests.support.training.outcome import command, shard_arrays, train
from tests.support.training.transformed import SPLIT, read

ROWS = 64
NAMES = [
    "T",
    "t",
    "ρ",
    "a */ b",
    "/* c",
    "2nd",
    "int",
    "why??/",
    "end\\",
    'say "x"',
    "$y",
    "w" * 80,
]
MODULE = """
import torch
from torch import nn

class Net(nn.Sequential):
    def __init__(self, outputs):
        super().__init__(nn.Flatten(), nn.LazyLinear(7), {middle}, nn.Linear(7, outputs))
        self.to(torch.{dtype})
"""
MIDDLES = (
    "nn.Tanh()",
    "nn.LeakyReLU(0.1)",
    "nn.BatchNorm1d(7), nn.GELU()",
    "nn.Dropout(), nn.SiLU()",
)


def pick(rng, choices):
    return choices[rng.integers(len(choices))]


def draw_columns(rng):
    """Return values that are ordinary, far from 0, piled up, and spread over many decades."""
    u = rng.normal(size=(5, ROWS))
    return {
        "plain": u[0] * 10.0 ** rng.integers(-12, 12),
        "offset": pick(rng, [300, 1e5, -3e5]) + u[1],
        "piled": 0.2 / (1 + np.exp(-np.minimum(6 + 8 * u[2], 16))),
        "decades": 10 ** (3 * u[3] - 8) * (rng.random(ROWS) > 0.1),
        "signed": np.sinh(6 * u[4]),
    }, u


def with_gaps(rng, values):
    gaps = rng.random(values.shape) < 0.25
    return np.where(gaps, np.nan, values)


def write_table(columns):
    with Path("a.csv").open("w", newline="") as file:
        csv.writer(file).writerows([columns, *zip(*columns.values(), strict=True)])


def table(rng, classes=0):
    columns, u = draw_columns(rng)
    for name in ("offset", "decades"):
        columns[name] = with_gaps(rng, columns[name])
    names = dict(zip(columns, map(str, rng.permutation(NAMES)), strict=False))
    columns = {names[name]: values for name, values in columns.items()}
    columns["soil"] = rng.choice(["clay", "Clay!", "*/ sand"], ROWS)
    labels = {"rate": 10 ** (2 * u[3] + u[0] ** 2), "heat": 500 + u[1] * u[2]}
    if classes:
        labels = {"regime": [f"*/{n % classes}" for n in u[0].argsort().argsort() // 2]}
    write_table(columns | labels)
    command(f"shard a.csv --label {' --label '.join(labels)} --missing mean {SPLIT}")
    logs = [names["decades"], names["signed"], *(labels.keys() & {"rate"})]
    data = {"robust": True, "ramps": 6, "flag_missing": True, "log": logs}
    return {"data": data, "task": {"linear_path": True}}


def classes(rng):
    return table(rng, pick(rng, [2, 3, 11]))


def fields(rng):
    columns, u = draw_columns(rng)
    inputs = {name: values.astype(pick(rng, ["f4", "f8"])) for name, values in columns.items()}
    inputs["velocity"] = rng.normal([1, -40], [0.1, 5], (ROWS, 2))
    labels = {"flux": np.sinh(4 * u[:3].T * u[4:].T), "loss": -(10 ** (u[1] * u[2]))}
    roles = f"--feature {' --feature '.join(inputs)} --label flux --label loss"
    if rng.random() < 0.6:
        inputs["velocity"] = with_gaps(rng, inputs["velocity"])
        roles += " --missing mean"
    shard_arrays(inputs | labels, 48, roles)
    data = {"feature": list(inputs), "label": list(labels), "robust": True, "ramps": 3}
    return {"data": data | {"log": ["decades", *labels]}, "task": {"linear_path": True}}


def tags(rng):
    x = rng.normal(7, 2, (ROWS, 4)).astype(pick(rng, ["f4", "f8"]))
    shard_arrays({"x": x, "y": (x[:, :3] + rng.normal(size=(ROWS, 3)) > 7).astype("u1")}, 48)
    return {"task": {"name": "multilabel", "linear_path": True}}


def windows(rng):
    level, other = rng.normal(0.3, 1, (2, ROWS)).cumsum(axis=1)
    columns = {"level": 700 + level, "flow": with_gaps(rng, np.exp(other / 2))}
    write_table(columns | {"sky": rng.choice(["sun", "rain"], ROWS)})
    command(f"shard a.csv --label level --frames 4 --ahead 1 --missing mean {SPLIT}")
    data = {"forward_fill": True, "log": ["flow"]}
    return {"data": data, "task": {"predict_change": True, "linear_path": True}}


def maps(rng):
    """Store small fields with their levels first, which the model gets as channels."""
    u = rng.normal(size=(2, ROWS, 2, 3, 4)).astype("f4")
    arrays = {"q": with_gaps(rng, 10 ** (2 * u[0])), "t": 280 + u[1], "y": np.exp(u[0] * u[1])}
    roles = "--feature q --feature t --label y"
    shard_arrays(arrays, 48, f"{roles} --axes sample,level,y,x --missing mean")
    data = {"feature": ["q", "t"], "named_axes": True, "layout": "axes", "log": ["q", "y"]}
    return {"data": data, "task": {"linear_path": True}}


KINDS = [table, windows, classes, fields, maps, tags, None]  # None: a file of `save_model`


def draw_layers(rng, outputs):
    layers = []
    for _ in range(rng.integers(3)):
        units = pick(rng, [1, 5, 16, 37, 70, 140])
        activation = pick(rng, [None, *ACTIVATIONS])
        dense = nn.Dense(units, activation=activation, bias=bool(rng.random() < 0.7))
        others = [nn.Dropout(), nn.Affine(0.7, -0.1), nn.Clip(-0.5, 1), nn.Activation("gelu")]
        block = [dense, pick(rng, others)]
        layers += pick(rng, [block, [nn.Sequential(block)]])
    return [*layers, nn.Dense(outputs)]


def save_hand_built(rng, dtype):
    data = fields(rng)["data"]
    model = nn.Model(draw_layers(rng, 4), (7,), mpidl.create_ops("numpy"), dtype=dtype)
    model.parameters.initialize(0)
    model.parameters.values += rng.normal(0, 0.02, model.parameters.values.shape)
    options = pick(rng, [{}, {"log": data["log"]}])
    scaling = mpidl.Normalization.from_dataset(model, "data/train", **options)
    mpidl.save_model("model.h5", model, scaling)


def draw_surrogate(seed, *, is_module=False):
    """Train or save a model in the working directory. Half of the datasets are then deleted."""
    rng = np.random.default_rng(seed)
    kind = KINDS[seed % len(KINDS)]
    dtype = "float64" if seed % 3 == 1 else "float32"
    is_module &= kind not in (None, maps)
    if kind is None:
        save_hand_built(rng, dtype)
    else:
        sections = kind(rng)
        for section, key in mpidl.task.transforms.TRANSFORM_KEYS:
            if seed >= len(KINDS) and rng.random() < 0.45:  # the first of each kind has all
                sections.get(section, {}).pop(key, None)
        hidden = rng.choice([3, 16, 41, 72], rng.integers(1, 3)).tolist()
        model = {"name": "mlp", "hidden": hidden, "activation": pick(rng, list(ACTIVATIONS))}
        if is_module:
            Path("net.py").write_text(MODULE.format(middle=pick(rng, MIDDLES), dtype=dtype))
            model = {"name": "net.py:Net"}
        train(**sections, model=model, optim={"lr": 0.02}, train={"precision": dtype})
    # The best checkpoint may be the linear path alone, which would hide the layers.
    path = max(Path("run/checkpoints").glob("step*.h5")) if kind else Path("model.h5")
    loaded = mpidl.load_model(path, "numpy")
    stored = read("train")
    raw = {field.name: stored[field.name] for field in loaded._units.spec.features}
    if rng.random() < 0.5:
        shutil.rmtree("data")
    return Surrogate(path, loaded, raw, dtype, is_module)


def join(arrays, axes=1):
    """Flatten all but the first axes of each field, and join the fields."""
    return np.concatenate([x.reshape(*x.shape[:axes], -1) for x in arrays.values()], axis=-1)


@dataclass
class Surrogate:
    """A model, and its training inputs `raw` as they are stored, with NaN for gaps."""

    path: Path
    loaded: mpidl.TrainedModel
    raw: dict
    dtype: str
    is_module: bool

    @property
    def task(self):
        return self.loaded._units.task

    def cast(self, dtype):
        return {name: x.astype(dtype) for name, x in self.raw.items()}

    def assert_close(self, actual, expected, dtype=None):
        """Compare predictions to the rounding of the layers' dtype, on the scale of the network."""
        actual, expected = (np.float64(y).reshape(len(expected), -1) for y in (actual, expected))
        eps = np.finfo(dtype or self.dtype).eps
        size = np.ones_like(expected)  # of the change that a unit of the network's output causes
        if self.task.spec.task == "regression":
            label, *others = self.task.spec.target.fields
            if not others:
                shaped = (y.reshape(-1, *label.shape) for y in (actual, expected))
                actual, expected = map(label.to_model, shaped)
            mean, std = self.task.scales
            actual, expected = (y.reshape(-1, len(std)) for y in (actual, expected))
            log = self.task._target_log
            z = log.apply(expected) if log else expected
            size = std * max(1, abs((z - mean) / std).max()) / (log.slope(expected) if log else 1)
        assert np.isfinite(expected).all()
        np.testing.assert_array_less(abs(actual - expected), eps * (200 * size + 4 * abs(expected)))

    def assert_close_jacobians(self, actual, expected):
        """Compare arrays (n, outputs, inputs), relative to each derivative's largest value."""
        largest = abs(expected).max(axis=0)
        # Terms may cancel in one derivative, so it gets the size that its row and column imply.
        columns = np.maximum(largest.max(axis=0), 1e-300)
        size = (largest / columns).max(axis=1, keepdims=True) * columns
        tolerance = 2e-4 if self.dtype == "float32" else 1e-10
        np.testing.assert_array_less(abs(actual - expected) / (size + 1e-300), tolerance)

    @cached_property
    def reference(self):
        """The predictions (n, outputs) and Jacobians (n, outputs, inputs) of PyTorch."""
        import torch

        from tests.support.inference.torch_surrogate import compute_in_torch, run_layers

        x = {name: torch.tensor(v, requires_grad=True) for name, v in self.cast("f8").items()}
        if self.is_module:
            network = refresh_module(self.loaded.model)
            network = deepcopy(network).double().eval()
        else:
            network = partial(run_layers, self.loaded.model)
        y = compute_in_torch(self.task, network, x).flatten(1)
        rows = [torch.autograd.grad(each, list(x.values()), retain_graph=True) for each in y.sum(0)]
        rows = [join(dict(enumerate(part.numpy() for part in row))) for row in rows]
        return y.detach().numpy(), np.stack(rows, axis=1)
