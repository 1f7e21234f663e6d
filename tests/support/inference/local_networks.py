"""Seeded local networks, as PyTorch modules or as mpidl's layers with a PyTorch reference."""

from functools import partial

import numpy as np
import torch
from torch.nn import functional

from mpidl import nn

INPUTS, OUTPUTS = 3, 2
ACTIVATIONS = {
    name: getattr(functional, name) for name in ("relu", "gelu", "silu", "tanh", "sigmoid")
}
FUNCTIONS = *ACTIVATIONS.values(), functional.elu, functional.softplus, torch.sin
CONVOLUTIONS = functional.conv1d, functional.conv2d, functional.conv3d


def pad(x, widths, modes):
    """Pad x (n, channels, *size) by a pair of widths and a mode for each axis."""
    for axis, (pair, mode) in enumerate(zip(widths, modes, strict=True)):
        amounts = [0, 0] * len(modes)
        amounts[2 * (len(modes) - 1 - axis) : 2 * (len(modes) - axis)] = map(int, pair)
        x = functional.pad(x, amounts, "constant" if mode == "zeros" else mode)
    return x


class Drawer:
    """Draws the parts of a network. An axis is periodic in all of its layers, or in none."""

    def __init__(self, seed):
        self.rng = np.random.default_rng(seed)
        self.axes = 1 + seed % 3
        self.is_periodic = self.rng.random(self.axes) < 0.4
        self.blocks = int(self.rng.integers(1, 3 if self.axes == 3 else 5))

    def choose(self, *options):
        return options[self.rng.integers(len(options))]

    def draw_modes(self, *walls):
        return [("circular" if flag else self.choose(*walls)) for flag in self.is_periodic]

    def draw_window(self, *sizes):
        kernel = [self.choose(*sizes[: 3 if self.axes == 3 else None]) for _ in range(self.axes)]
        return kernel, [self.choose(1, 1, 2, 3 if k < 4 and self.axes < 3 else 1) for k in kernel]

    def draw_width(self):
        return self.choose(2, 4, 6, 8, 18, 34)


