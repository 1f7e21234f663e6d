"""Parameters that several layers use (tied weights), also across pipeline stages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain

from numpy.typing import DTypeLike

from mpidl.backend import Array, Ops
from mpidl.errors import ConfigError
from mpidl.nn.specs import ParameterSpec


@dataclass(frozen=True)
class TiedCopy:
    """A local copy of a tied parameter that another pipeline stage owns.

    Attributes:
        value: The values, refreshed before each step.
        gradient: The gradient accumulated since it was last sent to the owner.
    """

    value: Array
    gradient: Array


@dataclass(frozen=True)
class Ties:
    """The tied (shared) parameters on this rank, listed by chunk.

    A chunk is a contiguous range of layers, such as a pipeline stage.

    Attributes:
        shared: For each chunk, the parameters that several of its layers use. Their gradients are
            zeroed before a backward pass, so that each layer can accumulate into them.
        copied: For each chunk, the tied parameters that it uses but another rank owns. A parameter
            that several chunks use is listed once, under the chunk whose backward pass runs last.
            That is the earliest of these chunks.
    """

    shared: tuple[tuple[str, ...], ...] = ()
    copied: tuple[tuple[ParameterSpec, ...], ...] = ()

    @classmethod
    def of(
        cls, declared: Sequence[Sequence[ParameterSpec]], chunks: Iterable[tuple[int, int]]
    ) -> Ties:
        """Collect the tied parameters of the layers on this rank.

        Args:
            chunks: The layer range [start, stop) of each chunk.

        Raises:
            ConfigError: Another chunk on this rank owns a tied parameter.
        """
        owned = {spec.name for spec in chain.from_iterable(declared) if not spec.tied}
        shared: list[tuple[str, ...]] = []
        copied: dict[str, None] = {}
        borrowed: list[tuple[ParameterSpec, ...]] = []
        for start, stop in chunks:
            specs = list(chain.from_iterable(declared[start:stop]))
            here = {spec.name for spec in specs if not spec.tied}
            tied = {spec.name: spec for spec in specs if spec.tied}
            for name in tied.keys() & (owned - here):
                raise ConfigError(
                    f"the layers that share the tied parameter {name} must not be in two pipeline "
                    "stages of the same rank",
                    setting="parallel.chunks",
                    remedy="set parallel.chunks = 1 and parallel.cut_at = [], or choose a "
                    "parallel.cut_at that puts these layers on different ranks",
                )
            shared.append(tuple(name for name in tied if name in here))
            borrowed.append(tuple(s for name, s in tied.items() if name not in {*here, *copied}))
            copied |= dict.fromkeys(tied)
        return cls(tuple(shared), tuple(borrowed))

    def allocate(self, ops: Ops, dtype: DTypeLike, compute_dtype: DTypeLike) -> dict[str, TiedCopy]:
        """Return a zeroed copy of each parameter in `copied`, by name."""
        return {
            spec.name: TiedCopy(
                ops.xp.zeros(spec.shape, compute_dtype if spec.has_copy else dtype),
                ops.xp.zeros(spec.shape, dtype),
            )
            for spec in chain.from_iterable(self.copied)
        }


def check_tied(
    specs: Iterable[ParameterSpec], before: Sequence[Sequence[ParameterSpec]], layer: str
) -> None:
    """Check that an earlier layer owns each tied parameter, with the same shape and sharding.

    Args:
        before: The parameters of each earlier layer.

    Raises:
        ConfigError: The check fails. Raised on all ranks.
    """
    for spec in specs:
        if not spec.tied:
            continue
        known = {other.name: other for other in chain.from_iterable(before) if not other.tied}
        original = known.get(spec.name)
        if original is None:
            raise ConfigError(
                f"the layer is tied to {spec.name}, which no earlier layer declares",
                where=f"layer {layer}",
                remedy="place the layer that owns the parameter earlier in the same model, in a "
                "different top-level layer",
                agreed=True,
            )
        if (original.shape, original.slab) != (spec.shape, spec.slab):
            raise ConfigError(
                f"the layer is tied to {spec.name}, but shards this parameter differently from the "
                "layer that owns it",
                where=f"layer {layer}",
                remedy="remove both layers from the model's sharding rules (split)",
                agreed=True,
            )
