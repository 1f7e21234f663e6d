"""Training passes of a model that is one plain PyTorch module on a CPU, with little bookkeeping.

`LeanPasses` omits what other models need: the walk over the layers, devices, mixed precision,
sharding and synchronized batch norm. Its results and warnings are those of the general pass.

`BurstPasses` also seeds the generators only once for many passes, and leaves the gradients where
autograd has put them. From there, plain SGD applies them directly. For any other update, and after
an unusual pass, the module's binding collects them with its usual checks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from ctypes import c_float, c_int64, c_void_p
from typing import NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor

from mpidl.adapter.binding.gradients import Ready
from mpidl.adapter.device import Seeding
from mpidl.adapter.loss import TorchLoss
from mpidl.adapter.module import TorchModule
from mpidl.adapter.module_pass import ModulePass
from mpidl.adapter.tensors import to_tensor
from mpidl.adapter.tracking.failures import is_error_of_pass
from mpidl.backend import Array, Ops
from mpidl.backend.kernels import load_library
from mpidl.base.patches.private import run_backward, sparse_indices, sparse_values
from mpidl.nn.losses import Loss, LossResult
from mpidl.nn.losses.base import squeeze
from mpidl.nn.model import Model

ModuleInputs: TypeAlias = Tensor | dict[str, Tensor]


class LossSums(NamedTuple):
    """The sums of one pass; see `LossResult`."""

    total: float
    correct: float
    present: float


def find_lean_module(model: Model) -> TorchModule | None:
    """Return the model's only layer, if `LeanPasses` can run it."""
    layer, parameters = model.layers[0], model.parameters
    if len(model.layers) > 1 or type(layer) is not TorchModule or model.ops.name != "numpy":
        return None
    if type(model) is not Model or "16" in model.runtime.precision or layer.needs_collective:
        return None
    if layer._trial.effects.has_changes or layer._compile or layer.needs_input_gradient:
        return None
    if parameters.external or parameters.gathers_in_passes or not run_backward:
        return None
    is_in_buffer = all(each.dtype == layer._dtype for each in layer._binding.trained.values())
    return layer if is_in_buffer else None


class LeanPasses:
    """Runs training passes of a layer from `find_lean_module`, after its first general pass."""

    def __init__(self, layer: TorchModule, loss: Loss) -> None:
        self._layer = layer
        self._loss = loss

    def run(
        self,
        x: Array,
        targets: Array,
        count: int,
        ready: Ready | None,
        on_backward: Callable[[], None],
    ) -> LossResult:
        """Compute the gradients of a micro-batch that has samples; see `MicroBatchRunner.run`."""
        layer, binding = self._layer, self._layer._binding
        inputs = layer.arguments.tensors(x, layer.input_dtype)
        layer.refresh()
        binding.begin_pass(train=True, absent=False)
        layer._prepare(train=True)
        layer._is_dirty = True
        with self._seed(layer.number) as seeding, torch.enable_grad():
            try:
                with binding.fetching_rows():
                    outputs = self._forward(inputs)
            except BaseException:
                binding.after_forward(train=False)
                raise
            binding.after_forward(train=True)
            result = self._loss(layer._to_array(outputs), targets, count)
            on_backward()
            seed = seeding.following().seed or 0
            seeding.reseed(seed, seed)
            binding.before_backward(ready, roots=[outputs] if outputs.requires_grad else [])
            self._backward(outputs, to_tensor(result.gradient))
        binding.after_backward()
        layer._commit()
        return result

    def _seed(self, *key: int) -> Seeding:
        layer = self._layer
        self._pass = ModulePass(layer._device.seeded(*layer.runtime.key, *key), layer.title)
        return self._pass.seeding

    def _forward(self, inputs: ModuleInputs) -> Tensor:
        layer = self._layer
        return self._run_code("the forward pass", layer.arguments.call, layer._run, inputs)

    def _backward(self, root: Tensor, slope: Tensor) -> None:
        if not root.requires_grad:
            return
        if type(root) is Tensor and (root.shape, root.dtype) == (slope.shape, slope.dtype):
            # The checks of `torch.autograd.backward` would take a tenth of a sparse step.
            options = False, False, (), True, True
            self._run_code("the backward pass", run_backward, (root,), (slope,), *options)
        else:
            self._run_code("the backward pass", torch.autograd.backward, root, slope.to(root.dtype))

    def _run_code(self, part: str, function: Callable[..., Tensor], *arguments: object) -> Tensor:
        try:
            return function(*arguments)
        except (Exception, SystemExit) as error:
            if not is_error_of_pass(error):
                raise
            raise self._layer._explain(error, self._pass, part) from error


