"""The interface of layers and losses whose state includes Python objects, such as modules."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

from mpidl.base.usercode.module_call import ModuleCall
from mpidl.errors import ConfigError


@dataclass(frozen=True)
class Export:
    """The serialized Python attributes of a PyTorch module or a custom loss.

    Attributes:
        data: What `PythonState.import_state` takes; empty if construction reproduces the state.
        values: The encoded form of each saved attribute, by name, for comparisons.
        lost: Names of state that cannot be saved.
        advanced: Names of the state that the constructor has created and training has changed, but
            that cannot be saved, such as an iterator.
    """

    data: bytes = b""
    values: Mapping[str, bytes] = field(default_factory=dict)
    lost: tuple[str, ...] = ()
    advanced: tuple[str, ...] = ()


class PythonState(ABC):
    """A layer or loss whose state includes Python attributes in addition to tensors.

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
        set_by_mode: The names and encoded values of the attributes that `Module.train` sets.
        requested_outputs: The number of outputs for which a run has constructed it.
        recalled: The checkpoint's record that has replaced its test passes, if any.
    """

    title: str
    has_trained = False
    is_reproducible = True
    advancing: tuple[str, ...] = ()
    counts_passes = False
    evaluation_error: ConfigError | None = None
    harmless: frozenset[str] = frozenset()
    set_by_mode: frozenset[tuple[str, bytes]] = frozenset()
    requested_outputs = 0
    recalled: ModuleCall | None = None

    @abstractmethod
    def export_state(self) -> Export:
        """Serialize the Python attributes."""

    @abstractmethod
    def import_state(self, data: bytes) -> None:
        """Restore the Python attributes from `Export.data`. Load the tensors first.

        Raises:
            CheckpointError: The data is malformed or belongs to other code.
        """

    def begin_trial(self) -> Callable[[], None]:
        """Prepare for test passes, and return a function that restores the Python attributes."""
        return partial(self.import_state, self.export_state().data)

    def describe_call(self) -> ModuleCall | None:
        """Return the results of the test passes for a checkpoint; None if it has run none."""
        return None

    def select_seed(self, seed: int) -> None:
        """Recreate the random constants of the module's constructor with this seed."""

    def forget_initial(self) -> None:
        """Free the initial values of the parameters, which are no longer needed."""

    def summarize_construction(self) -> int:
        """Return a checksum of the initial attributes; 0 if `is_reproducible` is verified."""
        return 0

    def compare_constructions(self) -> None:
        """Verify `is_reproducible`, even if that needs more instances of a large module."""

    def is_averaged(self, name: str) -> bool:
        """Return whether the buffer `name` is averaged over ranks, not copied from one rank."""
        return False

    def warnings(self, ranks: int) -> Iterator[str]:
        """Yield warnings about behavior that differs from PyTorch in a single process."""
        yield from ()
