"""Tied parameters: one that several layers use, as the embedding and the outputs of most GPTs.

It belongs to the first of these layers. The others declare it under its name in the model, with
`ParameterSpec.tied`. All add their gradients.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

from mpidl.backend import Array
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpidl.nn.specs import ParameterSpec


@dataclass(frozen=True)
class TiedCopy:
    """A copy of a parameter for layers that lie in another stage than the one that has it.

    Attributes:
        value: What layers compute with; it is renewed before each step.
        gradient: What these layers have added since it was given back.
    """

    value: Array
    gradient: Array


@dataclass(frozen=True)
class Ties:
    """Which parameters of a model several layers use.

    Attributes:
        shared: For each chunk of the model, those that several of its layers use. Their gradients
            are zeroed before a backward pass, so that each layer can add to them.
        lent: For each chunk, those that it uses and another rank has. Where several chunks do, they
            are with the first: backward passes come to it last.
    """

    shared: tuple[tuple[str, ...], ...] = ()
    lent: tuple[tuple[ParameterSpec, ...], ...] = ()

    @classmethod
    def of(
        cls, declared: Sequence[Sequence[ParameterSpec]], chunks: Iterable[tuple[int, int]]
    ) -> Ties:
        """Those of the layers of a rank.

        Args:
            chunks: The first layer of each chunk, and the one behind its last.

        Raises:
            ConfigError: The rank has the parameter in another chunk.
        """
        own = {spec.name for spec in chain.from_iterable(declared) if not spec.tied}
        shared: list[tuple[str, ...]] = []
        lent: dict[str, None] = {}
        borrowed: list[tuple[ParameterSpec, ...]] = []
        for start, stop in chunks:
            specs = list(chain.from_iterable(declared[start:stop]))
            here = {spec.name for spec in specs if not spec.tied}
            tied = {spec.name: spec for spec in specs if spec.tied}
            for name in tied.keys() & (own - here):
                raise ConfigError(
                    f"layers that are tied by {name} are in two stages of the same rank",
                    setting="parallel.chunks",
                    remedy="set parallel.chunks = 1, or cut the model otherwise (parallel.cut_at)",
                )
            shared.append(tuple(name for name in tied if name in here))
            borrowed.append(tuple(s for name, s in tied.items() if name not in {*here, *lent}))
            lent |= dict.fromkeys(tied)
        return cls(tuple(shared), tuple(borrowed))


def check_tied(
    specs: Iterable[ParameterSpec], before: Sequence[Sequence[ParameterSpec]], layer: str
) -> None:
    """Refuse a tied parameter that no layer before this one has, or has otherwise.

    Args:
        before: What those before it do.

    Raises:
        ConfigError: On all ranks.
    """
    for spec in specs:
        if not spec.tied:
            continue
        known = {one.name: one for one in chain.from_iterable(before) if not one.tied}
        own = known.get(spec.name)
        if own is None:
            raise ConfigError(
                f"it is tied to {spec.name}, which no layer before it has",
                where=f"layer {layer}",
                remedy="put the layer that it is tied to into the same model, before this one and "
                "not inside the same layer",
                agreed=True,
            )
        if (own.shape, own.slab) != (spec.shape, spec.slab):
            raise ConfigError(
                f"it is tied to {spec.name}, but the ranks divide the two otherwise",
                where=f"layer {layer}",
                remedy="leave both out of the rules of the model (split)",
                agreed=True,
            )
