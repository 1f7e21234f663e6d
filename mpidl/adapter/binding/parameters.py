"""Binds the trainable parameters of a PyTorch module to the flat parameter and gradient buffers."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

import numpy as np
import torch

from mpidl.adapter.binding.changes import ChangeTracker, FrozenWatch, Structure, intercepting_data
from mpidl.adapter.binding.gradients import BATCH_BYTES, Gradients, Ready, as_real, shape_error
from mpidl.adapter.binding.tables import EMBEDDINGS, RowFetcher
from mpidl.adapter.device import TorchDevice
from mpidl.base.patches.compiler import splitting_graphs
from mpidl.base.patches.private import parameter_table
from mpidl.errors import ConfigError, FrozenWeightsError
from mpidl.nn.parameters import FlatParameters, Storage
from mpidl.nn.usage import ParameterChange, ParameterUsage, Tracking


def is_trainable(tensor: Any) -> bool:
    """Return whether a tensor is a `Parameter` that requires a gradient."""
    return isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad


class ParameterBinding:
    """Keeps the trainable parameters of a module as views of the flat buffer.

    Implements `mpidl.nn.usage.Binding`, through which a training step learns what the
    module has done with its parameters.

    A binding is untracked at first, which suffices for inference. After `track`, it also records
    the parameters that the module changes, and each step makes these calls:

    1. For each micro-batch: `before_forward`, `begin_pass`, `after_forward`, `before_backward` and
       `after_backward`. Changes are recorded only while the module's code runs.
    2. `add_usage` reports the unused, changed and unfrozen parameters of the step.
    3. `end_step` keeps or undoes the changes. `accept_update` marks the optimizer's own writes, so
       that they do not count as changes.

    `release` removes all hooks and patches. `rebind` starts again with another instance.

    Args:
        module: The module, already on `device`.
        prefix: Name of the layer, which precedes each parameter name in the flat buffer.
        parameters: The flat buffers of the model.
        device: Device that holds the flat buffers.

    Attributes:
        trained: The bound parameters, by their names in the module. All other tensors of the
            module are state of the model.
        names: See `Binding`.
        cleanup: What `release` undoes. Its patches also end if this object is collected.
        is_compiled: Whether the module runs through `torch.compile`.
    """

    _gradient_class: type[Gradients] = Gradients
    is_compiled = False

    def __init__(
        self, module: Any, prefix: str, parameters: FlatParameters, device: TorchDevice
    ) -> None:
        self._prefix = prefix
        self._parameters = parameters
        self._device = device
        self._tracking = Tracking()
        self._is_tracked = False
        self.cleanup = ExitStack()
        self._changes: ChangeTracker | None = None  # None unless `track` asks for changes
        self._restored: Sequence[bool] | None = None  # flags from a checkpoint, until a pass
        self._adopt(module)
        self.before_forward()
        parameters.bindings[prefix] = self

    def rebind(self, module: Any) -> None:
        """Switch to another instance of the module, starting with the next `before_forward`."""
        self.release()
        self._adopt(module)
        if self._is_tracked:
            self.track(self._tracking)
        if self._restored is not None:
            self.set_requires_grad(self._restored)

    def _adopt(self, module: Any) -> None:
        """Set all attributes that belong to one instance of the module."""
        prefix, parameters, device = self._prefix, self._parameters, self._device
        self._module = module
        named = {f"{prefix}.{name}": tensor for name, tensor in module.named_parameters()}
        self._frozen = {name: named[name] for name in parameters.state_slots if name in named}
        for tensor in self._frozen.values():  # includes the `model.frozen` tensors
            tensor.requires_grad_(False)
        self.trained = {n: p for n, p in module.named_parameters() if p.requires_grad}
        bound = {f"{prefix}.{name}": tensor for name, tensor in self.trained.items()}
        # Trainable parameters come first, so one index serves `names` and all lists below.
        self.names = [*bound, *self._frozen]
        self._tensors = list(bound.values())
        self._gradients = self._gradient_class(bound, parameters, device, self._observe)
        self._structure = Structure(module, prefix)
        self._dtype = getattr(torch, parameters.dtype.name)
        # float32 parameters in a float64 buffer are copies, which every pass renews
        self._has_copies = any(tensor.dtype.to_real() != self._dtype for tensor in self._tensors)
        # Where `before_forward` has put the parameters. Another address reveals `w.data = ...`.
        self._storage: Storage | None = None
        self._views: list[Any] = [None] * len(bound)
        self._addresses = [0] * len(bound)
        self._absent = False  # the current pass runs on placeholders
        self._watch: FrozenWatch | None = None  # from the first tracked pass until `release`
        # A checkpoint stores `requires_grad` of all parameters, as of the last backward pass.
        self._all = [*self._tensors, *self._frozen.values()]
        self._flags = [tensor.requires_grad for tensor in self._all]

    # --- passes ---
    def gathering(self) -> AbstractContextManager[None]:
        """Return a context manager inside which the parameters can be read.

        With ZeRO stage 3 (`gathers_in_passes`), all ranks must enter these contexts in the same
        order, and an error inside a context is raised on all ranks.
        """
        return nullcontext()

    def fetching_rows(self) -> AbstractContextManager[object]:
        """Return a context in which a forward pass gets the rows that it reads from the servers."""
        tables = self._parameters.tables
        if tables.fetch is None:
            return nullcontext()
        named = zip(self.names, self._tensors, strict=False)
        return RowFetcher({name: t for name, t in named if name in tables.slots}, tables.fetch)

    def compiling(self) -> AbstractContextManager[None]:
        """Return a context for a forward pass, in which a GPU's graphs are split at the buckets."""
        nbytes = self._tracking.bucket_bytes
        if nbytes and self._tracking.early and self.is_compiled and self._device.kind != "cpu":
            return splitting_graphs(nbytes)
        return nullcontext()

    def before_collective(self) -> None:
        """Prepare for a collective, such as a batch norm all-reduce, during a pass."""

    def keep(self, outputs: Any) -> Any:
        """Return a pass's outputs, copied if they would become invalid after `gathering` ends."""
        return outputs

    def before_forward(self) -> None:
        """Point each parameter at its current location in the flat buffer."""
        storage = self._parameters.storage
        transient = storage.gathers_in_passes  # freed before the backward pass reads them
        if storage is self._storage and not (transient or self._has_copies):
            return
        self._storage = storage
        changed = self._changes.originals if self._changes else {}
        for index, tensor in enumerate(self._tensors):
            if index not in changed:  # later micro-batches of a step see the changed values
                array = self._parameters.value(self.names[index])
                if transient:
                    array = array.copy()
                view = self._device.tensor(array)
                if tensor.is_complex():
                    view = torch.view_as_complex(view)
                tensor.data = self._views[index] = view = view.to(tensor.dtype)
                self._addresses[index] = view.data_ptr()

    def begin_pass(self, *, train: bool, absent: bool) -> None:
        """Start tracking parameter changes. They are undone unless the pass trains on real samples.

        Args:
            train: Whether a backward pass follows.
            absent: The samples are placeholders, because this rank has none.
        """
        self._absent = absent
        if self._watch is None and self._is_tracked:
            self.cleanup.enter_context(intercepting_data())
            self._watch = FrozenWatch(self._frozen)
        self._gradients.before_forward()
        if self._changes is not None:
            self._changes.begin_pass(temporary=absent or not train)

    def after_forward(self, *, train: bool) -> None:
        """Record the changes that a forward pass has made to the parameters.

        Raises:
            ConfigError: The module has created a trainable parameter.
        """
        if not train:
            self._end_pass()
            return
        if self._changes is not None:
            self._changes.pause()
            # Other changes are found after the backward pass.
            if self._changes.is_auditing or self._parameters.gathers_in_passes:
                self._changes.scan(self._find_moved())
        self._structure.check()

    def before_backward(
        self, ready: Ready | None, *, absent: bool = False, roots: Sequence[Any] | None = None
    ) -> None:
        """Prepare to collect gradients.

        Args:
            ready: Called with each range [start, stop) of the flat gradient buffer that is final.
            absent: As in `begin_pass` of this pass, which other forward passes may have followed.
            roots: The tensors at which the pass starts, if they are known.
        """
        self._absent = absent
        self._gradients.begin(ready, roots)
        for tensor in self._frozen.values():
            tensor.grad = None
        if self._changes is not None:
            self._changes.resume()

    def after_backward(self) -> None:
        """Complete the flat gradient buffer after a backward pass.

        Raises:
            ConfigError: A parameter has another shape, or was unfrozen but cannot be trained.
        """
        self._end_pass()
        if self._changes is not None and not self._absent:
            self._changes.end_micro_batch()
        # Now and not when a checkpoint is written: `eval()` may be overridden to freeze parameters.
        self._flags = [tensor.requires_grad for tensor in self._all]
        self._restored = None
        for name, tensor in self._frozen.items():
            if tensor.grad is not None:
                self._collect_unfrozen(name, tensor)
        self._gradients.finish(counts=not self._absent)

    def _observe(self, index: int, gradient: Any) -> None:
        if self._changes is not None and self._changes.originals:
            self._changes.observe(index, gradient)

    def _collect_unfrozen(self, name: str, tensor: Any) -> None:
        gradient, tensor.grad = tensor.grad, None
        spec = self._parameters.state_slots[name].spec
        if self._absent or spec.frozen:
            return
        if spec.external:
            raise FrozenWeightsError(f"the module unfreezes the parameter {name}")
        if not self._tracking.unfreezing:
            raise ConfigError(
                "the module has unfrozen this parameter, which was created with requires_grad = "
                "False. Unfreezing requires the strategy allreduce or zero, and does not work "
                "with sync.masked, [privacy], [parallel] or L-BFGS",
                where=name,
                remedy="leave it trainable in __init__, and freeze it in forward() until it is "
                "needed",
            )
        self._gradients.add_extra(name, gradient)

    def _find_moved(self) -> list[int]:
        """Return the indices of the parameters that no longer view the flat buffer."""
        addresses = [tensor.data_ptr() for tensor in self._tensors]
        moved = []
        if addresses != self._addresses:
            moved = [i for i, address in enumerate(addresses) if address != self._addresses[i]]
        changes = self._changes
        if changes is not None and (changes.originals or changes.temporary):
            # `w.data = w.data.t()` keeps the address
            accessed = {*changes.originals, *changes.temporary}.difference(moved)
            moved += [i for i in accessed if not self._tensors[i].is_set_to(self._views[i])]
        return moved

    def _end_pass(self) -> None:
        """Copy reassigned parameters to the flat buffer, and undo temporary changes.

        Do not call this before the backward pass, which may still read the old values.
        """
        if (changes := self._changes) is not None:
            changes.pause()  # first, because an audit copies each parameter whose address is read
        moved = self._find_moved()
        if changes is not None:
            changes.scan(moved)
        for index in moved:
            self._check_assignment(index)
            self._set(index, self._tensors[index].detach().clone())
        if changes is not None and changes.temporary:
            self._restore(changes.temporary)

    def _check_assignment(self, index: int) -> None:
        name, tensor, view = self.names[index], self._tensors[index], self._views[index]
        if tensor.shape != view.shape:
            raise shape_error(name, view.shape, tensor.shape)
        address = tensor.data_ptr()
        if address != self._addresses[index] and address in self._addresses:
            raise ConfigError(
                f"the module assigns the memory of {self.names[self._addresses.index(address)]} to "
                "this parameter, but two parameters cannot share memory",
                where=name,
                remedy="tie them in __init__ (a.weight = b.weight), or assign a clone",
            )

    def _set(self, index: int, values: Any) -> None:
        self._views[index].copy_(values)
        self._tensors[index].data = self._views[index]

    def _restore(self, saved: dict[int, Any]) -> None:
        for index, values in saved.items():
            if values is not None:
                self._set(index, values)
        saved.clear()

    # --- passes without hooks, in a run that tracks no changes ---
    def suspend_hooks(self) -> None:
        """Leave the gradients in `.grad` until the next `begin_pass`."""
        self._gradients.remove_hooks()

    def drop_stray_gradients(self) -> None:
        """Discard the gradients that a forward pass has left, and record them for a warning."""
        for index, tensor in enumerate(self._tensors):
            if tensor.grad is not None:
                self._gradients.discarded.add(self.names[index])
                tensor.grad = None

    @property
    def is_undisturbed(self) -> bool:
        """Whether a pass has neither assigned nor unfrozen a parameter, and needs no warning."""
        if self._frozen and any(tensor.grad is not None for tensor in self._frozen.values()):
            return False
        return not (self._gradients.discarded or self._find_moved())

    def collect_gradients(self) -> None:
        """Do after a backward pass what the hooks and `after_backward` do."""
        self._gradients.take_all()
        self.after_backward()

    # --- steps: see `Binding` ---
    def track(self, tracking: Tracking) -> None:
        self._tracking, self._is_tracked = tracking, True
        self._gradients.early = tracking.early
        self._gradients.batch_bytes = min(tracking.bucket_bytes // 2 or BATCH_BYTES, BATCH_BYTES)
        if self.is_compiled and tracking.early:  # a partial batch would wait for the next graph
            self._gradients.batch_bytes = 0
        self._gradients.reset()
        layers = [layer for layer in self._module.modules() if isinstance(layer, EMBEDDINGS)]
        tables = {id(parameter_table(layer).get("weight")) for layer in layers if layer.max_norm}
        watched = [index for index, tensor in enumerate(self._tensors) if id(tensor) in tables]
        # A `WriteAudit` cannot see into compiled code.
        is_scripted = any(isinstance(m, torch.jit.ScriptModule) for m in self._module.modules())
        copies_all = self.is_compiled or is_scripted or not self._gradients.is_sharded
        changes = ChangeTracker(self._tensors, watched, copies_all=copies_all)
        sparse = self._parameters.tables
        changes.tables = {index for index, name in enumerate(self.names) if name in sparse.slots}
        changes.audits_tables = sparse.fetch is None
        self._changes = changes if tracking.changes else None

    def add_usage(self, usage: ParameterUsage) -> None:
        gradients, changes, names = self._gradients, self._changes, self.names
        if gradients.unused or gradients.discarded:
            usage.unused += [names[index] for index in gradients.unused]
            usage.discarded += gradients.discarded
        if gradients.extra or (changes is not None and changes.originals):
            with self._device.working():
                if changes is not None:
                    changed = changes.changed()
                    self._store_copies(changed, changes.originals)
                    usage.changed += [names[index] for index in changed]
                    usage.uneven += [names[index] for index in changes.uneven]
                    usage.overlooked += [names[index] for index in changes.overlooked]
                for name, gradient in gradients.extra.items():
                    flat = gradient.to(self._dtype).contiguous().view(-1)
                    usage.extra[name] = self._device.array(flat)

    def find_only_unused(self) -> frozenset[int] | None:
        gradients = self._gradients
        if gradients.discarded or gradients.extra or (self._changes and self._changes.originals):
            return None
        return gradients.unused

    def _store_copies(self, indices: list[int], originals: dict[int, Any]) -> None:
        """Write changed elements to the flat buffer, for parameters that are not views of it."""
        if not self._has_copies or self._parameters.gathers_in_passes:
            return
        for index in indices:
            values, original = as_real(self._tensors[index]), originals[index]
            stored = self._device.tensor(self._parameters.value(self.names[index]))
            if original is not None:
                values = torch.where(values != as_real(original), values, stored)
            stored.copy_(values)

    def inspect(self, name: str) -> ParameterChange:
        assert self._changes is not None
        index, originals = self.names.index(name), self._changes.originals
        with self._device.working():
            values = _to_host(self._tensors[index])
            changed = np.full(values.size, index in originals)
            if originals.get(index) is not None:
                changed = values != _to_host(originals[index])
            relied_on = np.full(values.size, index not in self._gradients.unused)
            if index in self._changes.relied_on:
                relied_on = _to_host(self._changes.relied_on[index])
        return ParameterChange(values, changed, relied_on)

    def end_step(self, *, keep_changes: bool) -> None:
        self._gradients.reset()
        changes = self._changes
        if changes is None:
            return
        changes.pause()
        if not keep_changes and (changes.originals or changes.temporary):
            with self._device.working():
                self._restore(changes.temporary)
                self._restore(changes.originals)
        changes.reset()

    def release(self) -> None:
        self._gradients.remove_hooks()
        if self._changes is not None:
            self._changes.pause()
        self._watch = None
        self.cleanup.close()

    def accept_update(self) -> None:
        if self._changes is not None:
            self._changes.accept_versions()

    def touched_frozen(self) -> list[str]:
        return list(self._frozen) if self._watch is None else self._watch.touched()

    def requires_grad(self) -> list[bool]:
        return self._flags

    def set_requires_grad(self, flags: Sequence[bool]) -> None:
        if list(flags) != self._flags:  # a run that reloads its own state may be in `eval()`
            self._flags = self._restored = list(flags)
            for tensor, flag in zip(self._all, flags, strict=True):
                tensor.requires_grad_(flag and (tensor.is_floating_point() or tensor.is_complex()))


def _to_host(tensor: Any) -> Any:
    """Return a flat NumPy copy of a tensor."""
    return as_real(tensor).cpu().numpy().flatten()
