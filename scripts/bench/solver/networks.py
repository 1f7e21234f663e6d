"""Four networks that branch, as PyTorch modules. INPUTS has the shapes of their arguments."""

from itertools import pairwise

import torch
from torch import Tensor, nn


def make_mlp(*widths: int, activation: type[nn.Module] = nn.Tanh) -> nn.Sequential:
    layers: list[nn.Module] = []
    for inputs, units in pairwise(widths):
        layers += [nn.Linear(inputs, units), activation()]
    return nn.Sequential(*layers[:-1])


class ResNet(nn.Module):
    """Three residual blocks of width 64, with layer norm and GELU."""

    INPUTS = (("x", (11,)),)
    OUTPUTS = 9

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(11, 64)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(64), make_mlp(64, 64, 64, activation=nn.GELU))
            for _ in range(3)
        )
        self.last = nn.Linear(64, 9)

    def forward(self, x: Tensor) -> Tensor:
        h = self.first(x)
        for block in self.blocks:
            h = h + block(h)
        return self.last(h)


class GatedMLP(nn.Module):
    """Three layers of width 64, each the product of a value and a SiLU gate."""

    INPUTS = (("x", (11,)),)
    OUTPUTS = 9

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(inputs, 128) for inputs in (11, 64, 64))
        self.last = nn.Linear(64, 9)

    def forward(self, x: Tensor) -> Tensor:
        for layer in self.layers:
            value, gate = layer(x).chunk(2, dim=-1)
            x = value * nn.functional.silu(gate)
        return self.last(x)


class DeepONet(nn.Module):
    """A branch for 100 sensors and a trunk for one point (Lu et al., 2021)."""

    INPUTS = ("u", (100,)), ("point", (2,))
    OUTPUTS = 1

    def __init__(self) -> None:
        super().__init__()
        self.branch = make_mlp(100, 64, 64, 64)
        self.trunk = make_mlp(2, 64, 64, 64)
        self.bias = nn.Parameter(torch.zeros(1))

    def forward(self, u: Tensor, point: Tensor) -> Tensor:
        return (self.branch(u) * self.trunk(point).tanh()).sum(-1, keepdim=True) + self.bias


class TensorBasis(nn.Module):
    """Eight layers of width 30 give the coefficients of ten tensors (Ling et al., 2016)."""

    INPUTS = ("invariants", (5,)), ("basis", (10, 9))
    OUTPUTS = 9

    def __init__(self) -> None:
        super().__init__()
        self.coefficients = make_mlp(5, *[30] * 8, 10, activation=nn.LeakyReLU)

    def forward(self, invariants: Tensor, basis: Tensor) -> Tensor:
        return torch.einsum("bn,bnk->bk", self.coefficients(invariants), basis)
