"""Makes PyTorch's random operations constant, so that results do not depend on the batch split.

A run draws its random numbers per micro-batch, which one pass over the whole batch cannot repeat.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

DROPOUT_ARGUMENTS = ("dropout_p", "dropout")  # of fused attention and recurrent kernels
# Bernoulli masks keep everything. Normal draws are not 0, so that their scale has a gradient.
CONSTANTS = {"bernoulli": 1, "rand": 0.5, "randn": 0.5, "exponential": 1.0}


class ConstantRandomness(TorchDispatchMode):  # type: ignore[misc]
    """A block in which dropout drops nothing and noise is a constant.

    Attributes:
        replaced: Names of the random operations that were made constant.
        unsupported: Names of the random operations that were not.
    """

    def __init__(self) -> None:
        super().__init__()
        self.replaced: set[str] = set()
        self.unsupported: set[str] = set()

    def __torch_dispatch__(
        self,
        func: Any,
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if torch.Tag.nondeterministic_seeded not in getattr(func, "tags", ()):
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


def _choose_constant(name: str, given: Mapping[str, Any], result: Any) -> Any:
    """Return a value that the operation could have drawn, or None if there is no rule for it."""
    if name == "uniform":
        return (given.get("from", 0.0) + given.get("to", 1.0)) / 2
    if name == "normal":
        return given.get("mean", 0.0) + given.get("std", 1.0) * CONSTANTS["randn"]
    if name == "randint":
        return (given.get("low", 0) + given["high"]) // 2
    if name == "randperm":
        return torch.arange(len(result))
    return CONSTANTS.get(name)
