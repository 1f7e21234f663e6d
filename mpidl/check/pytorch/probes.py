"""Finds out whether the loss, the state or the outputs of a module depend on micro-batching."""

from __future__ import annotations

from typing import Any

import torch

from mpidl.check.causes import Cause
from mpidl.check.compare import compare_tensors
from mpidl.check.pytorch.counterparts import CustomCriterion
from mpidl.check.pytorch.randomness import FixedRandomness
from mpidl.check.pytorch.reference import PlainPyTorch, without_batch_statistics
from mpidl.check.pytorch.tensors import copy_buffers, copy_to_host


def find_split_dependence(reference: PlainPyTorch, tolerance: float) -> Cause | None:
    """Find out why splitting a batch changes the result, ignoring batch norm."""
    inputs, targets = reference.batches[0]
    modules = [without_batch_statistics(reference.new_module()) for _ in range(3)]
    criterion, half = reference.new_criterion(), len(inputs) // 2
    parts = (slice(0, half), slice(half, None))

    def differ(first: Any, second: Any) -> bool:
        pair = ({"": copy_to_host(tensor)} for tensor in (first, second))
        return compare_tensors(1, "output", next(pair), next(pair), tolerance) is not None

    def forward(module: Any, rows: slice = slice(None)) -> Any:
        with reference.fix_random_numbers(0, rows):
            return reference.forward(module, inputs[rows])

    outputs = forward(modules[0]).detach().clone()
    buffers = copy_buffers(modules[0])
    repeated = forward(modules[0])
    changed = compare_tensors(1, "buffer", copy_buffers(modules[0]), buffers)
    with FixedRandomness():  # constant, because the parts of the loss do not name their samples
        is_custom = half and isinstance(criterion, CustomCriterion) and not reference.gathers_loss
        if is_custom and criterion.differs_in_parts(outputs, targets, tolerance):
            return Cause.of("targets" if criterion.form_warning else "loss")
    if changed or differ(repeated, outputs):
        return Cause.of("state", f" ({changed.tensor})" if changed else "")
    if half and differ(torch.cat(list(map(forward, modules[1:], parts))), outputs):
        return Cause.of("mixing")
    return None
