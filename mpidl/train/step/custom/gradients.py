"""Computes where the backward pass of each micro-batch of a custom step starts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from mpidl.assembly.custom.exchange import BatchPeers
from mpidl.assembly.custom.forward import MicroPass
from mpidl.nn.torch.step.gather import GatheredTensor
from mpidl.nn.torch.step.layer import StepModule


@dataclass
class Roots:
    """The tensors that a backward pass starts from, and the gradient of the objective for each."""

    tensors: list[Any] = field(default_factory=list)
    slopes: list[Any] = field(default_factory=list)

    @classmethod
    def of_loss(cls, micro_pass: MicroPass | None, factors: Sequence[float]) -> Roots:
        """Return the terms of a loss, where `factors` multiply their sums."""
        roots = cls()
        for term, factor in zip(micro_pass.terms.loss if micro_pass else (), factors, strict=False):
            if getattr(term.value, "requires_grad", False):
                # The scale of a float16 loss may exceed the range of float16.
                value = term.value.float() if term.value.element_size() < 4 else term.value
                roots.tensors.append(value)
                roots.slopes.append(torch.full_like(value, term.weight * factor))
        return roots


def add_gathered_parts(
    layer: StepModule,
    exchange: BatchPeers,
    gathers: Sequence[Sequence[GatheredTensor]],
    passes: Sequence[MicroPass | None],
    roots: Sequence[Roots],
) -> None:
    """Add the tensors that each micro-batch has gathered to its roots. Collective.

    The gradient of a gathered tensor is the sum over all micro-batches that have used it. Later
    gathers may depend on earlier ones, so they are resolved from the last to the first.

    Raises:
        MpidlError: A backward pass has failed on this rank, which has joined all collectives.
    """
    tensors = [tensor for call in gathers for tensor in call if tensor.requires_grad]
    gradients: list[list[Any]] = [[None] * len(tensors) for _ in passes]
    errors: list[Exception] = []

    def accumulate(index: int, start: Roots, count: int) -> None:
        micro_pass = passes[index]
        if micro_pass is None or errors:
            return
        leaves = [link.leaf for link in micro_pass.links[:count]]
        try:
            new = layer.differentiate(micro_pass.step_pass, start.tensors, start.slopes, leaves)
        except Exception as error:
            errors.append(error)
            return
        for place, gradient in enumerate(new):
            if gradient is not None:
                old = gradients[index][place]
                gradients[index][place] = gradient if old is None else old + gradient

    for index, start in enumerate(roots):
        accumulate(index, start, len(tensors))
    for place in reversed(range(len(tensors))):
        total = _sum_gradients(exchange, tensors[place].values, [row[place] for row in gradients])
        for index, micro_pass in enumerate(passes):
            link = micro_pass.links[place] if micro_pass and total is not None else None
            if link is not None and link.part.requires_grad:
                slope = total[link.rows].to(link.part)
                roots[index].tensors.append(link.part)
                roots[index].slopes.append(slope)
                accumulate(index, Roots([link.part], [slope]), place)
    if errors:
        raise errors[0]


def _sum_gradients(exchange: BatchPeers, values: Any, gradients: list[Any]) -> Any:
    """Sum the gradients of a gathered tensor over all micro-batches; None if none has used it."""
    zeros = torch.zeros_like(values, dtype=torch.promote_types(values.dtype, torch.float32))
    rows = []
    for gradient in gradients:
        flat = (zeros if gradient is None else gradient.to(zeros)).resolve_conj().numpy().ravel()
        rows.append(np.append(flat, flat.dtype.type(gradient is not None)))
    total = exchange.sum(rows)
    return torch.from_numpy(total[:-1]).reshape(values.shape) if total[-1] else None
