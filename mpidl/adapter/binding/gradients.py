"""Copies the gradients of a module into the flat buffer as autograd computes them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Any

import torch

from mpidl.adapter.binding.tables import read_gradient_rows
from mpidl.adapter.device import TorchDevice
from mpidl.backend import Array
from mpidl.base.patches.devices import copy_each
from mpidl.errors import ConfigError
from mpidl.nn.parameters import FlatParameters

Ready = Callable[[int, int], None]
BATCH_BYTES = 8 << 20  # of gradients that a GPU copies with one kernel, unless buckets are small


def as_real(tensor: Any) -> Any:
    """Return a detached, dense tensor; complex numbers become pairs of real numbers."""
    tensor = tensor.detach().to_dense()
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def shape_error(name: str, before: Any, now: Any) -> ConfigError:
    """Return the error for a parameter whose shape has changed."""
    return ConfigError(
        f"the parameter has changed from shape {tuple(before)} to {tuple(now)} during the run",
        where=name,
        remedy="keep its shape; to continue with a larger model, start a run with model.weights",
    )


def add_gradient_hook(tensor: Any, hook: Callable[[Any], None]) -> Any:
    """Call `hook(tensor)` whenever autograd has accumulated a gradient; return a handle."""
    requires_grad = tensor.requires_grad
    tensor.requires_grad_(True)  # PyTorch rejects hooks on frozen tensors, but keeps them
    handle = tensor.register_post_accumulate_grad_hook(hook)
    tensor.requires_grad_(requires_grad)
    return handle


def graph_nodes(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield each node of the autograd graph that a backward pass from the tensors `roots` runs."""
    return walk_graph([root.grad_fn for root in roots])


def walk_graph(starts: Iterable[torch.autograd.graph.Node | None]) -> Iterator[Any]:
    """Yield the given nodes of an autograd graph, and all that precede them."""
    nodes, seen = list(starts), set()
    while nodes:
        node = nodes.pop()
        if node is not None and node not in seen:
            seen.add(node)
            nodes += [parent for parent, _ in node.next_functions]
            yield node


def _on_gradient(owner: weakref.ref[Gradients], index: int, tensor: Any) -> None:
    if (gradients := owner()) is not None:
        gradients._take(index, tensor)


