"""Makes PyTorch's random operations constant, so that results do not depend on the batch split.

A run draws its random numbers per micro-batch, which one pass over the whole batch cannot repeat.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from mpidl.check.causes import Randomness
from mpidl.data.custom.seeding import is_reading

DROPOUT_ARGUMENTS = ("dropout_p", "dropout")  # of fused attention and recurrent kernels
# Bernoulli masks keep everything. Normal draws are not 0, so that their scale has a gradient.
CONSTANTS = {"bernoulli": 1, "rand": 0.5, "randn": 0.5, "exponential": 1.0}


class ConstantRandomness(TorchDispatchMode):  # type: ignore[misc]
    """A context manager that disables dropout and replaces random noise by a constant.

    Datasets keep their random numbers, which are seeded for each sample.

    Attributes:
        replaced: Names of the random operations that were made constant.
        unsupported: Names of the random operations that were not.
        result: Set at the end of `watch_randomness`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.replaced: set[str] = set()
        self.unsupported: set[str] = set()
        self.result = Randomness()

    def __torch_dispatch__(
        self,
        func: Any,
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if torch.Tag.nondeterministic_seeded not in getattr(func, "tags", ()) or is_reading():
            return func(*args, **kwargs)
        name = func.overloadpacket.__name__.removesuffix("_").removesuffix("_like")
        declared = [argument.name for argument in func._schema.arguments]
        given = dict(zip(declared, args, strict=False)) | dict(kwargs)
        if name == "native_dropout":
            return self._without_dropout(func, given, "p", name)
        for rate in DROPOUT_ARGUMENTS:
            if rate in declared:
                return self._without_dropout(func, given, rate, name)
        if given.get("training") is False:
            return func(*args, **kwargs)
        result = func(*args, **kwargs)
        constant = _choose_constant(name, given, result)
        if constant is None:
            self.unsupported.add(name)
            return result
        self.replaced.add(name)
        return result.copy_(constant) if torch.is_tensor(constant) else result.fill_(constant)

    def _without_dropout(self, func: Any, given: dict[str, Any], rate: str, name: str) -> Any:
        if given.get(rate):
            self.replaced.add(name)
            given[rate] = 0.0
        return func(**given)


@contextmanager
def watch_randomness() -> Iterator[ConstantRandomness]:
    """Make random operations constant in a `with` block, and summarize them in `result`."""
    before = _generator_states()
    with ConstantRandomness() as mode:
        yield mode
    others = [name for name, state in _generator_states().items() if state != before[name]]
    operations = [f"torch.{name}" for name in sorted(mode.unsupported)]
    mode.result = Randomness(bool(mode.replaced), (*operations, *others))


def _generator_states() -> dict[str, Any]:
    state: Any = np.random.get_state()  # noqa: NPY002 (the generator that user code may use)
    return {"numpy.random": (state[1].tobytes(), *state[2:]), "random": random.getstate()}


def _choose_constant(name: str, given: Mapping[str, Any], result: Any) -> Any:
    """Return a constant in the range of a random operation, or None if it is not supported."""
    if name == "uniform":
        return (given.get("from", 0.0) + given.get("to", 1.0)) / 2
    if name == "normal":
        return given.get("mean", 0.0) + given.get("std", 1.0) * CONSTANTS["randn"]
    if name == "randint":
        return (given.get("low", 0) + given["high"]) // 2
    if name == "randperm":
        return torch.arange(len(result))
    return CONSTANTS.get(name)
