"""Synchronized batch norm for PyTorch modules, implemented by wrapping `torch.batch_norm`.

`F.batch_norm` and all batch norm layers call `torch.batch_norm`. The wrapper synchronizes a call
inside `synchronized_pass`, which the trainer puts around each pass. A user's own loop calls its
module directly, so the wrapper also synchronizes a call if a method of a registered module is on
the call stack. Any other call goes to PyTorch's function.

A `TorchFunctionMode` is not used because it would slow down every other operation, and is not
active during activation recomputation. Hooks are not used because they would be copied with the
module and would prevent scripting it.
"""

from __future__ import annotations

import sys
import weakref
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache, cached_property
from types import NoneType
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from mpidl.adapter.norm_calls import NormCallLog, reject_scripted_norms
from mpidl.adapter.norm_names import (
    COPY_MARK,
    find_calling_layer,
    is_weight_of,
    mark_weights,
    name_whole_parameter,
    remove_marks,
)
from mpidl.base.log import logger
from mpidl.base.patches import private
from mpidl.base.patches.batch_norm import (
    callers,
    is_exporting,
    torch_batch_norm,
    torch_verify_batch_size,
    traced_batch_norm,
    traced_modules,
    wrapped_batch_norm,
)
from mpidl.base.patches.devices import has_fused_batch_norm
from mpidl.base.patches.imports import after_import
from mpidl.base.patches.replace import BATCH_NORM
from mpidl.base.patches.untraced import COMPILER_PACKAGE
from mpidl.errors import ConfigError

Reduce = Callable[[Any], Any]


class NormComparison(Protocol):
    """Compares the layers of the ranks; see `mpidl.collectives.norm_order.NormOrder`."""

    def enter(self, place: str, direction: str) -> None:
        """Raise an error unless all ranks are at `place`."""

    def checks_end(self, direction: str) -> bool:
        """Return whether the end of such a pass must be announced."""


class NormReduction:
    """Controls how a module's batch norm layers combine their statistics across ranks.

    Attributes:
        reduce: Sums a tensor of shape (n,) over the ranks, in place. None: each rank uses its local
            statistics.
        compare: Called before each sum with the layer's description, and with "forward" or
            "backward". It raises an error unless all ranks pass the same.
        place: This rank's index and the number of ranks, if all have one type of device. PyTorch's
            fused operators need them.
        absent: Whether this rank's samples are placeholders, which must not affect statistics or
            gradients.
        weight: The factor that this rank's gradients get when they are combined with those of the
            other ranks, up to a common constant. It matters if local batches differ in size.
        lockstep: Whether all ranks are known to run the same passes right now, each on its part of
            a batch. If True, batch norm is also synchronized in copies of the module and in
            evaluation mode.
        is_explicit: Whether the user has chosen a synchronized layer, rather than a whole module.
        gpu_calls: The number of synchronized calls on GPUs so far, in the whole process.
    """

    reduce: Reduce | None = None
    compare: Callable[[str, str], None] | None = None
    place: tuple[int, int] | None = None
    absent = False
    weight = 1.0
    lockstep = False
    is_explicit = False
    gpu_calls = 0

    @cached_property
    def calls(self) -> NormCallLog:
        return NormCallLog("set model.synchronized = false")

    def name_weight(self, weight: torch.Tensor | None) -> str:
        """Return the name of a layer that has no path in a registered module, or ""."""
        return ""


class _Call(NamedTuple):
    """The non-differentiable arguments of one synchronized batch norm call."""

    layer: str
    compare: Callable[[str, str], None] | None
    add: Reduce
    absent: bool
    weight: float
    running_mean: Any
    running_var: Any
    momentum: float
    eps: float

    def reduce(self, sums: torch.Tensor, direction: str = "backward") -> None:
        """Sum a tensor over the ranks, after verifying that all are in this layer."""
        if self.compare is not None:
            self.compare(f"the {direction} pass of batch norm {self.layer}", direction)
        self.add(sums)


