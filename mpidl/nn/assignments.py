"""Tracks which arrays of a model a program has set, for the automatic initialization.

A new model is zero, so the values alone cannot show whether a zero is intended. Assigned zeros are
replaced only with a proof: they are a view of an uninitialized model, or they can never learn.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.errors import ShapeError
from mpidl.log import logger
from mpidl.messages import list_names

if TYPE_CHECKING:
    from mpidl.nn.parameters import FlatParameters

LISTED_NAMES = 5
# The parameters of each model, by the ids of their buffers
_owners: weakref.WeakValueDictionary[int, FlatParameters] = weakref.WeakValueDictionary()


class ZeroStage(NamedTuple):
    """A layer whose output is zero if its bias is zero, and so is its input or its weight.

    Attributes:
        rectifies: Whether it ends in a ReLU, which passes no gradient at zero.
        is_essential: Whether every path through the model includes it.
    """

    layer: str
    rectifies: bool
    is_essential: bool


@dataclass
class Assignments:
    """The record of one `FlatParameters`. It has no reference to it, which would form a cycle.

    Attributes:
        unassigned: The arrays without an assignment. They may have been changed through a view.
        constructed: The nonzero state that custom layers have set while they were bound.
        is_check_due: Whether the next training pass warns of forgotten matrices.
        forgotten: Those matrices, as found before a strategy could shard them.
        zeros: The arrays to which the program has assigned zeros before the initialization.
        chains: Runs of layers in which each layer alone consumes the output of the one before.
        output_layer: The last layer with parameters. Starting it at zero is common practice.
    """

    unassigned: set[str]
    constructed: dict[str, NDArray[np.floating]] = field(default_factory=dict)
    is_check_due: bool = False
    forgotten: list[str] | None = None
    zeros: set[str] = field(default_factory=set)
    chains: Sequence[Sequence[ZeroStage]] = ()
    output_layer: str = ""

    def record_construction(self, parameters: FlatParameters, *, has_custom_bind: bool) -> None:
        """Note that the layers are bound. All later changes are the program's."""
        self.zeros.clear()
        _owners[id(parameters.values)] = _owners[id(parameters.state)] = parameters
        if has_custom_bind:  # mpidl's layers leave the buffers zero
            self.unassigned.update(parameters.state_slots)
            self.constructed = {
                name: np.array(parameters.ops.to_host(parameters.value(name)))
                for name, slot in parameters.state_slots.items()
                if not slot.spec.external and not _is_zero(parameters, name)
            }

    def record(self, parameters: FlatParameters, name: str, values: Array) -> None:
        """Note that `values` have been assigned to an array."""
        self.unassigned.discard(name)
        self.zeros.discard(name)
        if parameters.untouched and _is_local(parameters, name) and _is_zero(parameters, name):
            source = _find_owner(values)
            if source is not None and source is not parameters and _is_uninitialized(source):
                self.unassigned.add(name)
            else:
                self.zeros.add(name)

    def record_filling(self) -> None:
        """Note that mpidl has set all arrays through the flat buffers."""
        self.unassigned.clear()
        self.zeros.clear()

    def is_never_set(self, parameters: FlatParameters, name: str) -> bool:
        """Return whether an array was neither assigned nor changed through a view."""
        if name not in self.unassigned or parameters.is_external(name):
            return False
        if not _is_local(parameters, name):
            return name in (self.forgotten or ())
        if name in self.constructed:
            values = parameters.ops.to_host(parameters.value(name))
            return np.array_equal(values, self.constructed[name], equal_nan=True)
        return _is_zero(parameters, name)

    def initialize_automatically(self, parameters: FlatParameters, seed: int) -> None:
        """Initialize a model with several matrices if all its trainable values are zero."""
        matrices = [name for name, slot in parameters.slots.items() if len(slot.spec.shape) > 1]
        if len(matrices) < 2 or not _is_blank(parameters):
            return
        if self.unassigned.isdisjoint(matrices):  # a whole copy of an uninitialized model
            self.unassigned.update(parameters.slots, parameters.state_slots)
        parameters.initialize_remaining(seed)
        if dead := self._find_dead_zeros(parameters):  # only now are the other biases known
            parameters.initialize(seed, dead)
            _warn(
                "the automatic initialization replaces these frozen zeros, which block the inputs",
                [name for name in dead if name in parameters._layout.frozen],
                "if they are intended, call model.parameters.initialize_remaining(0) after "
                "assigning them",
            )
        kept = [name for name in self._list_zeros(parameters) if _layer(name) != self.output_layer]
        _warn(
            "the automatic initialization keeps the zeros that the program has assigned to",
            kept,
            "if they come from another model, initialize that model before you copy them; if they "
            "are intended, call model.parameters.initialize_remaining(0) after assigning them",
        )

    def check_before_sharding(self, parameters: FlatParameters) -> None:
        """Look at the values for `warn_once`, while this rank still has them all."""
        if self.is_check_due and not parameters.gathers_in_passes:
            self.forgotten = self._find_forgotten(parameters)

    def warn_once(self, parameters: FlatParameters) -> None:
        """Warn of zeros that keep the model from learning."""
        self.is_check_due = False
        _warn(
            "the model may not learn, because these weights are zero and were never set",
            self._find_forgotten(parameters),
            "call model.parameters.initialize_remaining(0) before you create the optimizer; it "
            "keeps the weights that you have set. If another rank has them, call "
            "mpidl.distributed.init() and mpidl.distributed.broadcast_parameters(model) instead",
        )
        _warn(
            "these weights cannot learn from the zeros that the program has assigned",
            self._find_dead_zeros(parameters),
            "if they come from another model, initialize that model before you copy them",
        )

    def _find_forgotten(self, parameters: FlatParameters) -> list[str]:
        """Return the weight matrices that were never set, and are not meant to start at zero."""
        slots = parameters.slots | parameters._layout.frozen
        names = slots if self.forgotten is None else self.forgotten
        return [
            name
            for name in names
            if len(slots[name].spec.shape) > 1 and name not in self.constructed
            if self.is_never_set(parameters, name) and parameters.initial(name, 0).any()
        ]

    def _list_zeros(self, parameters: FlatParameters) -> list[str]:
        """Return the assigned zeros that an initialization would change."""
        return [
            name
            for name in sorted(self.zeros)
            if _is_local(parameters, name) and _is_zero(parameters, name)
            if parameters.initial(name, 0).any()
        ]

    def _find_dead_zeros(self, parameters: FlatParameters) -> list[str]:
        """Return the assigned zeros of the layers whose output stays zero in all steps."""
        if not (zeros := self._list_zeros(parameters)):
            return []
        dead: set[str] = set()
        for stages in self.chains:
            dead.update(self._find_dead_layers(parameters, stages, zeros))
        return [name for name in zeros if _layer(name) in dead]

    def _find_dead_layers(
        self, parameters: FlatParameters, stages: Iterable[ZeroStage], zeros: Collection[str]
    ) -> Iterator[str]:
        sources: list[str] = []  # the layers whose zero weights make the current signal zero
        for layer, rectifies, is_essential in stages:
            weight = f"{layer}.weight"
            if weight in zeros and not parameters.is_shared(weight):
                is_frozen = weight in parameters.state_slots
                # Of two zero weights, the first gets no gradient, and the second no input.
                yield from sources
                if (sources and layer != self.output_layer) or (is_frozen and is_essential):
                    yield layer
                if not is_frozen:  # in a branch, frozen zeros may switch that branch off
                    sources.append(layer)
            if _may_have_bias(parameters, layer):
                sources = []
            if rectifies:
                yield from sources


