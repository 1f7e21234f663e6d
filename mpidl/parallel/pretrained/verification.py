"""Compares each tensor-parallel block of a decoder, such as an MLP, with its unsplit form.

A first pass computes the whole model: each block gathers its weights, runs without collectives,
and frees them again. A second pass runs the split blocks. Each output is compared with the first
pass and then replaced by it, so that rounding errors do not add up over the layers.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TypeVar

import torch
from torch import Tensor
from torch.nn import Module

from mpidl.errors import MpidlError
from mpidl.parallel.pretrained.shards import TensorShards, replaced_data

T = TypeVar("T")
# Relative errors of one block that rounding explains
FLOAT32_ERROR = 1e-4
TF32_ERROR = 5e-3
HALF_ERROR = 5e-2


def _cast(value: object, source: torch.dtype, target: torch.dtype) -> object:
    if isinstance(value, Tensor) and value.dtype == source:
        return value.to(target)
    if type(value) is tuple:
        return tuple(_cast(item, source, target) for item in value)
    return value


def _choose_dtype(block: Module, stored: torch.dtype) -> torch.dtype:
    """Return float32, since bf16 would hide small errors, unless the block is too large."""
    has_experts = any(parameter.ndim > 2 for parameter in block.parameters())
    return stored if has_experts else torch.promote_types(stored, torch.float32)


class BlockComparison:
    """The two passes, which all ranks of a pipeline stage run together."""

    def __init__(self, model: Module, shards: TensorShards) -> None:
        self._shards = shards
        self._blocks = shards.find_blocks(model)
        self._dtype = model.dtype
        self._expected: dict[str, deque[Tensor]] = defaultdict(deque)
        self._problems: list[str] = []

    def run(self, forward: Callable[[], T]) -> T:
        """Return the result of a forward pass. Raises MpidlError if a split block differs."""
        with self._intercepted(is_whole=True):
            forward()
        with self._intercepted(is_whole=False):
            result = forward()
        if self._problems:  # only now, because the other ranks may be in a collective before
            raise MpidlError(self._problems[0])
        return result

    @contextmanager
    def _intercepted(self, *, is_whole: bool) -> Iterator[None]:
        with ExitStack() as stack:
            for name, block in self._blocks.items():
                if "forward" in vars(block):
                    stack.callback(setattr, block, "forward", block.forward)
                else:
                    stack.callback(delattr, block, "forward")
                block.forward = partial(self._run_block, name, block.forward, is_whole)
            yield

    def _run_block(
        self,
        name: str,
        forward: Callable[..., object],
        is_whole: bool,
        /,
        *args: object,
        **kwargs: object,
    ) -> object:
        block = self._blocks[name]
        dtype = _choose_dtype(block, self._dtype)
        widen = partial(_cast, source=self._dtype, target=dtype)
        with ExitStack() as stack:
            if is_whole:
                stack.enter_context(self._shards.gathered(block))
            for parameter in block.parameters():
                stack.enter_context(replaced_data(parameter, widen(parameter.data)))
            outputs = forward(*map(widen, args), **{key: widen(kwargs[key]) for key in kwargs})
        hidden: Tensor = outputs[0] if isinstance(outputs, tuple) else outputs
        if is_whole:
            self._expected[name].append(hidden.clone())
        else:
            self._compare(name, hidden, self._expected[name].popleft())
        return _cast(outputs, dtype, self._dtype)

    def _compare(self, name: str, actual: Tensor, expected: Tensor) -> None:
        if actual.shape != expected.shape:
            self._problems.append(f"{name} returns only a part of its output")
            return
        tolerance = HALF_ERROR
        if _choose_dtype(self._blocks[name], self._dtype).itemsize > 2:
            tolerance = FLOAT32_ERROR if actual.is_cpu else TF32_ERROR
        scale = expected.float().norm().clamp(min=1e-30)
        error = float((actual.float() - expected.float()).norm() / scale)
        if expected.isfinite().all() and not error <= tolerance:
            self._problems.append(f"{name} differs from its unsplit form by {error:.2%}")
        actual.copy_(expected)
