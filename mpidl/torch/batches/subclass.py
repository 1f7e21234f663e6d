"""Keeps the methods and the state of a DataLoader subclass in its resumable copy."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader

from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import host_generators
from mpidl.base.usercode.inspection import loaded
from mpidl.errors import CheckpointError
from mpidl.torch.batches.samples import pack_generators, unpack_generators
from mpidl.torch.resume import sources


def inherited_class(loader: Any) -> type[DataLoader] | None:
    """Return the base class that gives the copy of a loader the methods of its subclass, if any."""
    base = type(loader)
    stateful = loaded("torchdata.stateful_dataloader", "StatefulDataLoader")
    if not issubclass(base, DataLoader) or base in (DataLoader, stateful):
        return None
    if not issubclass(base, stateful):
        return base
    # These methods of torchdata need its own iterators, which the copy replaces.
    methods = {
        "__iter__": DataLoader.__iter__,
        "state_dict": lambda self: {},
        "load_state_dict": lambda self, state_dict: None,
    }
    return type(base.__name__, (base, type(stateful.__name__, (stateful,), methods)), {})


class SubclassState:
    """Saves and restores what the `state_dict` of a DataLoader subclass returns.

    The subclass's `__iter__` may update that state for each batch, or skip batches because of it.
    A restored epoch is therefore replayed from the state that it began with.

    Attributes:
        has_iterator: Whether the subclass defines `__iter__`.
    """

    def __init__(self, base: type[DataLoader]) -> None:
        self._base = base
        self._start: dict[str, Any] | None = None
        self.has_iterator = base.__iter__ is not DataLoader.__iter__

    def capture(self, loader: DataLoader) -> dict[str, Any]:
        """Return the current state, and the state at the start of the latest epoch."""
        current = self._pack(loader)
        if current is None and loader.epochs_begun:
            raise CheckpointError(
                f"cannot save the state_dict of {self._base.__name__}",
                where="mpidl.torch.resumable",
                remedy="return only tensors, arrays and plain values from it, and omit what a "
                "restart may lose",
            )
        return {"current": current, "start": self._start}

    def restore(self, loader: DataLoader, saved: dict[str, Any]) -> None:
        """Restore the result of `capture`."""
        self._start = saved["start"]
        self._unpack(loader, saved["current"])

    def load(self, loader: DataLoader, state_dict: dict[str, Any]) -> None:
        """Call the subclass's `load_state_dict`."""
        self._base.load_state_dict(loader, state_dict)

    def begin_epoch(self, loader: DataLoader) -> None:
        """Record the state from which `replay` starts."""
        packed = pack_generators(host_generators())
        self._start = {"state": self._pack(loader), "generators": packed}

    def replay(
        self, loader: DataLoader, read: Callable[[], Iterator[Any]], count: int
    ) -> Iterator[Any]:
        """Begin the restored epoch again with `read`, and discard `count` batches."""
        by_path = sources.find({})
        current = generators.capture(by_path)
        if self._start is not None:  # a stored state may lack it
            self._unpack(loader, self._start["state"])
            unpack_generators(host_generators(), self._start["generators"])
        batches = read()
        deque(islice(batches, count), maxlen=0)
        generators.restore(by_path, current)
        return batches

    def _pack(self, loader: DataLoader) -> Tensor | None:
        return sources.pack_state(partial(self._base.state_dict, loader))

    def _unpack(self, loader: DataLoader, packed: Tensor | None) -> None:
        if packed is not None:
            self.load(loader, sources.unpack_state(packed))
