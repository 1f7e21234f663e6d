"""A PyTorch module as a layer: autograd does its backward pass, everything else is as usual.

Its parameters are views of the flat buffer, and its gradients arrive there one by one, so that they
can leave while autograd computes the next ones.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.backend import Array, Ops
from mpidl.errors import ConfigError
from mpidl.nn.layer import Backward, Layer, Runtime, Shape
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.specs import ParameterSpec
from mpidl.nn.torch.arguments import Arguments
from mpidl.nn.torch.binding import ParameterBinding, is_trainable
from mpidl.nn.torch.device import PROCESSORS, device_of
from mpidl.nn.torch.memory import keep_memory
from mpidl.nn.torch.norm import NormReduction, batch_norms, share_statistics
from mpidl.nn.torch.state import Buffer, BufferState, stored
from mpidl.nn.torch.tensors import to_array, to_tensor
from mpidl.nn.torch.trial import ModuleTrial, shape_lazy_parameters, try_module

PRECISIONS = {"float16": torch.float16, "bfloat16": torch.bfloat16}
COMPANY = 2  # samples of a pass for which this rank has none: batch norm needs more than one


class TorchModule(Layer):
    """A PyTorch module.

    Args:
        make: Returns a new module. Its random initial parameters follow from the seed of the run.
        arguments: How it takes a batch.
        synchronized: Let batch norms take their statistics over the batches of all ranks.
        compile: Compile it (torch.compile).

    Attributes:
        arguments: How it takes a batch.
        unused: Its parameters that have no part in its outputs.
    """

    kind = "torch"
    autocasts = True
    reports_gradients = True

    def __init__(
        self,
        make: Callable[[], Any],
        title: str = "the module",
        arguments: Arguments | None = None,
        *,
        synchronized: bool = True,
        compile: bool = False,
    ) -> None:
        super().__init__()
        _follow_threads()
        keep_memory()
        self._make = make
        self._title = title
        self.arguments = arguments or Arguments()
        self._found: dict[Shape, ModuleTrial] = {}
        self._initial: dict[str, NDArray[Any]] = {}  # what nobody has asked for yet
        self._seed = 0  # that it follows from
        self._reduction = NormReduction()
        self._compile = compile
        self.module = self._create(0)
        self.unused: tuple[str, ...] = ()
        self.has_batch_statistics = any(True for _ in batch_norms(self.module))
        self.needs_collective = synchronized and self.has_batch_statistics

    def _create(self, seed: int) -> Any:
        with PROCESSORS.seeded(seed):
            module = self._make().float()
            for shape, found in list(self._found.items())[:1]:
                shape_lazy_parameters(module, shape, found)
        return module

    # --- what it is ---
    def output_shape(self, shape: Shape) -> Shape:
        return self._try(shape).output

    def activation_elements(self, shape: Shape) -> int:
        return self._try(shape).kept

    def flops(self, shape: Shape) -> float:
        return self._try(shape).flops

    def _try(self, shape: Shape) -> ModuleTrial:
        """What the module does with samples of this shape."""
        if shape not in self._found:
            module = self._create(0) if self._found else self.module
            with PROCESSORS.seeded(0):
                found = self._found[shape] = try_module(module, shape, self.arguments, self._title)
            self.takes_ids, self.unused = found.takes_ids, found.unused
            self.arguments = found.arguments
            self.state_differs = bool(found.changed - self._shared_buffers())
        return self._found[shape]

    def _shared_buffers(self) -> set[str]:
        """Buffers that all ranks change in the same way."""
        norms = {id(b) for norm in batch_norms(self.module) for b in norm.buffers()}
        named = self.module.named_buffers() if self.needs_collective else ()
        return {name for name, buffer in named if id(buffer) in norms}

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        tensors = _tensors(self.module)
        self._sizes = {name: stored(tensor).shape for name, tensor in tensors.items()}
        return [
            ParameterSpec(
                name,
                self._sizes[name],
                trainable=is_trainable(tensor),
                draw=partial(self._draw, name),
            )
            for name, tensor in tensors.items()
        ]

    def _draw(self, name: str, seed: int) -> NDArray[Any]:
        """What a parameter or buffer is at the beginning of a run with this seed."""
        if name not in self._initial or seed != self._seed:
            tensors = _tensors(self._create(seed))
            self._initial = {name: stored(tensor) for name, tensor in tensors.items()}
            self._seed = seed
        found = self._initial.pop(name, None)
        wanted = self._sizes[name]
        if found is None or found.shape != wanted:
            raise ConfigError(
                f"the parameter {name} had the shape {wanted}, and when the module was made again "
                f"{'was gone' if found is None else found.shape}",
                where=self._title,
                remedy="let __init__ make the same parameters each time: no random sizes",
            )
        return found

    def adopt(self, tensors: Mapping[str, NDArray[Any]]) -> Mapping[str, NDArray[Any]]:
        """Weights under the names of the module, as those of the model; others as they are."""
        if not tensors.keys() <= self.module.state_dict().keys():
            return tensors
        own = _tensors(self.module)
        return {
            f"{self.name}.{name}": stored(torch.from_numpy(np.array(tensor)))
            for name, tensor in tensors.items()
            if name in own
        }

    # --- where it lies ---
    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        self._device = device_of(ops)
        with self._device.working():
            self._attach(parameters)

    def _attach(self, parameters: FlatParameters) -> None:
        """Let the module compute with what the flat buffers hold."""
        self.module.to(self._device.kind)
        if parameters.dtype == np.float64:
            self.module.double()
        if self.needs_collective:
            share_statistics(self.module, self._reduction)
        self._binding = ParameterBinding(self.module, self.name, parameters, self._device)
        buffers = [
            Buffer.find(self.module, name, f"{self.name}.{name}")
            for name in _tensors(self.module)
            if name not in self._binding.trained
        ]
        self._state = BufferState(buffers, parameters, self._device)
        self._run = self._compiled() if self._compile else self.module

    def _compiled(self) -> Any:
        """The module, which PyTorch compiles in its first passes.

        Raises:
            ConfigError: There is no compiler.
        """
        names = filter(None, (os.environ.get("CXX"), "g++", "clang++", "c++"))
        if not any(map(shutil.which, names)):
            raise ConfigError(
                "model.compile needs a C++ compiler, and there is none",
                setting="model.compile",
                where=self._title,
                remedy="load one (such as 'module load gcc'), name it in CXX, or leave out "
                "model.compile",
            )
        self._reduction.apply = torch.compiler.disable(self._reduction.apply)
        return torch.compile(self.module)

    def refresh(self) -> None:
        """Give the module the values that the model has now."""
        self._binding.before_forward()
        self._state.take()

    # --- passes ---
    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        absent = self._reduction.absent = len(x) == 0
        x = self._company(x) if absent else x
        with self._device.working():
            self.refresh()
            self._binding.begin_pass(train=train, absent=absent)
            if self.module.training != train:
                self.module.train(train)
            self._reduction.reduce = self._sum if self.runtime.reduce else None
            inputs = to_tensor(x, self._device)
            if train and self.needs_input_gradient:
                inputs.requires_grad_()
            with self._computing(train):
                outputs = self.arguments.call(self._run, inputs)
            self._binding.after_forward(train=train)
            if train:
                self._state.give()
            y = to_array(outputs, self._device)
        return y[:0] if absent else y, partial(self._backward, inputs, outputs, absent)

    def _sum(self, statistics: Any) -> None:
        """Sum a tensor over the ranks."""
        assert self.runtime.reduce is not None
        self.runtime.reduce(self._device.array(statistics))

    def _company(self, x: Array) -> Array:
        """Some samples for a pass in which this rank has none, but others need it."""
        shape = (COMPANY, *x.shape[1:])
        if x.dtype.kind != "f":
            return self.ops.to_device(np.zeros(shape, x.dtype))
        return self.ops.to_device(np.random.default_rng(0).random(shape).astype(x.dtype))

    @contextmanager
    def _computing(self, train: bool) -> Iterator[None]:
        """A pass, whose random numbers follow from the run, its step and micro-batch."""
        precision = PRECISIONS.get(self.runtime.precision)
        cast = torch.autocast(self._device.kind, precision) if precision else nullcontext()
        key = *self.runtime.key, self.number
        with self._device.seeded(*key), torch.set_grad_enabled(train), cast:
            yield

    def _backward(self, inputs: Any, outputs: Any, absent: bool, dy: Array) -> Array | None:
        self._reduction.absent = absent
        with self._device.working():
            self._binding.before_backward(self.runtime.ready)
            slope = torch.zeros_like(outputs)
            if not absent:
                slope = to_tensor(dy, self._device).to(outputs.dtype)
            if outputs.requires_grad:
                torch.autograd.backward(outputs, slope)
            self._binding.after_backward()
            if not self.needs_input_gradient:
                return None
            slope = torch.zeros_like(inputs) if inputs.grad is None else inputs.grad
            dx = to_array(slope, self._device)
        return dx[:0] if absent else dx


def _follow_threads() -> None:
    """Compute with as many threads as the BLAS of NumPy, which those of the rank are."""
    from threadpoolctl import threadpool_info

    pools = [pool for pool in threadpool_info() if pool["user_api"] == "blas"]
    if pools and torch.get_num_threads() != pools[0]["num_threads"]:
        torch.set_num_threads(pools[0]["num_threads"])


def _tensors(module: Any) -> dict[str, Any]:
    """Parameters and lasting buffers by name, each once."""
    lasting = module.state_dict(keep_vars=True)
    named = [*module.named_parameters(), *module.named_buffers()]
    return {name: tensor for name, tensor in named if name in lasting}
