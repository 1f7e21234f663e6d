"""Moves the gradient of one parameter into and out of its slot of a flat buffer."""

from __future__ import annotations

from typing import Any

import torch

from mpidl.nn import ParameterSpec

# Without these private functions of PyTorch, gradients are copied out of the buffer.
_CAN_LEND = hasattr(torch.UntypedStorage, "_swap_data_ptr_") and hasattr(
    torch._C, "_storage_Use_Count"
)


def parameter_spec(name: str, tensor: Any) -> ParameterSpec:
    """Return a tensor's shape in the buffer: in memory order, with complex numbers as pairs."""
    shape = tuple(tensor.shape[axis] for axis in _memory_order(tensor))
    return ParameterSpec(name, (*shape, 2) if tensor.is_complex() else shape)


def view_like(memory: Any, tensor: Any) -> Any:
    """Return a one-dimensional NumPy or CuPy array as a tensor with the layout of `tensor`."""
    view = torch.from_dlpack(memory).view(parameter_spec("", tensor).shape)
    if tensor.is_complex():
        view = torch.view_as_complex(view)
    order = _memory_order(tensor)
    return view.permute([order.index(axis) for axis in range(len(order))])


def _memory_order(tensor: Any) -> list[int]:
    axes = sorted(range(tensor.dim()), key=lambda axis: -tensor.stride(axis))
    return axes if tensor.permute(axes).is_contiguous() else list(range(tensor.dim()))


class GradientSlot:
    """The place of a parameter's gradient in the buffer that is all-reduced.

    The result is lent to `parameter.grad` without a copy. If the program still holds that tensor
    when the slot is needed again, the tensor moves to private memory, and later results are copied.

    Args:
        tensor: The parameter.
        memory: Its part of the buffer, a one-dimensional NumPy or CuPy array.
    """

    def __init__(self, tensor: Any, memory: Any) -> None:
        self.tensor = tensor
        self.view = view_like(memory, tensor)
        self._is_native = tensor.dtype == self.view.dtype and tensor.device == self.view.device
        self._loan: Any = None
        if _CAN_LEND and self._is_native:
            self._loan = view_like(memory, tensor)  # has its own storage object
            self._storage = self._loan.untyped_storage()
            self._idle_count = torch._C._storage_Use_Count(self._storage._cdata)

    def reclaim(self) -> None:
        """Ensure that no tensor of the program aliases the slot."""
        if self._loan is None:
            return
        if torch._C._storage_Use_Count(self._storage._cdata) > self._idle_count:
            self._storage._swap_data_ptr_(self._storage.clone())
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
        """Make the content of the slot the parameter's gradient."""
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
        """Make the given entries of the slot a sparse gradient.

        Args:
            indices: Unique and sorted, of shape (sparse dimensions, entries).
        """
        tensor = self.tensor
        values = self.view[tuple(indices.to(self.view.device))].to(tensor)
        tensor.grad = torch.sparse_coo_tensor(
            indices.to(tensor.device),
            values,
            tensor.shape,
            is_coalesced=True,
            check_invariants=False,
        )
