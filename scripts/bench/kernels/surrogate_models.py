"""Small models of the kinds that scientists train, each for mpidl and for PyTorch."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

import mpidl
from mpidl.models.architectures import unet
from mpidl.nn import Activation, Conv1D, Conv2D, Conv3D, Dense, Model

ACTIVATIONS = {"relu": nn.ReLU, "tanh": nn.Tanh, "gelu": nn.GELU, "silu": nn.SiLU}


class Surrogate(NamedTuple):
    """An MLP; with `kernel`, a CNN with circular padding; or a U-Net. Channels come last."""

    name: str
    shape: tuple[int, ...]
    widths: tuple[int, ...]
    outputs: int
    activation: str
    kernel: int = 0


RELU = Surrogate("MLP 3 x 64, ReLU", (8,), (64,) * 3, 4, "relu")
TANH = Surrogate("MLP 3 x 64, tanh", (8,), (64,) * 3, 4, "tanh")
GELU = Surrogate("MLP 3 x 64, GELU", (8,), (64,) * 3, 4, "gelu")
MEDIUM = Surrogate("MLP 3 x 256, ReLU", (8,), (256,) * 3, 4, "relu")
WIDE = Surrogate("MLP 4 x 512, SiLU", (64,), (512,) * 4, 16, "silu")
LINE = Surrogate("periodic CNN, 256", (256, 1), (32,) * 3, 1, "gelu", 5)
PLANE = Surrogate("periodic CNN, 64²", (64, 64, 2), (32,) * 3, 2, "gelu", 3)
VOLUME = Surrogate("periodic CNN, 16³", (16, 16, 16, 3), (16,) * 2, 3, "relu", 3)
UNET = Surrogate("U-Net, 64²", (64, 64, 2), (16, 32, 64), 2, "relu", 3)


def draw_samples(spec: Surrogate, dtype: str, count: int) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(count, *spec.shape))
    y = np.sin(x @ rng.normal(size=(spec.shape[-1], spec.outputs)) / spec.shape[-1] ** 0.5)
    return x.astype(dtype), y.astype(dtype)


def build_mpidl(spec: Surrogate, dtype: str) -> Model:
    if spec is UNET:
        layers = unet(spec.shape, spec.outputs, channels=spec.widths)
    elif spec.kernel:
        kind = (Conv1D, Conv2D, Conv3D)[len(spec.shape) - 2]
        conv = partial(kind, kernel=spec.kernel, pad_mode="circular")
        layers = [layer for n in spec.widths for layer in (conv(n), Activation(spec.activation))]
        layers.append(conv(spec.outputs))
    else:
        layers = [Dense(width, activation=spec.activation) for width in spec.widths]
        layers.append(Dense(spec.outputs))
    model = Model(layers, spec.shape, mpidl.create_ops("numpy"), dtype=dtype)
    model.parameters.initialize(0)
    return model


class Skip(nn.Sequential):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([x, super().forward(x)], 1)


def unet_block(inputs: int, width: int) -> list[nn.Module]:
    layers: list[nn.Module] = []
    for channels in (inputs, width):
        conv = nn.Conv2d(channels, width, 3, padding=1, bias=False)
        layers += [conv, nn.GroupNorm(8, width), nn.ReLU(inplace=True)]
    return layers


def unet_level(inputs: int, width: int, *deeper: int) -> list[nn.Module]:
    if not deeper:
        return unet_block(inputs, width)
    upsample = nn.ConvTranspose2d(deeper[0], width, 2, 2)
    skip = Skip(nn.MaxPool2d(2), *unet_level(width, *deeper), upsample)
    return [*unet_block(inputs, width), skip, *unet_block(2 * width, width)]


def build_torch(spec: Surrogate, dtype: str, *, channels_last: bool) -> nn.Module:
    torch.manual_seed(0)
    sizes = spec.shape[-1], *spec.widths
    if spec is UNET:
        layers = [*unet_level(*sizes), nn.Conv2d(spec.widths[0], spec.outputs, 1)]
    else:
        make = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)[len(spec.shape) - 1]
        if spec.kernel:
            padding = spec.kernel // 2
            make = partial(make, kernel_size=spec.kernel, padding=padding, padding_mode="circular")
        activation = ACTIVATIONS[spec.activation]
        layers = [layer for pair in pairwise(sizes) for layer in (make(*pair), activation())]
        layers.append(make(sizes[-1], spec.outputs))
    module = nn.Sequential(*layers).to(getattr(torch, dtype))
    if channels_last:
        module.to(
            memory_format={3: torch.channels_last, 4: torch.channels_last_3d}[len(spec.shape)]
        )
    return module
