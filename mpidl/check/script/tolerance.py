"""Decides whether two recorded steps differ by more than two identical runs do."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np

from mpidl.check.script.records import Digests, ScriptStep, ValueKind

FACTOR = 10.0  # times the largest difference between identical runs
ROUNDING = 1e-3  # accepted in other state if parameters are not compared bit for bit
_OF_OPTIMIZER = ("parameter", "result", "optimizer")
_TENSORS = (*_OF_OPTIMIZER, "weights", "buffer")
_LABELS: dict[ValueKind, str] = {
    **dict.fromkeys(("parameter", "result"), "parameter"),
    **dict.fromkeys(("sum", "counter", "variable"), "variable"),
    "gradient": "gradient of",
    "generator": "random generator",
    "rate": "learning rate of group",
    "optimizer": "optimizer state",
    "scheduler": "learning rate scheduler state",
    "scaler": "gradient scaler state",
    "weights": "copy of the weights (such as an EMA)",
    "saved": "saved value",
}


def sketch_distance(first: Digests, second: Digests, names: Iterable[str] | None = None) -> float:
    """Estimate the relative L2 distance over all values, or over those with these names."""
    error = norm = 0.0
    for name in first.keys() & second.keys() if names is None else names:
        a, b = np.frombuffer(first[name].sketch), np.frombuffer(second[name].sketch)
        if first[name] == second[name]:
            norm += float(np.nan_to_num(a @ a, posinf=0))
        elif len(a) == len(b) > 0 and np.isfinite(a - b).all():
            error, norm = error + float((a - b) @ (a - b)), norm + max(float(a @ a), float(b @ b))
        else:
            return math.inf
    return math.sqrt(error / norm) if norm else 0.0


def unequal_names(first: Digests, second: Digests) -> list[str]:
    """Return the names that both have, but whose values are not equal bit for bit."""
    return [name for name in first if second.get(name, first[name]) != first[name]]


def parameter_movement(steps: Sequence[ScriptStep]) -> float:
    """Return the relative distance that the first optimizer's parameters cover in these steps."""
    last = next(step for step in reversed(steps) if step.names == steps[0].names)
    return sketch_distance(steps[0]["parameter"], last["result"])


def describe_values(kind: ValueKind, names: Sequence[str], step: ScriptStep) -> str:
    """Return a phrase such as "parameter model.weight (and 3 more)"."""
    if kind == "batch":
        return "batch"
    shown = 1 if kind in (*_TENSORS, "gradient") else 3
    words = [re.sub(r"(\._\w+){2,}\.", "...", name) for name in names[:shown]]  # a library's inside
    if kind in (*_OF_OPTIMIZER, "gradient"):
        first = min(names, key=lambda name: name.endswith(" step"))  # a moment is more telling
        position, _, entry = first.partition(" ")
        words = [f"{entry}{entry and ' of '}{step.names[int(position)]}"]
    more = f" (and {len(names) - shown} more)" if len(names) > shown else ""
    return f"{_LABELS.get(kind, kind)} {', '.join(words)}{more}"


class RunTolerance:
    """The differences between identical runs.

    A value that differs between them, such as a time, is ignored. If the parameters differ, tensors
    are compared up to a multiple of that difference.

    Args:
        pairs: The steps of the same rank in two identical runs.
        rounds: Also accept rounding errors, because sums may have another order.

    Attributes:
        limit: The accepted relative distance between parameters, unless `is_exact`.
        is_exact: Parameters are compared bit for bit.
        is_loose: The tolerance is too large to show a fault.
    """

    def __init__(
        self, pairs: Sequence[tuple[list[ScriptStep], list[ScriptStep]]], *, rounds: bool = False
    ) -> None:
        self._noise: dict[tuple[ValueKind, str], float] = defaultdict(float)
        self._unstable: dict[ValueKind, set[str]] = defaultdict(set)
        for a, b in (pair for runs in pairs for pair in zip(*runs, strict=False)):
            for kind in a.values:
                self._unstable[kind].update(names := unequal_names(a[kind], b[kind]))
                for group, distance in _distances(kind, a, b).items() if names else ():
                    self._noise[kind, group] = max(self._noise[kind, group], distance)
        self.is_exact = not rounds and not self._unstable["result"]
        movement = parameter_movement(pairs[0][0])
        self.limit = max(FACTOR * self._noise["result", ""], movement / (100 if rounds else 1e4))
        self.is_loose = not self.is_exact and not self.limit < movement / 2

    def differing(self, kind: ValueKind, expected: ScriptStep, actual: ScriptStep) -> list[str]:
        """Return the names of the values of one kind that differ by more than the tolerance."""
        first, second = expected[kind], actual[kind]
        names = unequal_names(first, second)
        if kind in _OF_OPTIMIZER and first.keys() - second.keys():
            return [name for name in first if name not in second]
        if self.is_exact or kind not in _TENSORS:
            names = [name for name in names if name not in self._unstable[kind]]
        if self.is_exact or kind in ("counter", "rate"):
            return names
        distances = _distances(kind, expected, actual)
        limits = {group: max(FACTOR * self._noise[kind, group], ROUNDING) for group in distances}
        limits |= {"": self.limit} if kind in ("parameter", "result") else {}
        names = [n for n in names if distances[_group(kind, n)] > limits[_group(kind, n)]]
        return sorted(names, key=lambda name: -sketch_distance(first, second, [name]))


def root_variable(path: str) -> str:
    """Return the variable or the attribute of `self` at which a path begins."""
    return re.sub(r"^(([^.]*\bself\.)?[^.]+).*", r"\1", path, flags=re.DOTALL)


def _group(kind: ValueKind, name: str) -> str:
    """Return the group over which a norm is taken: a tiny tensor's relative error has no bound."""
    return "" if kind in _OF_OPTIMIZER else root_variable(name) if kind in _TENSORS else name


def _distances(kind: ValueKind, a: ScriptStep, b: ScriptStep) -> dict[str, float]:
    groups = defaultdict(list)
    for name in a[kind].keys() & b[kind].keys():
        groups[_group(kind, name)].append(name)
    return {group: sketch_distance(a[kind], b[kind], names) for group, names in groups.items()}
