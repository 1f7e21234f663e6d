"""Selection of frozen parameters.

Frozen parameters are stored in the state buffer of a model, so gradient computation, gradient
synchronization and the optimizer skip them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from mpidl.errors import ConfigError, nearest
from mpidl.nn.specs import ParameterSpec

if TYPE_CHECKING:
    from mpidl.nn.layer import Layer

SETTING = "model.frozen"
TORCH = "torch"  # kind of the layer that wraps a PyTorch module
LOSS = "loss"  # kind of the last layer that holds the parameters of a loss
OF_LOSS = f"{LOSS}1."  # name prefix of the parameters of a loss
SHOWN = 40  # maximum number of names in an error message


@dataclass(frozen=True)
class ModuleParameter(ParameterSpec):
    """A parameter that holds tensors of a PyTorch module.

    Attributes:
        module_names: For each of these tensors, its names in the module. A tied tensor has several
            names. A fused projection is one parameter that holds several tensors.
        source: The `ConvertedWeights` of the module if it was converted to layers, else None.
    """

    module_names: tuple[tuple[str, ...], ...] = ()
    source: Any = field(default=None, compare=False, repr=False)


def matches(name: str, pattern: str) -> bool:
    """Return whether a pattern matches the name of a parameter or of an enclosing layer.

    Parameters of a PyTorch module also match without the name of the layer that wraps the module.
    """
    layer, _, inner = name.partition(".")
    names = (name, inner) if layer.rstrip("0123456789") == TORCH else (name,)
    return _matches_any(names, pattern)


def matches_any_pattern(name: str, patterns: Sequence[str]) -> bool:
    """Return whether one of the patterns `matches` a name."""
    return any(matches(name, pattern) for pattern in patterns)


@lru_cache(maxsize=64)
def _matches_any(names: tuple[str, ...], pattern: str) -> bool:
    return any(fnmatchcase(name, form) for name in names for form in (pattern, f"{pattern}.*"))


def _select_tensors(spec: ParameterSpec, patterns: Sequence[str]) -> list[bool]:
    """Return one flag per PyTorch tensor in a parameter: whether a pattern matches the tensor."""
    if not isinstance(spec, ModuleParameter):
        return [matches_any_pattern(spec.name, patterns)]
    # A module may call one layer "dense1" while mpidl gives that name to another: the module wins.
    taken = () if spec.source is None else spec.source.names
    whole = any(
        matches(spec.name, pattern) and not _matches_any(taken, pattern) for pattern in patterns
    )
    return [
        whole or any(_matches_any(aliases, pattern) for pattern in patterns)
        for aliases in spec.module_names or ((),)
    ]


def is_selected(spec: ParameterSpec, patterns: Sequence[str], setting: str = SETTING) -> bool:
    """Return whether the patterns of a setting select a parameter.

    Raises:
        ConfigError: The patterns select only a part of a fused parameter.
    """
    selected = _select_tensors(spec, patterns)
    if isinstance(spec, ModuleParameter) and any(selected) and not all(selected):
        chosen, other = (spec.module_names[selected.index(flag)][0] for flag in (True, False))
        raise ConfigError(
            f"{chosen} cannot be selected without {other}: mpidl stores both in one fused "
            "parameter",
            setting=setting,
            remedy='select both, or set model.kernels = "pytorch"',
            agreed=True,
        )
    return all(selected)


def freeze(specs: Iterable[ParameterSpec], patterns: Sequence[str]) -> list[ParameterSpec]:
    """Return the parameters of a layer, with those that a pattern selects marked as frozen.

    Raises:
        ConfigError: The patterns select only a part of a fused parameter.
    """
    return [
        replace(spec, trainable=False, frozen=True)
        if spec.trainable and is_selected(spec, patterns)
        else spec
        for spec in specs
    ]


def check_patterns(
    specs: Iterable[ParameterSpec], patterns: Sequence[str], setting: str = SETTING
) -> None:
    """Reject patterns that select no parameter.

    Raises:
        ConfigError: A pattern matches no parameter. Raised on all ranks.
    """
    learned = [spec for spec in specs if spec.trainable or spec.frozen or spec.external]
    for pattern in patterns:
        if any(any(_select_tensors(spec, [pattern])) for spec in learned):
            continue
        names = [name for spec in learned for name in _display_names(spec)]
        # List layers before parameters, since a model may have hundreds of parameters.
        layers = dict.fromkeys(filter(None, (name.rpartition(".")[0] for name in names)))
        known = [*layers, *names] if len(names) < SHOWN else list(layers)
        raise ConfigError(
            f"no parameter matches {pattern!r}",
            setting=setting,
            remedy=nearest(pattern, known[:SHOWN]),
            agreed=True,
        )


def _display_names(spec: ParameterSpec) -> list[str]:
    tensors = spec.module_names if isinstance(spec, ModuleParameter) else ()
    return [name for aliases in tensors for name in aliases] or [spec.name]


def is_learned(specs: Iterable[ParameterSpec]) -> bool:
    """Return whether `specs` has a trainable or frozen parameter, not only running statistics."""
    return any(spec.trainable or spec.frozen for spec in specs)


def need_gradients(layers: Sequence[Layer], declared: Sequence[Sequence[ParameterSpec]]) -> None:
    """Set `needs_input_gradient` of each layer: whether an earlier layer has parameters.

    Frozen parameters count as well as trainable ones.
    """
    needed = False
    for layer, specs in zip(layers, declared, strict=True):
        layer.needs_input_gradient |= needed
        needed = needed or is_learned(specs)
