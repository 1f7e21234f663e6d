"""Tracks which frozen parameters keep their values, without reading all of them each time.

A module may write to a parameter that has no gradient, as to the teacher of a moving average.
Parameters that its code has accessed for writing are compared by checksum at every check. The
others are compared at the 1st, 2nd, 4th, 8th, ... check, which finds writes that leave no trace.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from mpidl.nn import FlatParameters
from mpidl.sync.consistency import tensor_checksum


class ConstantState:
    """The frozen parameters of a model that have not changed since `start`.

    Attributes:
        checksums: The checksums of those that belong to PyTorch modules, by name.
        changed: Names of the frozen parameters that have changed.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self._parameters = parameters
        self._checks = -1
        self.checksums: dict[str, int] = {}
        self.changed: set[str] = set()

    def start(self, *, again: bool = False) -> None:
        """Record the current values, unless that has been done and `again` is not set."""
        if self._checks >= 0 and not again:
            return
        parameters = self._parameters
        names = (name for binding in parameters.bindings.values() for name in binding.names)
        frozen = [name for name in names if name in parameters.state_slots]
        self.checksums = {name: tensor_checksum(parameters.value(name)) for name in frozen}
        self._checks, self.changed = 0, set()

    def check(self, unfrozen: Container[str] = ()) -> None:
        """Find the parameters that have changed; those in `unfrozen` are being trained."""
        self.start()
        self._checks += 1
        is_audit = self._checks & (self._checks - 1) == 0
        bindings = self._parameters.bindings.values()
        touched = {name for binding in bindings for name in binding.touched_frozen()}
        value = self._parameters.value
        self.discard(
            name
            for name, checksum in list(self.checksums.items())
            if name in unfrozen
            or ((is_audit or name in touched) and tensor_checksum(value(name)) != checksum)
        )

    def discard(self, names: Iterable[str]) -> None:
        """Treat these parameters as changed from now on."""
        for name in names:
            if self.checksums.pop(name, None) is not None:
                self.changed.add(name)

    def ranges(self, *, constant: bool, whole: bool = False) -> list[tuple[int, int]]:
        """Return the ascending ranges of the state that are constant, or the other ranges.

        Args:
            whole: Ranges in the state of the whole model, of which this rank may have a part.
        """
        self.start()
        parameters = self._parameters
        slots = parameters.whole.state_slots if whole else parameters.state_slots
        size = parameters.whole.state_length if whole else parameters.state.size
        stops = [*(slot.start for slot in slots.values()), size][1:]
        is_divided = whole and len(slots) != len(parameters.state_slots)
        ranges: list[tuple[int, int]] = []
        for (name, slot), stop in zip(slots.items(), stops, strict=True):
            is_frozen = slot.spec.frozen or (name in self.checksums and not is_divided)
            if (is_frozen and name not in self.changed) == constant:
                joins = bool(ranges) and ranges[-1][1] == slot.start
                ranges.append((ranges.pop()[0] if joins else slot.start, stop))
        return ranges
