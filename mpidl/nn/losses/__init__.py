"""Losses and their registry."""

from mpidl.base.usercode.registry import OpenRegistry
from mpidl.nn.losses.base import Loss, LossResult

LOSSES: OpenRegistry[type[Loss]] = OpenRegistry(
    "loss",
    "loss.name",
    {
        "bce": "mpidl.nn.losses.builtin:BCEWithLogitsLoss",
        "cross_entropy": "mpidl.nn.losses.builtin:CrossEntropy",
        "h1": "mpidl.nn.losses.builtin:H1Loss",
        "huber": "mpidl.nn.losses.builtin:HuberLoss",
        "mae": "mpidl.nn.losses.builtin:MAELoss",
        "mse": "mpidl.nn.losses.builtin:MSELoss",
        "relative_l2": "mpidl.nn.losses.builtin:RelativeL2Loss",
    },
    "mpidl.nn.losses.custom:adapt",
)

__all__ = ["LOSSES", "Loss", "LossResult"]
