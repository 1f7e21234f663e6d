"""The interface of layers and losses whose state includes Python objects, such as modules."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from mpidl.errors import ConfigError

MAX_NAMES = 5  # in a message


@dataclass(frozen=True)
class Export:
    """The state of a layer or loss that is not in the flat buffers.

    Attributes:
        data: What `PythonState.import_state` takes; empty if construction reproduces the state.
        values: The encoded form of each saved attribute, by name, for comparisons.
        lost: Names of state that cannot be saved.
    """

    data: bytes = b""
    values: Mapping[str, bytes] = field(default_factory=dict)
    lost: tuple[str, ...] = ()


class PythonState(ABC):
    """A layer or loss with state outside the flat buffers.

    Attributes:
        title: Its name in messages.
        has_trained: Whether it has run a training pass on this rank.
        is_reproducible: Whether its construction gives the same values on every rank.
        advancing: Names of the state that changes in every training pass, as found by an initial
            test pass.
        counts_passes: Whether the state in `advancing` changes independently of the samples, like a
            call counter. A rank without samples then runs its pass too, so that the state stays the
            same on all ranks.
        evaluation_error: The error of the initial test pass in evaluation mode, if that pass
            failed.
        harmless: Names of the state whose changes need no warning.
    """

    title: str
    has_trained = False
    is_reproducible = True
    advancing: tuple[str, ...] = ()
    counts_passes = False
    evaluation_error: ConfigError | None = None
    harmless: frozenset[str] = frozenset()

    @abstractmethod
    def export_state(self) -> Export:
        """Return the current state."""

    @abstractmethod
    def import_state(self, data: bytes) -> None:
        """Set the state to `Export.data`, after the flat buffers have been filled.

        Raises:
            CheckpointError: The data is malformed or belongs to other code.
        """

    def select_seed(self, seed: int) -> None:
        """Use the random constants that the constructor generates with this seed."""

    def is_averaged(self, name: str) -> bool:
        """Return whether ranks average a tensor of the flat state, instead of copying it."""
        return False

    def warnings(self, ranks: int) -> Iterator[str]:
        """Yield warnings about differences from single-process PyTorch, except for `advancing`."""
        yield from ()


def list_names(names: Sequence[str]) -> str:
    """Return the first names of a list, for a message."""
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + more
