"""PyTorch modules and a loss of a user, named as "tests.support.own_modules:Net"."""

from __future__ import annotations

from typing import Any

from torch import nn


class Net(nn.Module):  # type: ignore[misc]
    """Classes of small images: convolution, batch norm unless it is left out, dropout."""

    def __init__(self, outputs: int, width: int = 4, norm: bool = True, dropout: float = 0.1):
        super().__init__()
        self.look = nn.Conv2d(1, width, 3, bias=not norm)
        self.norm = nn.BatchNorm2d(width) if norm else nn.Identity()
        self.rest = nn.Sequential(
            nn.ReLU(), nn.AdaptiveAvgPool2d(4), nn.Flatten(), nn.Dropout(dropout)
        )
        self.out = nn.Linear(16 * width, outputs)

    def forward(self, image: Any) -> Any:
        return self.out(self.rest(self.norm(self.look(image))))


def entropy(outputs: Any, targets: Any, smoothing: float = 0.05) -> Any:
    return nn.functional.cross_entropy(outputs, targets, label_smoothing=smoothing)
