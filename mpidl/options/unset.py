"""Defaults that act as plain integers, but can be distinguished from a value that was set."""

from enum import IntEnum


class Unset(IntEnum):
    """The default of each such setting."""

    GPU = 0
    MICRO_BATCHES = 4
    AVERAGE_EVERY = 16

    def __repr__(self) -> str:
        return str(self.value)