class PaddedConvolution(torch.nn.Module):
    """A convolution that keeps the size, or changes it by `growth` at each end."""

    def __init__(self, drawer, inputs, units, growth=0):
        super().__init__()
        kernel, dilation = drawer.draw_window(3, 1, 2, 3, 5)
        self.modes = drawer.draw_modes("zeros", "reflect", "replicate")
        totals = [d * (k - 1) + 2 * growth for k, d in zip(kernel, dilation, strict=True)]
        self.widths = [(total // 2, total - total // 2) for total in totals]
        options = {"dilation": dilation, "bias": drawer.choose(True, True, False)}
        if inputs % 2 == units % 2 == 0:
            options["groups"] = drawer.choose(1, 1, 2)
        if len(set(self.modes)) == 1 and not any(total % 2 for total in totals):
            options |= {"padding": [n // 2 for n in totals], "padding_mode": self.modes[0]}
            self.widths = [(0, 0)] * drawer.axes
        self.layer = getattr(torch.nn, f"Conv{drawer.axes}d")(inputs, units, kernel, **options)

    def forward(self, x):
        return self.layer(pad(x, self.widths, self.modes))


class Block(torch.nn.Module):
    def __init__(self, drawer, inputs, kind):
        super().__init__()
        self.kind, self.function = kind, drawer.choose(*FUNCTIONS)
        self.units = inputs if kind in ("residual", "valid residual") else drawer.draw_width()
        convolution = partial(PaddedConvolution, drawer)
        self.first = convolution(inputs, self.units, int(kind == "padded once"))
        self.second = convolution(inputs if kind == "gated" else self.units, self.units)
        self.valid = getattr(torch.nn, f"Conv{drawer.axes}d")(self.units, self.units, 3)
        self.batch_norm = getattr(torch.nn, f"BatchNorm{drawer.axes}d")(self.units)
        self.layer_norm = torch.nn.LayerNorm(self.units)
        self.linear = torch.nn.Linear(self.units, self.units)
        self.units += inputs * (kind == "joined")

    def forward(self, x):
        if self.kind == "valid residual":
            return x[(..., *[slice(1, -1)] * (x.dim() - 2))] + self.function(self.valid(x))
        h = self.function(self.first(x))
        if self.kind == "residual":
            return x + self.second(self.batch_norm(h))
        if self.kind == "gated":
            return h * torch.sigmoid(self.second(x))
        if self.kind == "joined":
            return torch.cat([h, x], 1)
        if self.kind == "padded once":
            return self.valid(h)
        return self.linear(self.layer_norm(h.movedim(1, -1))).movedim(-1, 1).softmax(1) + h


class LocalModule(torch.nn.Module):
    """A module for fields (n, channels, *size), or for series (n, size, channels)."""

    def __init__(self, seed=0):
        super().__init__()
        drawer = Drawer(seed)
        torch.manual_seed(seed)
        self.is_periodic = drawer.is_periodic
        self.trim = int(drawer.rng.random() < 0.25)
        kinds = "residual", "gated", "joined", "padded once", "pointwise"
        blocks = []
        for kind in [drawer.choose(*kinds) for _ in range(drawer.blocks)]:
            blocks.append(Block(drawer, blocks[-1].units if blocks else INPUTS, kind))
        last = [PaddedConvolution(drawer, blocks[-1].units, OUTPUTS)]
        last += [Block(drawer, OUTPUTS, "valid residual")] * self.trim
        self.layers = torch.nn.Sequential(*blocks, *last)

    def forward(self, x):
        return self.layers(x) if x.dim() > 3 else self.layers(x.transpose(1, 2)).transpose(1, 2)


def draw_layers(drawer):
    kind = (nn.Conv1D, nn.Conv2D, nn.Conv3D)[drawer.axes - 1]

    def convolution(units, **options):
        kernel, dilation = map(tuple, drawer.draw_window(3, 1, 3, 5))
        modes = drawer.draw_modes("zeros", "reflect")
        return kind(units, kernel, dilation=dilation, pad_mode=modes, **options)

    def activation():
        return nn.Activation(drawer.choose(*ACTIVATIONS))

    width = drawer.draw_width()
    layers = [convolution(width, relu=True)]
    for _ in range(drawer.blocks):
        norm = drawer.choose(nn.BatchNorm, nn.LayerNorm, nn.Identity)()
        body = [convolution(width, groups=drawer.choose(1, 2)), norm, activation()]
        branches = [nn.Identity(), nn.Sequential(body)]
        if drawer.choose(True, False):
            layers += [nn.Concat(branches), nn.Dense(width) if drawer.axes == 1 else kind(width, 1)]
        else:
            layers.append(nn.Residual([*body, convolution(width, bias=False)]))
    return [*layers, convolution(OUTPUTS)]


def run_layer(layer, x):
    """Compute one of the layers of `draw_layers` with PyTorch, on x (n, *size, channels)."""

    def read(name):
        return torch.tensor(np.array(layer.parameters.value(f"{layer.name}.{name}")))

    parts = [part for _, part in layer.children()]
    if isinstance(layer, nn.Residual):
        return x + run_layer(parts[0], x)
    if isinstance(layer, nn.Concat):
        return torch.cat([run_layer(part, x) for part in parts], -1)
    if isinstance(layer, nn.Activation):
        return ACTIVATIONS[layer.function](x)
    if isinstance(layer, nn.Dense):
        return x @ read("weight") + read("bias")
    if isinstance(layer, nn.LayerNorm):
        return functional.layer_norm(x, x.shape[-1:], read("weight"), read("bias"), layer.eps)
    if isinstance(layer, nn.BatchNorm):
        arrays = map(read, ("running_mean", "running_var", "weight", "bias"))
        return functional.batch_norm(x.movedim(-1, 1), *arrays, eps=layer.eps).movedim(1, -1)
    if isinstance(layer, nn.Conv1D | nn.Conv2D | nn.Conv3D):
        modes = layer._ghosts.modes if layer._ghosts else ["zeros"] * layer.dimensions
        x = pad(x.movedim(-1, 1), [(n, n) for n in layer.pads], modes)
        arrays = read("weight").movedim((-1, -2), (0, 1)), read("bias") if layer.bias else None
        y = CONVOLUTIONS[x.dim() - 3](x, *arrays, dilation=layer.dilation, groups=layer.groups)
        return (y.relu() if layer.has_relu else y).movedim(1, -1)
    for part in parts:
        x = run_layer(part, x)
    return x
