"""The record of one forward pass of a PyTorch module."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from mpidl.adapter.device import Seeding


@dataclass(eq=False)
class ModulePass:
    """The state of one forward pass of a PyTorch module, kept for its backward pass.

    Attributes:
        where: Names the module and the position in messages.
        absent: This rank has no samples, and runs dummy samples to take part in collectives.
        result: What the user's code returned.
    """

    seeding: Seeding
    where: str
    absent: bool = False
    result: Any = None

    def describe_batch(self) -> str:
        """Return a phrase that names the batch's samples for an error message, or ""."""
        return ""
