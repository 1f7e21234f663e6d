"""Run state that a checkpoint needs for exact resumption, besides weights and optimizer buffers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

Arrays = dict[str, NDArray[Any]]


@dataclass
class RunState:
    """Named host arrays to save in a checkpoint.

    A name may be both shared and per-rank. The per-rank array is restored if the number of ranks is
    unchanged, and the shared array otherwise.

    Attributes:
        shared: Arrays that are equal or interchangeable across ranks.
        own: Per-rank arrays.
    """

    shared: Arrays = field(default_factory=dict)
    own: Arrays = field(default_factory=dict)

    def set_numbers(self, *, own: bool = False, **values: float) -> None:
        """Store scalars. With `own=True` they are also stored per rank."""
        for name, value in values.items():
            self.shared[name] = np.array([value], np.float64)
            if own:
                self.own[name] = self.shared[name].copy()

    def take_number(self, name: str, default: float) -> float:
        """Remove and return the scalar `name`, or `default` if it is missing."""
        array = self.take(name)
        return default if array is None else float(array.reshape(-1)[0])

    def keep_apart(self) -> None:
        """Turn all non-scalar shared arrays into per-rank arrays, for model parallelism.

        Single numbers are the same for all parts.
        """
        for name in [name for name, array in self.shared.items() if array.shape != (1,)]:
            self.own.setdefault(name, self.shared.pop(name))

    def take(self, name: str) -> NDArray[Any] | None:
        """Remove and return the array `name`, preferring the per-rank array; None if missing."""
        shared = self.shared.pop(name, None)
        local = self.own.pop(name, None)
        return shared if local is None else local

    def add(self, prefix: str, other: RunState) -> None:
        """Merge in another state, naming its entries "prefix.name"."""
        self.shared |= {f"{prefix}.{name}": array for name, array in other.shared.items()}
        self.own |= {f"{prefix}.{name}": array for name, array in other.own.items()}

    def take_section(self, prefix: str) -> RunState:
        """Remove and return the entries that `add` stored under `prefix`."""
        start = f"{prefix}."
        section = RunState()
        for target, source in ((section.shared, self.shared), (section.own, self.own)):
            for name in [name for name in source if name.startswith(start)]:
                target[name.removeprefix(start)] = source.pop(name)
        return section

    def names(self) -> Iterator[str]:
        """Yield each name once."""
        yield from dict.fromkeys((*self.shared, *self.own))


class Stateful(Protocol):
    """An object that can save and restore a `RunState`."""

    def state(self) -> RunState:
        """Return the state, as copies or as arrays that stay unchanged until they are saved."""

    def load_state(self, state: RunState) -> None:
        """Restore the state returned by `state`.

        Args:
            state: Saved state. Restored entries are removed from it; missing entries are
                reinitialized.
        """
