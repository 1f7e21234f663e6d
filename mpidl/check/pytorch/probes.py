"""Finds the random operations of a module and its loss, and any dependence on micro-batching."""

from __future__ import annotations

from typing import Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from mpidl.check.causes import Cause, Randomness
from mpidl.check.compare import compare_tensors
from mpidl.check.pytorch.counterparts import CustomCriterion
from mpidl.check.pytorch.randomness import ConstantRandomness, watch_randomness
from mpidl.check.pytorch.reference import PlainPyTorch
from mpidl.check.pytorch.tensors import copy_buffers, copy_to_host


def find_randomness(reference: PlainPyTorch, *, with_loss: bool) -> Randomness:
    """Find out which random numbers the module and the loss draw in the first steps."""
    module = reference.new_module()
    criterion = reference.new_criterion() if with_loss else None
    with watch_randomness() as watch:
        for inputs, targets in reference.batches:
            outputs = reference.forward(module, inputs)
            if criterion is not None:
                criterion(outputs, targets)
    return watch.result


def find_split_dependence(reference: PlainPyTorch, tolerance: float) -> Cause | None:
    """Find out why splitting a batch changes the result, ignoring batch norm."""
    inputs, targets = reference.batches[0]
    modules = [without_batch_statistics(reference.new_module()) for _ in range(3)]
    criterion, half = reference.new_criterion(), len(inputs) // 2
    parts = (slice(0, half), slice(half, None))

    def differ(first: Any, second: Any) -> bool:
        pair = ({"": copy_to_host(tensor)} for tensor in (first, second))
        return compare_tensors(1, "output", next(pair), next(pair), tolerance) is not None

    with ConstantRandomness():
        outputs = reference.forward(modules[0], inputs).detach().clone()
        buffers = copy_buffers(modules[0])
        repeated = reference.forward(modules[0], inputs)
        changed = compare_tensors(1, "buffer", copy_buffers(modules[0]), buffers)
        is_custom = half and isinstance(criterion, CustomCriterion)
        if is_custom and criterion.differs_in_parts(outputs, targets, tolerance):
            return Cause.of("loss")
        if changed or differ(repeated, outputs):
            return Cause.of("state", f" ({changed.tensor})" if changed else "")
        if half:
            pairs = zip(modules[1:], parts, strict=True)
            if differ(torch.cat([reference.forward(m, inputs[p]) for m, p in pairs]), outputs):
                return Cause.of("mixing")
    return None


def without_batch_statistics(module: Any) -> Any:
    """Put the batch norms of a module into evaluation mode, and return the module."""
    for layer in module.modules():
        if isinstance(layer, _BatchNorm):
            layer.eval()
    return module
