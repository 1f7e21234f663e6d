"""Defaults that act as plain numbers, but can be distinguished from a value that was set."""

from enum import IntEnum


class Unset(IntEnum):
    """The default of each such setting."""

    GPU = 0
    MICRO_BATCHES = 4
    AVERAGE_EVERY = 16

    def __repr__(self) -> str:
        return str(self.value)


# `checkpoint.every_minutes`, recognized by identity. It is a plain float, which YAML can write.
UNSET_MINUTES = float("0")