@cache
def warn_once(text: str) -> None:
    """Log a warning, unless the same text has been logged before."""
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
    add = reduction.reduce
    assert add is not None
    NormReduction.gpu_calls += not x.is_cpu
    state = add, reduction.absent, reduction.weight
    name, module = find_calling_layer(weight if running_mean is None else running_mean)
    name = name or reduction.name_weight(weight)
    layer = repr(name) if name else f"with {x.shape[1]} channels"
    reduction.calls.record(layer, len(x), may_join=reduction.is_explicit)
    call = _Call(layer, reduction.compare, *state, running_mean, running_var, momentum, eps)
    if is_weight_of(module, weight, is_copy=id(module) not in _registered):
        return _normalize(x, weight, bias, call, reduction)
    is_shared = _is_shared_parameter(weight, x, call)
    if weight is None or (x.is_cpu and is_shared):
        return _normalize(x, weight, bias, call, reduction)
    # The backward pass multiplies by the weight after the sum over the ranks, so a weight that may
    # differ between them must be applied outside. `where` keeps the host from waiting for a GPU.
    inner_bias = None if bias is None else bias.where(is_shared, 0)
    y = _normalize(x, weight.where(is_shared, 1), inner_bias, call, reduction)
    y = y * _per_channel(weight.where(~is_shared, 1), x)
    if bias is not None:
        y = y + _per_channel(bias.where(~is_shared, 0), x)
    return y.to(x.dtype)


def _is_shared_parameter(weight: Tensor | None, x: Tensor, call: _Call) -> Tensor:
    """Return a bool scalar: whether all ranks pass the same whole parameter. Collective."""
    if call.running_mean is None and not isinstance(weight, torch.nn.Parameter):
        # Such calls are matched by their weight, so no other rank may pass a parameter.
        return x.new_zeros((), dtype=torch.bool)
    name = name_whole_parameter(weight)
    code = zlib.crc32(name.encode()) % 2**20 + 1 if name else 0  # its square sums exactly
    powers = torch.stack([x.new_full((), code**n, dtype=torch.float64) for n in range(3)])
    sums = powers.clone()
    call._replace(layer=f"{call.layer} as a function").reduce(sums, "forward")
    # The codes are equal if and only if their mean is this code and their variance is zero.
    return (sums == powers * sums[0]).all() & (powers[1] > 0)


def _normalize(
    x: Tensor, weight: Tensor | None, bias: Tensor | None, call: _Call, reduction: NormReduction
) -> Tensor:
    """Normalize `x` with a weight that is equal on all ranks. Collective."""
    if has_fused_batch_norm(x.device.type) and (weight is not None or bias is None):
        # With 16-bit running statistics, the fused operators would round the counts.
        is_exact = call.running_mean is None or call.running_mean.dtype == _accumulation_dtype(x)
        if is_exact and (place := reduction.place):
            return _FusedNormalize.apply(_dense(x), weight, bias, call, place)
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
        """Return the gradient of `x`, and this rank's share of the weight and bias gradients."""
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


class _FusedNormalize(torch.autograd.Function):  # type: ignore[misc]
    """Computes the same as `_Normalize` with the GPU operators of `torch.nn.SyncBatchNorm`."""

    @staticmethod
    def forward(ctx: Any, x: Any, weight: Any, bias: Any, call: _Call, place: Any) -> Any:
        """Normalize `x` and update the running statistics."""
        (rank, size), channels = place, x.shape[1]
        local_count = 0 if call.absent else x.numel() // channels
        table = x.new_zeros((size, 2 * channels + 1), dtype=_accumulation_dtype(x))
        means, inverse_stds, counts = table[:, :channels], table[:, channels:-1], table[:, -1]
        if local_count:
            torch.cat(torch.batch_norm_stats(x, call.eps), out=table[rank, :-1])
        else:
            inverse_stds[rank].fill_(1)
        # The kernel divides by the counts. Removing the empty rows would make the host wait.
        counts[rank].fill_(local_count or 1e-30)
        call.reduce(table.view(-1), "forward")  # an all-gather: the other rows are zero
        if local_count < 2 and _is_empty(int(counts.sum())):
            mean, inverse_std, counts = means[0], inverse_stds[0], torch.ones_like(counts)
        else:  # without running statistics, the first argument sets the dtype of the counts
            running = call.running_mean, call.running_var, call.momentum
            mean, inverse_std = torch.batch_norm_gather_stats_with_counts(
                table, means, inverse_stds, *running, call.eps, counts
            )
        ctx.save_for_backward(x, weight, mean, inverse_std)
        ctx.call, ctx.counts = call, counts.to(torch.int32)
        if not x.numel():
            return torch.empty_like(x)
        return torch.batch_norm_elemt(x, weight, bias, mean, inverse_std, call.eps)

    @staticmethod
    def backward(ctx: Any, dy: Any) -> Any:
        """Return the gradient of `x`, and this rank's share of the weight and bias gradients."""
        if torch.is_grad_enabled():  # the fused operators have no derivatives
            ctx.count = ctx.counts.sum()
            return *_Normalize.backward(ctx, dy), None
        (x, weight, mean, inverse_std), call = ctx.saved_tensors, ctx.call
        dx, needed = _dense(dy), ctx.needs_input_grad[:3]
        if x.numel():
            operands = dx, x, mean, inverse_std
            *sums, d_weight, d_bias = torch.batch_norm_backward_reduce(*operands, weight, *needed)
        else:
            *sums, d_weight, d_bias = mean.new_zeros((4, len(mean))).unbind()
        if needed[0]:
            total = torch.stack(sums)
            if call.weight == 1 and not call.absent:
                call.reduce(total.view(-1))
            else:
                total = _weighted_sum(total, call, mean.dtype)
            if x.numel():
                weight = None if weight is None else weight.to(mean.dtype).contiguous()
                dx = torch.batch_norm_backward_elemt(*operands, weight, *total.unbind(), ctx.counts)
        gradients = zip((dx, d_weight, d_bias), needed, strict=True)
        return *[gradient if is_needed else None for gradient, is_needed in gradients], None, None