class AssignedShapeError(ShapeError, ValueError):
    """Values do not fit a parameter. Programs may catch it as NumPy's ValueError."""


def check_assigned_shape(name: str, expected: tuple[int, ...], given: tuple[int, ...]) -> None:
    """Reject values that do not fit a parameter, and warn if a vector would fill a matrix."""
    what = f"{name} has the shape {expected}, but the assigned values have {given}"
    remedy = "check the parameter's name, or reshape the values"
    padded = (1,) * len(given) + expected
    if any(size not in (1, full) for size, full in zip(given[::-1], padded[::-1], strict=False)):
        if given == expected[::-1]:
            remedy = "pass values.T: mpidl stores a matrix as (inputs, outputs), unlike PyTorch"
        raise AssignedShapeError(what, remedy=remedy)
    if 1 < math.prod(given) < math.prod(expected):
        logger.shared_warning(
            f"{what}, and are repeated to fill it\n  what to do: check the parameter's name; if "
            f"you intend this, pass numpy.broadcast_to(values, {expected})"
        )


def _layer(name: str) -> str:
    return name.rpartition(".")[0]


def _is_local(parameters: FlatParameters, name: str) -> bool:
    """Return whether this rank's flat buffers hold a whole array."""
    if name in parameters.slots:
        return bool(parameters.values.size)  # they are empty if a strategy shards them
    return name in parameters.state_slots and not parameters.is_external(name)


def _is_zero(parameters: FlatParameters, name: str) -> bool:
    return not parameters.ops.xp.any(parameters.value(name))


def _may_have_bias(parameters: FlatParameters, layer: str) -> bool:
    """Return whether a layer may turn a zero input into another value."""
    for name in (f"{layer}.bias", f"{layer}.running_mean"):
        exists = name in parameters.slots or name in parameters.state_slots
        if exists and not (_is_local(parameters, name) and _is_zero(parameters, name)):
            return True
    return False


def _is_blank(parameters: FlatParameters) -> bool:
    """Return whether a model was never initialized, and all its trainable values are zero."""
    values = parameters.values
    return parameters.untouched and values.size > 0 and not parameters.ops.xp.any(values)


def _is_uninitialized(parameters: FlatParameters) -> bool:
    return not parameters._assignments.zeros and _is_blank(parameters)


def _find_owner(view: Array) -> FlatParameters | None:
    """Return the parameters whose buffer an array is a view of, if any."""
    base = getattr(view, "base", None)
    owner = _owners.get(id(base))
    if owner is not None and (base is owner.values or base is owner.state):
        return owner
    return None


def _warn(problem: str, names: Sequence[str], remedy: str) -> None:
    if names:
        listed = list_names(names, LISTED_NAMES)
        logger.shared_warning(f"{problem}: {listed}\n  what to do: {remedy}")
