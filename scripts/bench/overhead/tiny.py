"""A module with almost no arithmetic, whose passes record their start."""

import sys
import time

from torch import Tensor, nn


class Net(nn.Module):
    def __init__(self, width: int = 64, depth: int = 3) -> None:
        super().__init__()
        hidden = [layer for _ in range(depth - 1) for layer in (nn.Linear(width, width), nn.Tanh())]
        self.layers = nn.Sequential(*hidden, nn.Linear(width, 8))

    def forward(self, x: Tensor) -> Tensor:
        # In the main module, because `fit` runs a copy of this class
        getattr(sys.modules["__main__"], "STARTS", []).append(time.perf_counter())
        return self.layers(x)