def _dense(x: Any) -> Any:
    """Return `x` in a layout that the fused operators accept."""
    layouts = torch.channels_last, torch.channels_last_3d
    for layout in layouts:
        if x.is_contiguous(memory_format=layout):
            return x
    return x.contiguous()


def _is_empty(count: Any) -> bool:
    """Return whether the global batch has no value per channel; raise ValueError if it has one."""
    if count == 1:
        raise ValueError(
            "batch norm expected more than 1 value per channel when training, "
            "but the batches of all ranks together have 1"
        )
    return bool(count == 0)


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


def _sum(local: Any, call: _Call, dtype: Any = torch.float64) -> Any:
    """Return the sum of a tensor over the ranks that have samples, computed in `dtype`."""
    total = local.detach().to(dtype, copy=True).contiguous()
    if call.absent:
        total.zero_()
    call.reduce(total.view(-1))
    return total


def _weighted_sum(gradient: Any, call: _Call, dtype: Any = torch.float64) -> Any:
    """Sum a gradient over the ranks, weighted by loss weight; divide by this rank's weight."""
    if call.weight == 1 and not call.absent:
        return _sum(gradient, call, dtype)
    total = _sum(gradient.to(dtype) * call.weight, call, dtype)
    return total.zero_() if call.absent or not call.weight else total / call.weight


def _differentiable_sum(gradient: Any, call: _Call) -> Any:
    """Sum a gradient over the ranks during a backward pass with `create_graph=True`.

    Under `backward()`, the loss is being differentiated, so each rank's loss weight is applied.
    Under `autograd.grad`, a plain sum over samples is being differentiated (as for forces or
    gradient penalties), so the weights are not applied.
    """
    if call.weight in (0, 1) or not private.is_plain_backward():
        return _AllReduce.apply(gradient, call)
    return _AllReduce.apply(gradient * call.weight, call) / call.weight


def _global_moments(x: Any, call: _Call) -> tuple[Any, Any]:
    """Compute the per-channel mean and biased variance of `x` over all ranks.

    Returns:
        A float64 tensor (2, channels), and the number of values per channel. That number is a
        tensor, to avoid a GPU synchronization, or None if all ranks have empty batches.
    """
    local_count = 0 if call.absent else x.numel() // x.shape[1]
    if local_count:
        mean, variance = torch.batch_norm_update_stats(x.to(_accumulation_dtype(x)), None, None, 0)
        sums = torch.stack([mean, variance, torch.ones_like(mean)]).double()
    else:
        sums = x.new_zeros((3, x.shape[1]), dtype=torch.float64)
    first, second, counts = sums.unbind()
    second.addcmul_(first, first)
    call.reduce(sums.mul_(local_count).view(-1), "forward")
    count = counts[0]
    if local_count < 2 and _is_empty(count):
        return sums[:2], None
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
    """Return the gradients of x, weight and bias.

    They are first computed as if mean and variance were constants. The gradient of x is then
    corrected for the dependence of these statistics on x.
    """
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


ARGUMENTS = (
    *("input", "weight", "bias", "running_mean", "running_var"),
    *("training", "momentum", "eps", "cudnn_enabled"),
)
Operands = tuple[Any, Any, Any, Any, Any]  # the first five of these

functional: Any = torch.nn.functional