def _find_row_kernel(ops: Ops) -> Callable[..., int] | None:
    loaded = None if getattr(ops, "level", "none") == "none" else load_library()
    if loaded is None or not hasattr(loaded[0], "mpidl_add_rows"):  # the build may be older
        return None
    kernel = loaded[0].mpidl_add_rows
    kernel.argtypes = c_void_p, c_int64, c_int64, c_void_p, c_void_p, c_int64, c_float
    return kernel


class BurstPasses(LeanPasses):
    """Runs many passes inside `running`."""

    def __init__(self, layer: TorchModule, loss: Loss) -> None:
        super().__init__(layer, loss)
        self._binding = layer._binding
        self._tensors: list[Tensor] = list(self._binding.trained.values())
        tables = layer.parameters.tables
        self._tables = [
            tables.view(name, layer.parameters.values) if name in tables.slots else None
            for name in self._binding.names[: len(self._tensors)]
        ]
        self._add_rows = _find_row_kernel(layer.ops) if layer._dtype == torch.float32 else None

    def split(self, inputs: Array, sizes: list[int]) -> Sequence[ModuleInputs]:
        """Convert consecutive batches of these sizes to the module's inputs."""
        tensors = self._layer.arguments.tensors(inputs, self._layer.input_dtype)
        if isinstance(tensors, Tensor):
            return list(tensors.split(sizes))
        batches = zip(*(tensor.split(sizes) for tensor in tensors.values()), strict=True)
        return [dict(zip(tensors, batch, strict=True)) for batch in batches]

    @contextmanager
    def running(self, *key: int) -> Iterator[None]:
        """Return the context of the passes, whose random numbers follow from `key`."""
        self._binding.suspend_hooks()
        with self._seed(*key), torch.enable_grad():
            yield
        self._binding.after_forward(train=True)
        self._layer._commit()

    def differentiate(self, inputs: ModuleInputs, targets: Array) -> LossSums:
        """Run one pass. Then call `descend`, and `collect` unless that has succeeded."""
        layer, loss = self._layer, self._loss
        outputs = self._forward(inputs)
        self._binding.drop_stray_gradients()
        shape = tuple(outputs.shape)
        has_same_shape = squeeze(targets.shape) == squeeze(shape) and not layer.arguments.packer
        is_regression = targets.dtype.kind == "f" and has_same_shape
        is_plain = outputs.dim() < 4 and outputs.dtype == layer._dtype and outputs.requires_grad
        if type(loss) is TorchLoss and is_regression and is_plain:  # one backward pass for both
            expected = torch.from_numpy(loss.shape_targets(targets, shape))
            root, slope, total, present = loss.extend_graph(outputs, expected)
            sums = LossSums(total, 0.0, present)
        else:
            result = loss(layer._to_array(outputs), targets, len(targets))
            sums = LossSums(result.total, result.correct, result.present)
            root, slope = outputs, to_tensor(result.gradient)
        self._backward(root, torch.ones_like(root) if slope is None else slope)
        return sums

    def descend(self, rate: float) -> bool:
        """Take a step of plain SGD. Return False, and do nothing, after an unusual pass."""
        if not self._binding.is_undisturbed:
            return False
        for tensor, table in zip(self._tensors, self._tables, strict=True):
            gradient = tensor.grad
            if gradient is None or (table is not None and gradient.sparse_dim() != 1):
                return False
        for tensor, table in zip(self._tensors, self._tables, strict=True):
            gradient = tensor.grad
            tensor.grad = None
            if table is None:
                tensor.detach().add_(gradient, alpha=-rate)
            else:
                self._update_table(table, gradient, -rate)
        return True

    def _update_table(self, table: Array, gradient: Tensor, scale: float) -> None:
        """Add `scale` times a sparse gradient to the rows of a table."""
        ids = sparse_indices(gradient).contiguous()
        rows = sparse_values(gradient).contiguous()
        height, width = table.shape
        if self._add_rows and rows.dtype == torch.float32 and rows.shape == (ids.numel(), width):
            sources = ids.data_ptr(), rows.data_ptr(), ids.numel()
            status = self._add_rows(np.asarray(table).ctypes.data, height, width, *sources, scale)
            if status == 0:  # otherwise an id is invalid, and the table is unchanged
                return
        self._layer.ops.embedding_backward(rows.mul(scale).numpy(), ids.numpy()[0], table)

    def collect(self) -> None:
        """Move the gradients to the flat buffer."""
        self._binding.collect_gradients()
