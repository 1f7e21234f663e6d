"""A flat all-reduce buffer for the gradients of PyTorch parameters."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.dlpack import to_dlpack

from mpidl.assembly.build import build_strategy
from mpidl.backend import create_ops
from mpidl.backend.tensors.ops import TorchOps
from mpidl.base.accelerator.array import TensorArray
from mpidl.base.patches import private
from mpidl.collectives import all_reduce
from mpidl.comm.context import Context
from mpidl.config import SyncConfig
from mpidl.distributed.devices import is_on_accelerator, report_device
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, ParameterSpec
from mpidl.nn.parameters import WholeStorage
from mpidl.sync import RunInfo, StepScalars, SynchronousStrategy
from mpidl.torch.gradients.rows import make_sparse

# Without these private functions of PyTorch, gradients are copied out of the buffer.
_CAN_LEND = bool(private.swap_storage and private.storage_use_count)


def parameter_spec(name: str, tensor: Any) -> ParameterSpec:
    """Return the name and shape under which a tensor is stored in the flat buffer.

    The axes are sorted by decreasing stride. A complex tensor gets an extra last axis of length 2.
    """
    shape = tuple(tensor.shape[axis] for axis in _memory_order(tensor))
    return ParameterSpec(name, (*shape, 2) if tensor.is_complex() else shape)


def view_like(memory: Any, tensor: Any) -> Any:
    """Return a flat array as a tensor with the layout of `tensor`, and its own storage object."""
    exported = to_dlpack(memory.tensor) if type(memory) is TensorArray else memory
    view = torch.from_dlpack(exported).view(parameter_spec("", tensor).shape)
    if tensor.is_complex():
        view = torch.view_as_complex(view)
    order = _memory_order(tensor)
    return view.permute([order.index(axis) for axis in range(len(order))])


def _memory_order(tensor: Any) -> list[int]:
    axes = sorted(range(tensor.dim()), key=lambda axis: -tensor.stride(axis))
    return axes if tensor.permute(axes).is_contiguous() else list(range(tensor.dim()))


class GradientSlot:
    """The region of the all-reduce buffer that holds the gradient of one parameter.

    After the all-reduce, `parameter.grad` is a view of the slot, which avoids a copy. If the
    program still refers to that tensor when the slot is needed again, the tensor is moved to its
    own memory, and later results are copied out of the slot.

    Args:
        tensor: The parameter.
        memory: Its part of the buffer, a one-dimensional NumPy array or `TensorArray`.
    """

    def __init__(self, tensor: Any, memory: Any) -> None:
        self.tensor = tensor
        self.view = view_like(memory, tensor)
        self._is_native = tensor.dtype == self.view.dtype and tensor.device == self.view.device
        self._loan: Any = None
        if _CAN_LEND and self._is_native:
            self._loan = view_like(memory, tensor)  # has its own storage object
            self._storage = self._loan.untyped_storage()
            self._idle_count = private.storage_use_count(private.storage_handle(self._storage))

    def reclaim(self) -> None:
        """If the program still holds a view of this slot, move that tensor to separate memory."""
        if self._loan is None:
            return
        if private.storage_use_count(private.storage_handle(self._storage)) > self._idle_count:
            private.swap_storage(self._storage, self._storage.clone())
            self._loan = self._storage = None

    def store(self, factor: float) -> None:
        """Write the local gradient times `factor` into the slot, or zeros if there is none."""
        gradient = self.tensor.grad
        if gradient is None or not factor:
            self.view.zero_()
        elif gradient.layout != torch.strided:
            self.view.copy_(gradient.to_dense()).mul_(factor)
        elif self._is_native and gradient.dtype == self.view.dtype:
            torch.mul(gradient, factor, out=self.view)
        else:
            self.view.copy_(gradient).mul_(factor)

    def deliver(self) -> None:
        """Set the parameter's `grad` to the all-reduced gradient in this slot."""
        tensor, gradient = self.tensor, self.tensor.grad
        if gradient is not None and gradient.requires_grad:
            # backward(create_graph=True): the value is global, the derivative stays local.
            with torch.enable_grad():
                tensor.grad = self.view.to(gradient) + (gradient - gradient.detach())
        elif self._loan is not None and (gradient is None or gradient.dtype == tensor.dtype):
            tensor.grad = self._loan.detach()
        elif gradient is not None and gradient.layout == torch.strided:
            gradient.copy_(self.view)
        else:
            tensor.grad = self.view.to(tensor, copy=True)

    def deliver_sparse(self, indices: Any) -> None:
        """Set the parameter's gradient to a sparse tensor with the slot's values at `indices`.

        Args:
            indices: Unique and sorted, of shape (sparse dimensions, entries).
        """
        values = self.view[tuple(indices.to(self.view.device))]
        self.tensor.grad = make_sparse(self.tensor, indices, values)


class RowSlot(GradientSlot):
    """The slot of a parameter whose gradient is sent as rows. Its one element stays zero."""

    def __init__(self, tensor: Any) -> None:
        self.tensor = tensor
        self.view = tensor.new_zeros(1)
        self._loan = None

    def store(self, factor: float) -> None:
        """Leave the gradient where it is."""