# By the id of a module or activation checkpoint. An entry ends with it or with the reduction.
_registered: weakref.WeakValueDictionary[int, NormReduction] = weakref.WeakValueDictionary()
_reductions: weakref.WeakSet[NormReduction] = weakref.WeakSet()
_wrappers = ExitStack()  # installed while there is any reduction
_is_local: ContextVar[bool] = ContextVar("is_local", default=False)
_current: ContextVar[NormReduction | None] = ContextVar("reduction", default=None)
_passes: list[NormReduction] = []  # for autograd's GPU threads, which have no context variables


def batch_norms(module: Any) -> Iterator[Any]:
    """Yield the batch norm layers of a module."""
    return (layer for layer in module.modules() if isinstance(layer, private.BatchNormBase))


def synchronize_batch_norm(module: Any, reduction: NormReduction, path: str = "") -> None:
    """Make every batch norm operation of a module use the statistics of the global batch.

    This covers layers, their subclasses and functional calls, in any method of the module or of a
    submodule. No layer is replaced and no hook is added. A copy of the module is synchronized only
    while `reduction.lockstep` is set.

    Args:
        module: A `torch.nn.Module`. A later call for the same module replaces its reduction.
        reduction: Held by weak reference; the caller must keep it alive.
        path: The module's name in messages, which must be the same on all ranks.
    """
    if reduction not in _reductions:
        _reductions.add(reduction)
        weakref.finalize(reduction, _remove_unused_wrappers).atexit = False
    if not BATCH_NORM.is_applied:
        _wrappers.enter_context(wrapped_batch_norm(batch_norm, _check_batch_size))
        if COMPILER_PACKAGE in sys.modules:
            _patch_compiler()
            torch.compiler.reset()  # graphs compiled so far contain the local operation
        else:
            _await_compiler()
    for name, part in module.named_modules(prefix=path):
        _register(part, reduction)
        vars(part)[COPY_MARK] = name
    mark_weights(module, path)
    if reduction.reduce is not None:
        reject_scripted_norms(module)


def release_batch_norm(module: Any, reduction: NormReduction) -> None:
    """Undo `synchronize_batch_norm`, and restore PyTorch's functions after the last reduction."""
    for part in module.modules():
        if _registered.get(id(part)) is reduction:
            del _registered[id(part)]
            remove_marks(part)
    _reductions.discard(reduction)
    _remove_unused_wrappers()


def _remove_unused_wrappers() -> None:
    if not list(_reductions):  # `len` would count a reduction that is being collected
        _wrappers.close()


@contextmanager
def synchronized_pass(reduction: NormReduction) -> Iterator[None]:
    """Use a registered reduction for all batch norm calls in a `with` block. Collective."""
    token = _current.set(reduction)
    _passes.append(reduction)
    try:
        yield
    finally:
        _passes.remove(reduction)
        _current.reset(token)


@contextmanager
def local_batch_norm() -> Iterator[None]:
    """Disable batch norm synchronization in a `with` block, so that one rank can run it alone."""
    token = _is_local.set(True)
    try:
        yield
    finally:
        _is_local.reset(token)


class BatchNormCalls(TorchFunctionMode):  # type: ignore[misc]
    """A context manager that records the training-mode batch norm calls made inside it.

    Attributes:
        count: The number of such operations.
        buffers: The running means and variances that they updated.
    """

    def __init__(self) -> None:
        super().__init__()
        self.count = 0
        self.buffers: list[Any] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Record a batch norm, and run any operation unchanged."""
        kwargs = kwargs or {}
        if func is functional.batch_norm or func is torch_batch_norm:
            pairs = [("running_mean", "running_var"), ("weight", "bias")]
            first, second = pairs if func is functional.batch_norm else reversed(pairs)
            named = dict(zip(("input", *first, *second, "training"), args, strict=False)) | kwargs
            if named.get("training"):
                self.count += 1
                self.buffers += [named[name] for name in pairs[0] if named[name] is not None]
        return func(*args, **kwargs)


def _register(caller: Any, reduction: NormReduction) -> None:
    if id(caller) not in _registered:
        weakref.finalize(caller, _registered.pop, id(caller), None).atexit = False
    _registered[id(caller)] = reduction


@cache
def _await_compiler() -> None:
    """Patch the compiler if the program ever imports it. The import takes seconds."""
    after_import(COMPILER_PACKAGE, lambda _: _patch_compiler())


def _patch_compiler() -> None:
    if BATCH_NORM.is_applied:
        _prepare_for_compiler()
        _wrappers.enter_context(traced_batch_norm(batch_norm, _check_batch_size, _stays_in_graph))


@cache
def _prepare_for_compiler() -> None:
    """Tell `torch.compile` how to treat the helpers below."""
    global _train, _is_synchronized
    # Collectives and the search of the stack must run eagerly.
    _train = torch.compiler.disable(_train)
    _is_synchronized = torch.compiler.disable(_is_synchronized)
    torch.compiler.assume_constant_result(_traces_other_module)


def batch_norm(*args: Any, **kwargs: Any) -> Any:
    """Replace `torch.batch_norm`; use all ranks' statistics if a registered module calls it."""
    values = args
    if kwargs:
        values += tuple(kwargs[name] for name in ARGUMENTS[len(args) :] if name in kwargs)
    if len(values) == len(ARGUMENTS) and values[5] and not _stays_in_graph():
        output = _train(values[:5], values[6], values[7])
        if output is not None:
            return output
    return torch_batch_norm(*args, **kwargs)


