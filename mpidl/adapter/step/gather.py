"""Encodes the tensors of `step.gather` for other ranks, and makes the gather differentiable."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import msgspec
import torch

from mpidl.adapter.step.terms import map_leaves, step_error
from mpidl.adapter.tensors import host_bytes


class EncodedTensor(msgspec.Struct, frozen=True, array_like=True):
    """A tensor as it is sent to other ranks."""

    dtype: str
    shape: tuple[int, ...]
    requires_grad: bool
    data: bytes

    @classmethod
    def of(cls, tensor: Any) -> EncodedTensor:
        """Encode a tensor."""
        dtype = str(tensor.dtype).removeprefix("torch.")
        return cls(dtype, tuple(tensor.shape), tensor.requires_grad, host_bytes(tensor).tobytes())


@dataclass(frozen=True)
class GatheredTensor:
    """A tensor concatenated over micro-batches.

    Attributes:
        edges: The index of the first row of each micro-batch, followed by the total number of rows.
        requires_grad: Whether the tensor of any micro-batch requires a gradient.
    """

    values: Any
    edges: list[int]
    requires_grad: bool

    def rows(self, index: int) -> slice:
        """Return the rows of a micro-batch."""
        return slice(self.edges[index], self.edges[index + 1])


def list_tensors(structure: Any, where: str) -> list[Any]:
    """Flatten the nested argument of `step.gather` into a list of tensors.

    Raises:
        ConfigError: The argument contains a non-tensor, or a tensor without rows.
    """
    tensors: list[Any] = []
    map_leaves(tensors.append, structure)
    for tensor in tensors:
        is_tensor = isinstance(tensor, torch.Tensor)
        if not is_tensor or not tensor.dim() or tensor.layout != torch.strided:
            kind = "a scalar or sparse tensor" if is_tensor else f"a {type(tensor).__name__}"
            what = f"only dense tensors with at least one dimension can be gathered, not {kind}"
            raise step_error(what, where, "pass a tensor with a row for each item, or scalar[None]")
    return tensors


def concatenate(parts: Sequence[Sequence[EncodedTensor]], where: str) -> list[GatheredTensor]:
    """Concatenate the tensors that the micro-batches passed to the same `step.gather` call.

    Raises:
        ConfigError: The micro-batches disagree on the number, dtypes or shapes of the tensors.
    """
    forms = [[(part.dtype, part.shape[1:]) for part in tensors] for tensors in parts]
    for form in forms:
        if form != forms[0]:
            raise step_error(
                "gathered tensors must have the same dtype and the same shape after the first "
                f"dimension in every micro-batch, but have {forms[0]} and {form}",
                where,
                "pad them to a fixed size, or flatten them",
            )
    return [_join(column) for column in zip(*parts, strict=True)]


def _join(parts: Sequence[EncodedTensor]) -> GatheredTensor:
    edges = [0, *accumulate(part.shape[0] for part in parts)]
    data, dtype = bytearray().join(part.data for part in parts), getattr(torch, parts[0].dtype)
    flat = torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype)
    values = flat.reshape(edges[-1], *parts[0].shape[1:])
    return GatheredTensor(values, edges, any(part.requires_grad for part in parts))


def is_repeated(part: Any, recorded: Any) -> bool:
    """Return whether a recomputed tensor equals the recorded tensor, up to rounding."""
    if (part.shape, part.dtype) != (recorded.shape, recorded.dtype):
        return False
    part = part.detach().cpu()
    if torch.equal(part, recorded):
        return True
    if not (part.is_floating_point() or part.is_complex()):
        return False
    tolerance = torch.finfo(part.dtype).eps ** 0.5 * recorded.abs().nan_to_num(0, 0).max().item()
    return bool(torch.allclose(part, recorded, 0, tolerance, equal_nan=True))


class Attach(torch.autograd.Function):  # type: ignore[misc]
    """An autograd function that returns a gathered tensor and collects its gradient in `leaf`.

    The gradient stays in `leaf` until it is all-reduced. The local tensor `part` is an input
    although its value is not used. This lets `check` detect a call of `autograd.grad` through the
    gather, which would otherwise silently omit these derivatives.
    """

    @staticmethod
    def forward(ctx: Any, leaf: Any, part: Any, check: Callable[[], None]) -> Any:
        """Return a copy of `leaf`."""
        ctx.check = check
        return leaf.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Any) -> Any:
        """Pass the gradient to the leaf."""
        ctx.check()
        return gradient, None, None