class Gradients:
    """Collects the gradients of each backward pass, and records which parameters had none.

    Args:
        tensors: The trainable parameters by their names in the model, in the order of the buffer.
        parameters: The flat buffers.
        device: Device that holds the gradients.
        observe: Called with the index and the gradient of each parameter that gets a gradient.

    Attributes:
        early: Report each gradient as ready when autograd has computed it, so that it can be sent.
            If False, all are reported when the backward pass ends.
        batch_bytes: On a GPU, gradients are copied and reported once so many bytes are waiting.
        unused: Indices of the parameters that have had no gradient in this step.
        extra: Gradients of this step that are not in the flat buffer, by name. A parameter that is
            used in several reentrant activation checkpoints gets several gradient contributions,
            and the last one cannot be recognized. Contributions that arrive after the gradient was
            reported as ready are summed here.
        discarded: Names of the parameters that got a gradient during a training forward pass.
    """

    def __init__(
        self,
        tensors: Mapping[str, Any],
        parameters: FlatParameters,
        device: TorchDevice,
        observe: Callable[[int, Any], None],
    ) -> None:
        self._parameters = parameters
        self._device = device
        self._observe = observe
        self._names = list(tensors)
        self._tensors = list(tensors.values())
        self._slots = [parameters.slots[name] for name in self._names]
        self._all = frozenset(range(len(tensors)))
        layers = groupby(range(len(tensors)), lambda index: self._names[index].rpartition(".")[0])
        runs = [frozenset(indices) for _, indices in layers]
        self._siblings = [run for run in runs for _ in run]  # the parameters of the same submodule
        self._views: dict[int, tuple[Array, Any]] = {}
        self._waiting: set[int] = set()  # have no gradient in the current or latest pass
        self._reported: set[int] = set()
        self._unsent = 0  # with `is_sharded`, the number of parameters not yet passed to `_ready`
        self._ready: Ready | None = None
        self._in_backward = False
        self._stray: set[int] = set()  # got a gradient outside of our backward pass
        self._batch: dict[int, torch.Tensor] = {}  # gradients that are not yet copied
        self._batched_bytes = 0
        self.batch_bytes = BATCH_BYTES
        self.early = False
        self.unused: frozenset[int] = self._all
        self.extra: dict[str, Any] = {}
        self.discarded: set[str] = set()
        self._hooks: list[Any] = []
        self._add_hooks()

    @property
    def is_sharded(self) -> bool:
        """Whether a gradient has memory only until its bucket is reduced (ZeRO stages 2 and 3)."""
        return self._parameters.gradients.size < self._parameters.length

    def _add_hooks(self) -> None:
        # The garbage collector cannot follow a hook, so a strong reference would never be freed.
        owner = weakref.ref(self)
        for index, tensor in enumerate(self._tensors):
            self._hooks.append(add_gradient_hook(tensor, partial(_on_gradient, owner, index)))

    def remove_hooks(self) -> None:
        """Remove the gradient hooks until the next forward pass."""
        while self._hooks:
            self._hooks.pop().remove()

    def reset(self) -> None:
        """Clear the records of unused, extra and discarded gradients at the end of a step."""
        self.unused, self.extra, self.discarded = self._all, {}, set()

    def before_forward(self) -> None:
        """Drop gradients that an evaluation or an interrupted backward pass has left."""
        if not self._hooks:
            self._add_hooks()
        if self._in_backward or self._stray:
            self._clear()

    def begin(self, ready: Ready | None, roots: Sequence[Any] | None = None) -> None:
        """Prepare for a backward pass.

        Args:
            ready: Called with each range [start, stop) of the flat buffer that may be sent.
            roots: The tensors at which the pass starts, if they are known.
        """
        if self._stray:
            kept = (index for index in self._stray if self._tensors[index].grad is not None)
            self.discarded.update(self._names[index] for index in kept)
            self._clear()
        # An unused parameter would delay all sharded buckets before it, also in the first pass.
        had_unused = bool(self._waiting) or (self.is_sharded and not self._reported)
        self._ready, self._unsent = ready, len(self._tensors)
        self._waiting, self._reported = set(self._all), set()
        self._in_backward = True
        self._drop_rows()
        if self.early and ready is not None and had_unused and roots:
            self._report(self._find_unreached(roots))

    def take_all(self) -> None:
        """Store the gradients of a backward pass that has run without `begin` and the hooks."""
        self.begin(None)
        for index, tensor in enumerate(self._tensors):
            self._take(index, tensor)

    def _find_unreached(self, roots: Sequence[Any]) -> frozenset[int]:
        """Return the indices of the parameters that certainly get no gradient from `roots`."""
        reached = set(map(id, roots))
        for node in graph_nodes(roots):
            if isinstance(node, torch.autograd.function.BackwardCFunction):
                return frozenset()  # it may run a nested pass, as a reentrant checkpoint does
            reached.add(id(getattr(node, "variable", None)))
        return frozenset(index for index in self._all if id(self._tensors[index]) not in reached)

    def finish(self, *, counts: bool) -> None:
        """End a backward pass: write zero gradients for the parameters that received none.

        Args:
            counts: False for a pass over placeholder samples, which uses no parameter.
        """
        self._store_batch()
        if counts:
            self.unused = self.unused & self._waiting
        else:
            self._drop_rows()  # SparseAdam would update these rows even with a zero gradient
        self._clear()
        self._report(self._all - self._reported)

    def add_extra(self, name: str, gradient: Any) -> None:
        """Accumulate a gradient in `extra`, outside the flat gradient buffer."""
        gradient = as_real(gradient)
        self.extra[name] = self.extra[name] + gradient if name in self.extra else gradient

    def _clear(self) -> None:
        self._in_backward = False
        self._stray.clear()
        self._batch.clear()
        self._batched_bytes = 0
        for tensor in self._tensors:
            tensor.grad = None

    def _drop_rows(self) -> None:
        if gradients := self._parameters.tables.gradients:
            for name in gradients.keys() & self._names:
                del gradients[name]

    def _take_rows(self, index: int, tensor: torch.Tensor) -> None:
        """Add the gradient of a table to its earlier parts. All are sent after the pass."""
        parameters = self._parameters
        name = self._names[index]
        if tensor.shape != self._slots[index].spec.shape:
            raise shape_error(name, self._slots[index].spec.shape, tensor.shape)
        rows = read_gradient_rows(tensor.grad, parameters)
        if rows.ids is None:
            parameters.tables.note_direct_use(name)
        parameters.tables.add([(name, rows)], parameters.ops)
        tensor.grad = None

    def _view(self, index: int) -> Any:
        """Return a tensor that views parameter `index`'s part of the flat gradient buffer."""
        array = self._parameters.gradient(self._names[index])
        cached = self._views.get(index)
        if cached is None or cached[0] is not array:
            tensor = self._device.tensor(array)
            if self._tensors[index].is_complex():
                tensor = torch.view_as_complex(tensor)
            cached = array, tensor
            if not self.is_sharded:  # the cache would keep the memory of a bucket alive
                self._views[index] = cached
        return cached[1]

    def _take(self, index: int, tensor: Any) -> None:
        """Store the gradient that autograd has just accumulated."""
        gradient = tensor.grad
        if not self._in_backward:
            self._stray.add(index)
            return
        if gradient is None:  # a custom function returned None, or a hook has removed it
            return
        self._observe(index, gradient)
        self._waiting.discard(index)
        if self._names[index] in self._parameters.tables.slots:
            self._take_rows(index, tensor)
            return
        if index in self._reported:
            self.add_extra(self._names[index], gradient)
            tensor.grad = None
            return
        self._batch[index] = gradient
        if not (gradient.is_cpu or gradient.is_sparse):
            had_room = self._batched_bytes < self.batch_bytes
            self._batched_bytes += gradient.nbytes
            # A bias that missed the batch of its weight would delay their bucket.
            is_incomplete = had_room and not self._waiting.isdisjoint(self._siblings[index])
            if is_incomplete or self._batched_bytes < self.batch_bytes:
                return
        self._store_batch()

    def _store_batch(self) -> None:
        """Copy the waiting gradients to the flat buffer, and report them if they may be sent."""
        batch = self._batch
        self._batch = {}
        self._batched_bytes = 0
        is_sent = self.early and self._ready is not None
        targets = []
        sources = []
        for index, gradient in batch.items():
            view = self._view(index)
            tensor = self._tensors[index]
            if view.shape != gradient.shape:
                raise shape_error(self._names[index], view.shape, tensor.shape)
            if gradient.is_sparse:
                view.zero_().add_(gradient.to(view.dtype))
            elif len(batch) == 1 or view.dtype != gradient.dtype or gradient.is_complex():
                view.copy_(gradient)
            else:
                targets.append(view)
                sources.append(gradient)
            if is_sent:
                tensor.grad = None  # autograd must not write to memory that is being sent
            elif view.dtype == gradient.dtype:
                tensor.grad = view  # frees the copy; further parts are accumulated in place
        if targets:
            copy_each(targets, sources)
        if is_sent and batch:
            self._report(batch.keys())

    def _report(self, indices: Collection[int]) -> None:
        """Report parameters as ready, with zeros for those that have no gradient.

        Neighbors in the flat buffer form one range, and the last range comes first.
        """
        self._reported.update(indices)
        if self.is_sharded:
            self._report_in_order()
            return
        for index in self._waiting.intersection(indices):
            if self._names[index] not in self._parameters.tables.slots:
                self._view(index).zero_()
        if self._ready is not None:
            for _, run in groupby(enumerate(sorted(indices, reverse=True)), sum):
                slots = [self._slots[index] for _, index in run]
                self._ready(slots[-1].start, slots[0].stop)

    def _report_in_order(self) -> None:
        """Report the ready parameters from last to first, the same order on every rank."""
        while self._unsent - 1 in self._reported:
            self._unsent -= 1
            slot = self._slots[self._unsent]
            if self._unsent in self._waiting:
                self._view(self._unsent).zero_()
            if self._ready is not None and slot.start < slot.stop:
                self._ready(slot.start, slot.stop)