def _stays_in_graph() -> bool:
    """Return whether `torch.compile` is tracing a call that needs no graph break."""
    return torch.compiler.is_dynamo_compiling() and not _passes and _traces_other_module()


def _traces_other_module() -> bool:
    """Return whether only modules that are neither registered nor copies lead to a traced call."""
    traced = traced_modules(COPY_MARK)
    if not traced or any(is_marked for _, is_marked in traced):
        return False
    if any(id(caller) in _registered for caller in callers()):
        return False
    _reduction_of_copy(traced[0][0], is_marked=False)  # for its error
    return True


def _train(tensors: Operands, momentum: float, eps: float) -> Any:
    """Run a synchronized batch norm; return None if this call should not be synchronized."""
    x = tensors[0]
    if not isinstance(x, torch.Tensor) or x.is_meta or is_exporting():  # one rank may export
        return None
    reduction = _find_reduction()
    return None if reduction is None else global_batch_norm(reduction, *tensors, momentum, eps)


def _check_batch_size(size: Any) -> None:
    """Run PyTorch's batch size check, but allow one local sample if batch norm is synchronized."""
    if size[0] != 1 or _stays_in_graph() or not _is_synchronized():
        torch_verify_batch_size(size)


def _is_synchronized() -> bool:
    return _find_reduction() is not None


def _find_reduction() -> NormReduction | None:
    """Return the `NormReduction` for the current batch norm call, or None to not synchronize."""
    if _is_local.get():
        return None
    reduction = _current.get()
    if reduction is None and _passes and private.graph_task_id() != -1:
        reduction = _passes[-1]  # a recomputation in a thread of autograd
    if reduction is None:
        return _reduction_of_callers()
    return None if reduction.reduce is None else reduction


def _reduction_of_callers() -> NormReduction | None:
    """Return the `NormReduction` of the innermost registered module on the call stack, or None."""
    reduction, layer, checkpoints = None, None, []
    for caller in callers():
        reduction = _registered.get(id(caller))
        if not isinstance(caller, torch.nn.Module):
            checkpoints.append(caller)
        elif reduction is None:
            layer = caller if layer is None else layer
        elif not (reduction.lockstep or caller.training or torch.is_grad_enabled()):
            return None  # one rank may evaluate alone
        if reduction is not None:
            break
    else:
        reduction = _reduction_of_copy(type(layer), is_marked=hasattr(layer, COPY_MARK))
    if reduction is None or reduction.reduce is None:
        return None
    for checkpoint in checkpoints:  # its recomputation may have no module on the stack
        _register(checkpoint, reduction)
    return reduction


def _reduction_of_copy(kind: type, *, is_marked: bool) -> NormReduction | None:
    """Return the `NormReduction` for a batch norm layer outside all registered modules, or None.

    Such a layer is synchronized only if it is a copy of a registered layer and all ranks run the
    same passes (`lockstep`). In lockstep, any other layer raises ConfigError.
    """
    for reduction in _reductions:
        if reduction.lockstep and reduction.reduce is not None:
            if is_marked and issubclass(kind, private.BatchNormBase):
                return reduction
            name = "F.batch_norm" if kind is NoneType else kind.__name__
            if not reduction.is_explicit:
                raise ConfigError(
                    f"a batch norm ({name}) outside the synchronized module would use the "
                    "statistics of each rank",
                    remedy="make it a submodule of the module that use_all_ranks gets, or put it "
                    "in evaluation mode; or pass synchronized=False to use_all_ranks",
                )
    return None