WIDE = (torch.float64, torch.complex128)


@dataclass
class Flags:
    """Status flags that are sent with the gradients. The all-reduce sums them over the ranks.

    Attributes:
        dense: For each parameter, whether it has a dense gradient.
        sparse: For each parameter, whether it has a sparse gradient.
        outdated: Whether the set of parameters no longer matches the buffer.
        modified: Whether a gradient changed after it had been sent.
    """

    dense: list[float]
    sparse: list[float]
    outdated: float = 0.0
    modified: float = 0.0


class GradientBuffer:
    """A flat gradient buffer and the strategy that synchronizes it. Construction is collective.

    Args:
        named: The parameters by name, in the order of the layers.
        by_rows: The names of those whose gradients are sent as rows, outside the buffer.

    Attributes:
        positions: The index of each parameter, by its `id`.
        overlaps: Whether buckets can be all-reduced concurrently with the backward pass.
        gpu: The device of the buffer, if all ranks have theirs on a GPU; else None.
    """

    def __init__(
        self,
        named: Mapping[str, Any],
        settings: SyncConfig,
        context: Context,
        by_rows: Container[str] = (),
    ) -> None:
        tensors = list(named.values())
        device, on_gpu = tensors[0].device, is_on_accelerator(tensors[0])
        ops = TorchOps(device) if on_gpu else create_ops("numpy", threads=1)
        placements = set(context.allgather_object(on_gpu, bool))
        on_host, mixed = placements == {False}, len(placements) > 1
        self.gpu = None if on_host or mixed else device
        self.parameters = parameters = FlatParameters(
            [
                ParameterSpec(name, (1,)) if name in by_rows else parameter_spec(name, tensor)
                for name, tensor in named.items()
            ],
            ops,
            "float64" if any(tensor.dtype in WIDE for tensor in tensors) else "float32",
            spare=StepScalars.NUMBER + 2 + 2 * len(tensors),
        )
        run = RunInfo(ranks=context.size, host_memory=on_host, mixed=mixed, concurrent=True)
        with context.fail_together("setting up the strategy"):
            settings.chosen.check(settings.options, run)
        strategy = build_strategy(settings, parameters, context, run)
        assert isinstance(strategy, SynchronousStrategy), "the exchange accepts no others"
        self.strategy = strategy
        strategy.group.checks_overflow = strategy.averages_locally  # GradScaler needs infinities
        self._host_row = None if on_host else _move_flags_to_host(strategy)
        if on_gpu:
            report_device(device, strategy.group)
        self._ranges = [slice(slot.start, slot.stop) for slot in parameters.slots.values()]
        pairs = list(zip(tensors, self._ranges, strict=True))
        self.slots = [
            RowSlot(tensor) if name in by_rows else GradientSlot(tensor, parameters.gradients[part])
            for name, (tensor, part) in zip(named, pairs, strict=True)
        ]
        self.positions = {id(tensor): index for index, tensor in enumerate(tensors)}
        self.signature = signature_of(tensors)
        # Blocking all-reduces between layers gain nothing, and can deadlock with batch norm.
        self.overlaps = context.size > 1 and getattr(strategy, "overlap", "") in (
            "thread",
            "stream",
        )
        self._is_first_exchange = True
        self._early: dict[int, tuple[Any, int]] = {}  # stored gradients and their versions
        # Parameters that never had a gradient on this rank. Zeros are sent for them at once, and
        # all is sent again if they get one, which would change the state of a compressor.
        is_stateless = getattr(strategy, "compressor", None) is None
        self._unused = set(range(len(tensors)) if is_stateless else ())
        self._values: list[Any] = []
        if strategy.averages_locally:
            self._values = [view_like(parameters.values[part], tensor) for tensor, part in pairs]
            self.link_values()
            strategy.start()

    def close(self) -> None:
        """Free the strategy's thread and communicators. Collective."""
        thread = getattr(getattr(self.strategy, "exchange", None), "thread", None)
        if thread is not None:
            thread.close()
        self.strategy.group.free()

    def link_values(self) -> None:
        """Move the parameters into the flat buffer, for a strategy that averages parameters.

        Raises:
            ConfigError: The parameters have different dtypes, or are not on the buffer's device.
        """
        for slot, view in zip(self.slots, self._values, strict=False):
            tensor = slot.tensor
            if tensor.data_ptr() == view.data_ptr() or tensor.shape != view.shape:
                continue
            if tensor.dtype != view.dtype or tensor.device != view.device:
                raise ConfigError(
                    f"this strategy needs all parameters to be {view.dtype} on {view.device}, but "
                    f"one is {tensor.dtype} on {tensor.device}",
                    where="mpidl.torch",
                    remedy='use strategy="allreduce", or parameters of one dtype and device',
                )
            view.copy_(tensor.detach())
            tensor.data = view

    def reclaim(self) -> None:
        """Give separate memory to any old gradient tensors that still view the buffer."""
        for slot in self.slots:
            slot.reclaim()

    def send_early(self, tensor: Any, factor: float) -> None:
        """Copy a gradient into the buffer during the backward pass, and start sending full buckets.

        In the first step nothing is sent. The copy is then only used to detect training loops that
        modify gradients after the backward pass.
        """
        if not self._early and not self._is_first_exchange:
            for index in sorted(self._unused, reverse=True):
                if self.slots[index].tensor.grad is None:
                    self._send(index, factor)
        position = self.positions.get(id(tensor))
        if position is not None and position not in self._early and tensor.grad is not None:
            self._send(position, factor)

    def _send(self, index: int, factor: float) -> None:
        slot, part = self.slots[index], self._ranges[index]
        with torch.no_grad():
            slot.store(factor)
        gradient = slot.tensor.grad
        self._early[index] = gradient, 0 if gradient is None else private.tensor_version(gradient)
        if not self._is_first_exchange:
            self.strategy.on_gradients_ready(part.start, part.stop)

    def store(self, factor: float, contributing: Container[int] | None) -> Flags:
        """Copy the unsent gradients into the buffer, and return this rank's status flags.

        Args:
            factor: Multiplies the gradients.
            contributing: The `id`s of the parameters with new gradients; None: all.
        """
        flags = Flags([0.0] * len(self.slots), [0.0] * len(self.slots))
        unchanged = []
        for index, slot in enumerate(self.slots):
            gradient = slot.tensor.grad
            if index not in self._early:
                slot.store(factor)
            elif self._is_first_exchange:
                rehearsed = slot.view.clone()
                slot.store(factor)
                unchanged.append(torch.isclose(rehearsed, slot.view, 0, 0, equal_nan=True).all())
            elif (sent := self._early[index][0]) is None:
                flags.modified += gradient is not None
            elif gradient is not sent or private.tensor_version(sent) != self._early[index][1]:
                flags.modified, self.overlaps = 1.0, False
            if gradient is not None:
                self._unused.discard(index)
            if gradient is not None and (contributing is None or id(slot.tensor) in contributing):
                (flags.sparse if gradient.is_sparse else flags.dense)[index] = 1.0
        if unchanged:
            self.overlaps &= bool(torch.stack(unchanged).all())
        return flags

    def empty_flags(self, *, outdated: bool) -> Flags:
        """Return status flags that report no gradient for any parameter."""
        return Flags([0.0] * len(self.slots), [0.0] * len(self.slots), float(outdated))

    def step(
        self, scalars: StepScalars, flags: Flags, update: Callable[[], None] = lambda: None
    ) -> StepScalars:
        """Synchronize the gradients with the strategy, and send `flags` with them. Collective."""
        row = [flags.outdated, flags.modified, *flags.dense, *flags.sparse]
        for index in self._early if self._is_first_exchange else ():  # the strategy notes the order
            self.strategy.on_gradients_ready(self._ranges[index].start, self._ranges[index].stop)
        self._early.clear()
        self._is_first_exchange = False
        if self._host_row is None:
            spare = self.parameters.spare[StepScalars.NUMBER :]
            spare[...] = self.parameters.ops.to_device(np.array(row, spare.dtype))
            return self.strategy.step(scalars, update)
        self.strategy.queue_exchange()
        self._host_row[:] = [*scalars.row(float), *row]
        all_reduce(self._host_row, comm=self.strategy.group, name="gradient flags")
        return StepScalars(*self._host_row[: StepScalars.NUMBER].tolist())

    def summed_flags(self) -> Flags:
        """Return the status flags summed over all ranks. Call it after `step`. Collective."""
        spare, count = self.parameters.spare, len(self.slots)
        if self.strategy.averages_locally:  # such a strategy sums the gradients only
            all_reduce(spare[StepScalars.NUMBER :], comm=self.strategy.group, name="gradient flags")
        sums = self.parameters.ops.to_host(spare) if self._host_row is None else self._host_row
        outdated, modified, *row = sums[StepScalars.NUMBER :].tolist()
        return Flags(row[:count], row[count:], outdated, modified)


def _move_flags_to_host(strategy: Any) -> Any:
    """Return a host array that replaces the spare elements, or None if the strategy needs them.

    The host needs the sums of the flags at once. On a GPU, it would have to wait for them.
    """
    if strategy.averages_locally or strategy.meter is not None or strategy.tuner is not None:
        return None
    parameters = strategy.parameters
    row, values = np.zeros(len(parameters.spare)), parameters.values
    if type(values) is TensorArray:  # they are never used, so their memory is freed
        values = TensorArray(values.tensor.new_zeros(1).expand(parameters.length))
    parameters.use(WholeStorage(values, parameters.message))
    parameters.spare = parameters.spare[:0]
    return row


def signature_of(tensors: list[Any]) -> list[tuple[Any, ...]]:
    """Return the id, shape, dtype and device of each tensor, which determine the buffer layout."""
    return [(id(tensor), tensor.shape, tensor.dtype, tensor.device) for tensor in tensors]
