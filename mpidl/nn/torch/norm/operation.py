"""Batch normalization with the statistics of the global batch, and its derivatives."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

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
    apply: Any = None


@dataclass(frozen=True)
class _Call:
    """The arguments of a call that need no gradient, and the reduction's state at that time."""

    reduce: Reduce
    absent: bool
    weight: float
    running_mean: Any
    running_var: Any
    momentum: float
    eps: float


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
        mean, variance, count = _global_moments(x, call)
        # Checkpointing may abort a recomputation as soon as this function has saved its tensors.
        # PyTorch's operation has updated the running statistics by then, so this one must too.
        _update_running_statistics(call, mean, variance, count)
        dtype = _accumulation_dtype(x) if weight is None else weight.dtype
        mean, variance = mean.to(dtype), variance.to(dtype)
        ctx.save_for_backward(x, weight, mean, variance)
        ctx.call, ctx.count = call, count.clamp(min=1)
        if not x.numel():
            return torch.empty_like(x)
        shift = bias if bias is None else bias.to(dtype)
        return torch.native_batch_norm(x, weight, shift, mean, variance, False, 0.0, call.eps)[0]

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        """Return the gradients of `x` and this rank's part of those of weight and bias."""
        x, weight, mean, variance = ctx.saved_tensors
        call, dtype = ctx.call, _accumulation_dtype(x)
        x, dy, mean, variance = (tensor.to(dtype) for tensor in (x, dy, mean, variance))
        if torch.is_grad_enabled():
            gradients = _differentiable_gradients(x, dy, weight, mean, call, ctx.count)
        else:
            centered, inverse_std = x - _per_channel(mean, x), (variance + call.eps).rsqrt()
            d_bias, d_weight = dy.sum(_axes(x)), (dy * centered).sum(_axes(x)) * inverse_std
            dx = None
            if ctx.needs_input_grad[0]:
                means = _weighted_sum(torch.stack([d_bias, d_weight]), call) / ctx.count
                dx = _input_gradient(dy, centered, inverse_std, weight, means)
            gradients = dx, d_weight, d_bias
        needed = zip(gradients, ctx.needs_input_grad, strict=False)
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


def _global_moments(x: Any, call: _Call) -> tuple[Any, Any, Any]:
    """Return the mean, the biased variance and the number of values per channel, in float64."""
    local_count = 0 if call.absent else x.numel() // x.shape[1]
    sums = x.new_zeros((3, x.shape[1]), dtype=torch.float64)
    if local_count:
        values = x.to(_accumulation_dtype(x))
        sums[0], sums[1] = torch.batch_norm_update_stats(values, None, None, 0.0)
        sums[1].addcmul_(sums[0], sums[0])
        sums[2] = 1
        sums *= local_count
    call.reduce(sums.view(-1))
    count = sums[2, 0]
    if local_count < 2 and count == 1:  # the first test spares a GPU the synchronization
        raise ValueError(
            "batch norm expected more than 1 value per channel when training, "
            "but the batches of all ranks together have 1"
        )
    mean, mean_square = sums[:2] / count.clamp(min=1)
    return mean, (mean_square - mean * mean).clamp_(min=0), count


def _update_running_statistics(call: _Call, mean: Any, variance: Any, count: Any) -> None:
    momentum = call.momentum * count.clamp(max=1)  # an empty batch changes nothing
    unbiased = variance * (count / (count - 1).clamp(min=1))
    for running, value in ((call.running_mean, mean), (call.running_var, unbiased)):
        if running is not None:
            # As in PyTorch's operation, the update does not advance autograd's version counter.
            running.data.copy_(running.double().lerp(value, momentum))


def _differentiable_gradients(
    x: Any, dy: Any, weight: Any, mean: Any, call: _Call, count: Any
) -> tuple[Any, Any, Any]:
    """Return the gradients of x, weight and bias as differentiable functions of all ranks' data."""
    axes, shifted = _axes(x), x - _per_channel(mean, x)
    moments = torch.stack([shifted.sum(axes), shifted.square().sum(axes)])
    offset, mean_square = _AllReduce.apply(moments, call) / count
    # The offset is zero up to rounding, but it carries the derivative of the mean.
    centered = shifted - _per_channel(offset, x)
    inverse_std = (mean_square - offset * offset + call.eps).rsqrt()
    d_bias, d_weight = dy.sum(axes), (dy * centered).sum(axes) * inverse_std
    means = _differentiable_sum(torch.stack([d_bias, d_weight]), call) / count
    return _input_gradient(dy, centered, inverse_std, weight, means), d_weight, d_bias


def _input_gradient(dy: Any, centered: Any, inverse_std: Any, weight: Any, means: Any) -> Any:
    """Return the gradient of x, given the global means of dy and of dy times the normalized x."""
    factor = inverse_std if weight is None else inverse_std * weight
    slope = _per_channel(-means[1] * inverse_std * factor, dy)
    dx = torch.addcmul(_per_channel(-means[0] * factor, dy), centered, slope)
    return dx.addcmul_(dy, _per_channel(factor, dy))


def _accumulation_dtype(x: Any) -> Any:
    return torch.float64 if x.dtype == torch.float64 else torch.float32


def _axes(x: Any) -> list[int]:
    return [0, *range(2, x.dim())]


def _per_channel(vector: Any, x: Any) -> Any:
    """Reshape a vector of shape (c,) so that it broadcasts along the second axis of `x`."""
    return vector.to(x.dtype).reshape(1, -1, *(1,) * (x.dim() - 2))
