"""A tensor-basis neural network (Ling, Kurzawski and Templeton, 2016)."""

import torch
from torch import nn


class TensorBasis(nn.Module):
    """An MLP of the invariants gives a coefficient to each tensor of the basis.

    A rotation leaves the invariants as they are, so the result rotates with the basis.
    """

    def __init__(self):
        super().__init__()
        self.coefficients = nn.Sequential(
            nn.Linear(4, 32), nn.SiLU(), nn.Linear(32, 32), nn.SiLU(), nn.Linear(32, 4)
        )

    def forward(self, invariants, basis):
        return torch.einsum("nk,nkc->nc", self.coefficients(invariants), basis)
