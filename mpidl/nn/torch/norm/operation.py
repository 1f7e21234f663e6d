"""Batch normalization with the statistics of the global batch, and its derivatives."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import torch

from mpidl.log import logger

Reduce = Callable[[Any], Any]


class NormReduction:
    """How the batch norms of a module combine their statistics in the current pass.

    Attributes:
        reduce: Sums a float64 tensor of shape (n,) over the ranks, in place. None: each rank uses
            its local statistics.
        absent: Whether this rank's samples are placeholders, which must not affect statistics or
            gradients.
        weight: The factor that this rank's gradients get when they are combined with those of the
            other ranks, up to a common constant. It matters if local batches differ in size.
        lockstep: Whether all ranks are known to run the same passes now, each on its part of a
            batch. Copies of the module are then synchronized too, as are passes in evaluation mode.
    """

    reduce: Reduce | None = None
    absent = False
    weight = 1.0
    lockstep = False


class _Call(NamedTuple):
    """The arguments of a call that need no gradient, and the reduction's state at that time."""

    reduce: Reduce
    absent: bool
    weight: float
    running_mean: Any
    running_var: Any
    momentum: float
    eps: float


@cache
def warn_once(text: str) -> None:
    """Print a warning the first time that it applies."""
    logger.warning(text)


def global_batch_norm(
    reduction: NormReduction,
    x: Any,
    weight: Any,
    bias: Any,
    running_mean: Any,
    running_var: Any,
    momentum: float,
    eps: float,
) -> Any:
    """Compute `torch.batch_norm` in training mode over the samples of all ranks. Collective.

    Raises:
        ValueError: On every rank, if the global batch has exactly one value per channel.
    """
    assert reduction.reduce is not None
    state = reduction.reduce, reduction.absent, reduction.weight
    call = _Call(*state, running_mean, running_var, momentum, eps)
    return _Normalize.apply(x, weight, bias, call)


class _Normalize(torch.autograd.Function):  # type: ignore[misc]
    """Computes (x - mean) / std * weight + bias with one all-reduce in each direction."""

    @staticmethod
    def forward(ctx: Any, x: Any, weight: Any, bias: Any, call: _Call) -> Any:
        """Normalize `x` and update the running statistics."""
        moments, count = _global_moments(x, call)
        dtype = _accumulation_dtype(x) if weight is None else weight.dtype
        mean, variance = moments.to(dtype).unbind()
        ctx.save_for_backward(x, weight, mean, variance)
        ctx.call, ctx.count = call, 1 if count is None else count
        # Checkpointing may abort a recomputation as soon as this method returns. PyTorch's
        # operation has updated the running statistics by then, so this one must too.
        if count is not None:
            _update(call.running_mean, mean, call.momentum)
            _update(call.running_var, variance * (count / (count - 1)), call.momentum)
        return _affine(x, weight, None if bias is None else bias.to(dtype), mean, variance, call)

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        """Return the gradients of `x` and this rank's part of those of weight and bias."""
        x, weight, mean, variance = ctx.saved_tensors
        if weight is None:
            weight = torch.ones_like(mean)
        tensors: tuple[Any, ...] = dy, x, weight, mean, variance
        dtype = _accumulation_dtype(x)
        if x.dtype != dtype or weight.dtype != dtype:
            tensors = tuple(tensor.to(dtype) for tensor in tensors)
        differentiate = _differentiable_gradients if torch.is_grad_enabled() else _gradients
        needed = zip(differentiate(ctx, *tensors), ctx.needs_input_grad, strict=False)
        return *(gradient if is_needed else None for gradient, is_needed in needed), None


class _AllReduce(torch.autograd.Function):  # type: ignore[misc]
    """Sums a tensor over the ranks; differentiable any number of times."""

    @staticmethod
    def forward(ctx: Any, local: Any, call: _Call) -> Any:
        """Return the sum in the dtype of `local`."""
        ctx.call = call
        return _sum(local, call).to(local.dtype)

    @staticmethod
    def backward(ctx: Any, gradient: Any) -> Any:
        """Return the sum of the gradients of all ranks."""
        if torch.is_grad_enabled():
            warn_once(
                "third derivatives of batch norm differ from those of one process: PyTorch's "
                "operation holds the batch statistics constant in them, and mpidl does not"
            )
            return _differentiable_sum(gradient, ctx.call), None
        return _weighted_sum(gradient, ctx.call), None


def _sum(local: Any, call: _Call) -> Any:
    """Return the float64 sum of a tensor over the ranks that have samples."""
    total = local.detach().to(torch.float64, copy=True).contiguous()
    if call.absent:
        total.zero_()
    call.reduce(total.view(-1))
    return total


def _weighted_sum(gradient: Any, call: _Call) -> Any:
    """Sum a gradient of the ranks' weighted losses, in the scale of this rank's local loss."""
    if call.weight == 1 and not call.absent:
        return _sum(gradient, call)
    total = _sum(gradient.double() * call.weight, call)
    return total.zero_() if call.absent or not call.weight else total / call.weight


