"""A surrogate with its transforms in plain float64 PyTorch, from the numbers of its checkpoint."""

import math
from functools import partial

import numpy as np
import torch
from torch.nn import functional

from mpidl import nn

FUNCTIONS = {
    name: getattr(functional, name) for name in ("relu", "gelu", "silu", "tanh", "sigmoid")
}
FUNCTIONS |= {"gelu_tanh": partial(functional.gelu, approximate="tanh"), None: lambda x: x}
FUNCTIONS["hard_sigmoid"] = lambda x: (x / 6 + 0.5).clamp(0, 1)  # PyTorch's slope is a float32
FUNCTIONS["hard_swish"] = functional.hardswish


def tensor(values):
    return torch.tensor(np.array(values, np.float64))


def run_layers(model, x):
    for layer in model.walk():
        if isinstance(layer, nn.Dense):
            x = x @ tensor(layer.value("weight")) + tensor(layer.value("bias") if layer.bias else 0)
            x = FUNCTIONS["relu" if layer.has_relu else layer.activation](x)
        elif isinstance(layer, nn.Activation):
            x = FUNCTIONS[layer.function](x)
        elif isinstance(layer, nn.Affine):
            x = x * layer.factor + layer.shift
        elif isinstance(layer, nn.Clip):
            x = functional.hardtanh(x, layer.low, layer.high)
    return x


def read_field(spec, field, x):
    """Return a field as (n, points, channels), without gaps and on its logarithmic scale."""
    if spec.fitted.fills_forward:
        steps = list(x.unbind(1))
        for _ in range(2):  # the second round fills gaps at the start
            for t in range(1, len(steps)):
                steps[t] = torch.where(steps[t].isnan(), steps[t - 1], steps[t])
            steps.reverse()
        x = torch.stack(steps, 1)
    if field.missing:
        x = torch.where(x.isnan(), tensor(field.fill_array), x)
    x = x.permute(0, *(axis + 1 for axis in field.order))
    x = x.reshape(len(x), math.prod(spec.shape[:-1]), -1)
    if not field.log:
        return x
    logarithm = torch.asinh(x / tensor(field.log.widths)) / math.log(10)
    return torch.where(torch.tensor(field.log.is_log), logarithm, x)


def encode(spec, raw):
    parts = [read_field(spec, field, raw[field.name]) for field in spec.features]
    if not (table := spec.fitted.table):
        pairs = zip(spec.features, parts, strict=True)
        return torch.cat([(x - tensor(f.mean)) / tensor(f.std) for f, x in pairs], -1).flatten(1)
    is_nan = torch.cat([x.reshape(len(x), -1) for x in raw.values()], 1).isnan()
    rows = torch.cat(parts, -1)[:, 0]
    features = encode_table(table, rows, is_nan)
    # A value that equals its replacement counts as missing, but has the slope of its neighbors.
    stored = {f.name: f.impute(raw[f.name].detach().numpy()) for f in spec.features}
    gaps = torch.tensor(spec.join_columns(stored)[1])
    return encode_table(table, rows, gaps).detach() + (features - features.detach())


def encode_table(table, rows, gaps):
    centered = torch.where(gaps, 0, rows - tensor(table.center))
    scaled = centered * tensor(table.scale)
    if table.is_limited:
        scaled = scaled / (1 + (scaled / 3) ** 2).sqrt()
    features = [scaled, gaps[:, list(table.flagged)].double()]
    for column, middle, slope in table.ramps:
        height = (centered[:, [column]] - middle) * slope
        rises = (height + 1e-9).abs() < 0.25  # the derivative from the right
        features.append(height.detach().clamp(-0.25, 0.25) + rises * (height - height.detach()))
    return torch.cat(features, 1)


def add_skip(skip, network, x):
    z = rows = x.reshape(-1, skip.width)
    offset = tensor(skip.bias)
    if skip.origin is not None:
        z = (rows - tensor(skip.is_earlier) * rows[:, list(skip.latest)]) * tensor(skip.scale)
        offset = offset + tensor(skip.gain) * rows[:, list(skip.origin)]
        x = (z * tensor(skip.is_visible)).reshape(x.shape)
    if skip.weights is not None:
        offset = offset + z @ tensor(skip.weights).reshape(skip.width, -1)
    return network(x) + offset.reshape(len(x), -1)


def compute_in_torch(task, network, raw):
    spec = task.spec
    x = encode(spec, raw)
    y = add_skip(spec.fitted.skip.unpack(), network, x) if spec.fitted.skip else network(x)
    if spec.task != "regression":
        return y.softmax(1) if spec.task == "classification" else y.sigmoid()
    mean, std = map(tensor, task.scales)
    y = y.reshape(len(y), -1, len(std)) * std + mean
    if log := task._target_log:
        is_log = torch.tensor(log.is_log)
        z = torch.where(is_log & (y * tensor(log.signs) >= 0), y, 0)
        y = torch.where(is_log, tensor(log.widths) * torch.sinh(z * math.log(10)), y)
    label, *others = spec.target.fields
    if others or not label.shape:
        return y
    y = y.reshape(len(y), *(label.shape[axis] for axis in label.order))
    return y.permute(0, *(np.argsort(label.order) + 1))
