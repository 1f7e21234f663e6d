"""Frozen parameters: they lie with the state of the layers, where no gradient, no exchange and no
optimizer comes to them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from mpidl.errors import ConfigError, nearest

if TYPE_CHECKING:
    from mpidl.nn.layer import Layer
    from mpidl.nn.specs import ParameterSpec

SETTING = "model.frozen"
TORCH = "torch"  # kind of the layer that a PyTorch module is
SHOWN = 40  # names in a message


def matches(name: str, pattern: str) -> bool:
    """Whether a pattern means a parameter: by its name, or that of a layer that it is in.

    Parameters of PyTorch modules also have the names that these give them.
    """
    layer, _, inner = name.partition(".")
    names = [name, inner] if layer.rstrip("0123456789") == TORCH else [name]
    return any(fnmatchcase(one, each) for one in names for each in (pattern, f"{pattern}.*"))


def freeze(specs: Iterable[ParameterSpec], patterns: Sequence[str]) -> list[ParameterSpec]:
    """The parameters of a layer, those frozen that a pattern means."""
    return [
        replace(spec, trainable=False, frozen=True)
        if spec.trainable and any(matches(spec.name, one) for one in patterns)
        else spec
        for spec in specs
    ]


def check_patterns(specs: Iterable[ParameterSpec], patterns: Sequence[str]) -> None:
    """Refuse patterns that mean nothing.

    Args:
        patterns: Patterns for the names of those to be frozen.

    Raises:
        ConfigError: On all ranks.
    """
    names = [spec.name for spec in specs if spec.trainable or spec.frozen]
    for pattern in patterns:
        if any(matches(name, pattern) for name in names):
            continue
        # layers first, then what is in them: a model may have hundreds of parameters
        layers = dict.fromkeys(name.rpartition(".")[0] for name in names)
        known = [*layers, *names] if len(names) < SHOWN else list(layers)
        raise ConfigError(
            f"no parameter is called {pattern!r}",
            setting=SETTING,
            remedy=nearest(pattern, known[:SHOWN]),
            agreed=True,
        )


def is_learned(specs: Iterable[ParameterSpec]) -> bool:
    """Whether a layer with these parameters could be trained, if none was frozen."""
    return any(one.trainable or one.frozen for one in specs)


def need_gradients(layers: Sequence[Layer], declared: Sequence[Sequence[ParameterSpec]]) -> None:
    """Let gradients pass back through the layers as if no parameter was frozen."""
    needed = False
    for layer, specs in zip(layers, declared, strict=True):
        layer.needs_input_gradient |= needed
        needed = needed or is_learned(specs)