def _differentiable_sum(gradient: Any, call: _Call) -> Any:
    """Sum a gradient over the ranks in a backward pass that creates a graph.

    `backward()` differentiates the loss, so the ranks' weights apply. `autograd.grad` with
    `create_graph` differentiates a sum over samples (forces, gradient penalties), so they do not.
    """
    if call.weight in (0, 1) or not torch.autograd._is_checkpoint_valid():
        return _AllReduce.apply(gradient, call)
    return _AllReduce.apply(gradient * call.weight, call) / call.weight


def _global_moments(x: Any, call: _Call) -> tuple[Any, Any]:
    """Return the mean and biased variance as float64 (2, c), and the number of values per channel.

    The number is a tensor, so that a GPU need not synchronize, or None if all batches are empty.
    """
    local_count = 0 if call.absent else x.numel() // x.shape[1]
    if local_count:
        mean, variance = torch.batch_norm_update_stats(x.to(_accumulation_dtype(x)), None, None, 0)
        sums = torch.stack([mean, variance, torch.ones_like(mean)]).double()
    else:
        sums = x.new_zeros((3, x.shape[1]), dtype=torch.float64)
    first, second, counts = sums.unbind()
    second.addcmul_(first, first)
    call.reduce(sums.mul_(local_count).view(-1))
    count = counts[0]
    if local_count < 2 and count < 2:
        if count == 0:
            return sums[:2], None
        raise ValueError(
            "batch norm expected more than 1 value per channel when training, "
            "but the batches of all ranks together have 1"
        )
    moments = sums[:2].div_(count)
    second.addcmul_(first, first, value=-1).clamp_(min=0)
    return moments, count


def _update(running: Any, value: Any, momentum: float) -> None:
    if running is not None:
        # As in PyTorch's operation, the update does not advance autograd's version counter.
        running.data.lerp_(value.to(running.dtype), momentum)


def _affine(x: Any, weight: Any, bias: Any, mean: Any, variance: Any, call: _Call) -> Any:
    """Return (x - mean) / std * weight + bias, computed by PyTorch's inference kernel."""
    if not x.numel():
        return torch.empty_like(x)
    return torch.native_batch_norm(x, weight, bias, mean, variance, False, 0.0, call.eps)[0]


def _gradients(ctx: Any, dy: Any, x: Any, weight: Any, mean: Any, variance: Any) -> Any:
    """Return the gradients of x, weight and bias: those for constant statistics, corrected."""
    call, needs_dx = ctx.call, ctx.needs_input_grad[0]
    inverse_std = (variance + call.eps).rsqrt_()
    if x.numel():
        statistics = mean, variance, mean, inverse_std
        dx, d_weight, d_bias = torch.ops.aten.native_batch_norm_backward.default(
            dy, x, weight, *statistics, False, call.eps, [needs_dx, True, True]
        )
    else:
        dx, d_weight, d_bias = dy, torch.zeros_like(mean), torch.zeros_like(mean)
    if needs_dx:
        sums = _weighted_sum(torch.stack([d_weight, d_bias]), call)
        slope, shift = sums.div_(ctx.count).to(x.dtype).mul_(weight * inverse_std).unbind()
        dx.sub_(_affine(x, slope, shift, mean, variance, call))
    return dx, d_weight, d_bias


def _differentiable_gradients(ctx: Any, dy: Any, x: Any, weight: Any, mean: Any, _: Any) -> Any:
    """Return the gradients of x, weight and bias as differentiable functions of all ranks' data."""
    call, axes = ctx.call, [0, *range(2, x.dim())]
    shifted = x - _per_channel(mean, x)
    moments = torch.stack([shifted.sum(axes), shifted.square().sum(axes)])
    # The offset is zero up to rounding, but it carries the derivative of the mean.
    offset, mean_square = _AllReduce.apply(moments, call) / ctx.count
    inverse_std = _per_channel((mean_square - offset * offset + call.eps).rsqrt(), x)
    normalized = (shifted - _per_channel(offset, x)) * inverse_std
    d_weight, d_bias = (dy * normalized).sum(axes), dy.sum(axes)
    slope, shift = _differentiable_sum(torch.stack([d_weight, d_bias]), call) / ctx.count
    residual = dy - _per_channel(shift, x) - normalized * _per_channel(slope, x)
    return residual * (inverse_std * _per_channel(weight, x)), d_weight, d_bias


def _accumulation_dtype(x: Any) -> Any:
    return torch.float64 if x.dtype == torch.float64 else torch.float32


def _per_channel(vector: Any, x: Any) -> Any:
    """Reshape a vector of shape (c,) so that it broadcasts along the second axis of `x`."""
    return vector.reshape(1, -1, *(1,) * (x.dim() - 2))
