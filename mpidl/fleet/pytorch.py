"""Explains how a PyTorch module trains with the strategies that need mpidl's optimizers."""

from __future__ import annotations

import sys

from mpidl.errors import ConfigError

PYTORCH_ROUTES = (
    "train the module with mpidl train (docs/reference/pytorch.md), or convert it with "
    "nn.from_torch for a fleet loop with an optimizer of mpidl.optim (docs/reference/fleet.md). To "
    "keep a PyTorch optimizer, use mpidl.torch with allreduce, local_sgd or gossip"
)


def reject_pytorch(*arguments: object) -> None:
    """Raise ConfigError if an argument is a PyTorch optimizer or module."""
    if (torch := sys.modules.get("torch")) is None:
        return
    for argument in arguments:
        if isinstance(argument, torch.optim.Optimizer | torch.nn.Module):
            raise ConfigError(
                "a fleet loop needs mpidl's model and optimizer, got PyTorch's "
                f"{type(argument).__name__}",
                where="mpidl.fleet",
                remedy=PYTORCH_ROUTES,
            )
