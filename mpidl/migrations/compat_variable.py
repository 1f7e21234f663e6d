"""Refuses the values of MPIDL_COMPAT that restored a behavior up to 0.14.0."""

from __future__ import annotations

import sys

RESTORING = {"0.4.0", "0.5.0", "0.6.0"}  # later values only turned off warnings


def exit_if_restoring(value: str) -> None:
    """End the process if it relies on the variable, since it could skip or repeat batches."""
    if RESTORING.intersection(value.split("+")):
        sys.exit(
            f"error: MPIDL_COMPAT={value} selects behavior that mpidl no longer has\n"
            "  what to do: follow the upgrade steps of 0.15.0 in UPGRADING.md, then unset it"
        )
