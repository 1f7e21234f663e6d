"""A PyTorch module with its own `training_step`, as the only layer of a model."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from mpidl import step
from mpidl.adapter.batch_norm import batch_norms
from mpidl.adapter.binding.gradients import Ready
from mpidl.adapter.device import PROCESSORS, Seeding
from mpidl.adapter.lightning.adapter import Lookup, call_lightning
from mpidl.adapter.lightning.classes import defines, is_lightning
from mpidl.adapter.lightning.support import check_lightning, check_one_optimizer
from mpidl.adapter.module import TorchModule
from mpidl.adapter.module_pass import ModulePass
from mpidl.adapter.norm_references import find_norm_references
from mpidl.adapter.optim import read_optimizers
from mpidl.adapter.step.terms import describe_samples, move_batch, parse_result, step_error
from mpidl.adapter.tracking.blueprint import ModuleBlueprint
from mpidl.adapter.tracking.effects import EffectProbe, Effects
from mpidl.adapter.tracking.factory import named_tensors
from mpidl.adapter.trial import ModuleTrial, TrialInput
from mpidl.backend import Array
from mpidl.base.patches import private
from mpidl.errors import ConfigError
from mpidl.nn.layer import Backward, Shape

TRAINING, VALIDATION = "training_step", "validation_step"
EVALUATION = -1  # in place of the step, in the key of random numbers


@dataclass(eq=False, kw_only=True)
class StepPass(ModulePass):
    """The state of one call of `training_step`, `validation_step` or another step method."""

    context: step.StepContext

    def describe_batch(self) -> str:
        samples = self.context.samples
        return f" on the {describe_samples(samples)}" if len(samples) else ""


def call_step(module: Any, method: str, batch: Any, lookup: Lookup | None = None) -> Any:
    """Call a step method, such as `training_step`, of a plain module or a LightningModule.

    Args:
        lookup: Returns the method of the module with a given name, possibly compiled.
    """
    lookup = lookup or partial(getattr, module)
    if is_lightning(module):
        return call_lightning(module, method, batch, lookup)
    is_missing = method == VALIDATION and not hasattr(module, method)
    return lookup(TRAINING if is_missing else method)(batch)


class _UntriedBlueprint(ModuleBlueprint):
    """A `ModuleBlueprint` without test passes, for modules whose batch format is unknown."""

    def _try(self, shape: Shape, module: Any = None) -> ModuleTrial:
        module = self.module
        if is_lightning(module):
            check_lightning(module, self.title)
        lazy = [name for name, tensor in named_tensors(module).items() if is_lazy(tensor)]
        if lazy:
            remedy = "give the layer its sizes, or call it on an example input in __init__"
            what = f"a module with training_step cannot have lazy parameters, but {lazy[0]} is lazy"
            raise step_error(what, self.title, remedy)
        statistics = {id(tensor) for norm in batch_norms(module) for tensor in norm.buffers()}
        # Quantization observers resize their buffers to the number of channels.
        observers = [part for part in module.modules() if part.__module__.startswith("torch.ao.")]
        resized = {id(tensor) for part in observers for tensor in part.buffers()}
        buffers = dict(module.named_buffers())
        harmless = [name for name in buffers if id(buffers[name]) in statistics]
        # Reading a MetricCollection of torchmetrics toggles this flag.
        flag = "_state_is_copy"
        harmless += [
            f"{path}.{flag}" for path, part in module.named_modules() if flag in vars(part)
        ]
        effects = Effects(
            harmless=frozenset(harmless),
            resized=frozenset(name for name in buffers if id(buffers[name]) in resized),
        )
        call = TrialInput(shape, self.arguments, "float32")
        # A false positive is harmless: it only makes all ranks run their passes together.
        has_norm = find_norm_references(module).has_name
        return ModuleTrial(call, (), (), has_norm, True, True, 0, 0.0, effects, None)


class StepModule(TorchModule):
    """A layer that wraps a PyTorch module with its own `training_step`.

    Attributes:
        before_norm: Compares the ranks' batch norm layers in a forward pass, in place of
            `NormOrder`, because other ranks may also have failed or be in `step.gather`.
        is_eager: Ignore `model.compile` for now.
        needs_gradient: Whether a loss that does not require a gradient is an error.
    """

    blueprint_type = _UntriedBlueprint
    is_eager = False
    needs_gradient = True
    before_norm: Callable[[str], object] | None = None
    _advancing: list[str] | None = None

    def _attach(self, module: Any, seed: int) -> None:
        super()._attach(module, seed)
        self._methods: dict[str, Any] = {}

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        """Raise an error: this layer takes batches from the user's dataset, not arrays."""
        raise ConfigError(
            "a module with training_step takes batches, and cannot be called on one array",
            where=self.title,
            setting="task.name",
            remedy="use 'mpidl predict' or 'mpidl evaluate', or train it with a built-in task.name",
        )

    @property
    def has_optimizers(self) -> bool:
        """Whether the module defines `configure_optimizers`."""
        return defines(self.module, "configure_optimizers")

    def method(self, name: str) -> Any:
        """Return a method of the module, compiled if `model.compile` is set."""
        method = getattr(self.module, name)
        if self.is_eager or not self._compile:
            return method
        if name not in self._methods:
            self._methods[name] = private.repeatable_backward()(torch.compile(method))
        return self._methods[name]

    def invoke(self, method: str, batch: Any) -> Any:
        """Call the module's step method `method` on a batch. Subclasses may override this."""
        return call_step(self.module, method, batch, self.method)

    def configure_optimizers(self) -> Any:
        """Return the result of the module's `configure_optimizers`."""
        result = super().configure_optimizers()
        if is_lightning(self.module):
            check_one_optimizer(len(read_optimizers(result)[0]), self.title)
        return result

    def find_advancing(
        self, take: Callable[[Any], Any], samples: int, context: step.StepContext
    ) -> list[str]:
        """Return the state that each call of `training_step` advances, in a disposable instance.

        Errors of the user's code are ignored here; the run reports them with their position. The
        result is cached. If `is_constructed_once`, the first call must precede `bind`.

        Args:
            take: Returns the batch with the given sample indices.
            samples: Number of samples to use; they are split into two batches.
        """
        if self._advancing is not None:
            return self._advancing

        def run(number: int, train: bool) -> Any:
            indices: Any = np.array_split(np.arange(max(samples, 2)) % samples, 2)[number]
            place = replace(context, samples=indices, split="train" if train else "validation")
            with suppress(Exception):
                return self._try_step(module, take(indices), place)
            return torch.zeros(0)

        with self._blueprint.disposable() as module, self._blueprint.factory.trying(module):
            probe = EffectProbe(module.train())
            run(0, True)
            self._advancing = list(probe.classify(run, ()).advancing)
        return self._advancing

    @contextmanager
    def disposable_steps(
        self, take: Callable[[Any], Any], samples: int, context: step.StepContext
    ) -> Iterator[tuple[torch.nn.Module, Callable[[int], object]]]:
        """Return `DisposablePasses` of `training_step`; see `find_advancing` for the arguments."""

        def run(size: int) -> object:
            indices: Any = np.arange(size) % samples
            return self._try_step(module, take(indices), replace(context, samples=indices))

        with self._blueprint.disposable() as module, self._blueprint.factory.trying(module):
            yield module, run

    def _try_step(self, module: Any, batch: Any, context: step.StepContext) -> torch.Tensor:
        """Return the terms of the loss that `training_step` of a disposable instance gives."""
        with (
            PROCESSORS.autocast(self._blueprint.factory.options.precision),
            PROCESSORS.seeded(0, exact=True),
            torch.enable_grad(),
            step.activate(context),
        ):
            result = call_step(module.train(context.split == "train"), TRAINING, batch)
            terms = parse_result(result, context.samples, self.title).loss
        return torch.tensor([term.total for term in terms])

    def seeding(self, context: step.StepContext) -> Seeding:
        """Return a context manager that seeds the global generators for a micro-batch."""
        if context.split == "train":
            key = self.runtime.seed, context.step, context.micro_batch, context.phase
        else:
            key = 0, EVALUATION, int(context.samples[0]) if len(context.samples) else 0, 0
        return self._device.seeded(*key)

    def run(
        self,
        method: str | Callable[[Any], Any],
        batch: Any,
        context: step.StepContext,
        gatherer: step.Gatherer | None = None,
        *,
        clone: bool = False,
    ) -> StepPass:
        """Run a step method on a batch with autograd, in training mode if the split is "train".

        Args:
            method: The name of a step method, or any function of the batch.
            gatherer: Implements `step.gather`.
            clone: Give the method a copy of the batch, which will be used again.

        Raises:
            MpidlError: The user's code has raised an exception.
        """
        train = context.split == "train"
        name = method if isinstance(method, str) else "forward"
        place = f"step {context.step + 1}" if train else f"{context.split} data"
        where, absent = f"{self.title}, {name}, {place}", train and not len(context.samples)
        this = StepPass(self.seeding(context), where, absent, context=context)
        if self._compile and gatherer is not None:
            gatherer = torch.compiler.disable(gatherer)
        self.parameters.refresh(train=train)
        self.parameters.storage.enter(self.name)
        with self._device.working(), self._binding.gathering():
            on_host = isinstance(method, str) and getattr(self.module, "takes_host_batch", False)
            batch = move_batch(batch, PROCESSORS if on_host else self._device, clone=clone)

            def call() -> Any:
                result = self.invoke(name, batch) if isinstance(method, str) else method(batch)
                if name == VALIDATION and result is None:
                    return self._invoke_later_phases(batch, context, gatherer)
                return result

            with step.activate(context, gatherer):
                self._run_forward(this, call, "the step", train=train)
        return this

    def _invoke_later_phases(
        self, batch: Any, context: step.StepContext, gatherer: step.Gatherer | None
    ) -> Any:
        """Get a validation result from `training_step` after it returned None for the first
        optimizer.

        This applies to a module that has several optimizers and no `validation_step`.
        `training_step` is called for each further optimizer, and the first result that is not None
        is returned.
        """
        if hasattr(self.module, VALIDATION) or not self.has_optimizers:
            return None
        if not self.phases:  # no run has created the optimizers
            self.phases = len(read_optimizers(self.configure_optimizers())[0])
        for phase in range(1, self.phases):
            with step.activate(replace(context, phase=phase), gatherer):
                if (result := self.invoke(VALIDATION, batch)) is not None:
                    return result
        return None

    def differentiate(
        self, this: StepPass, roots: Sequence[Any], slopes: Sequence[Any], inputs: Sequence[Any]
    ) -> Sequence[Any]:
        """Return the gradients of intermediate tensors (None if unused), and keep the graph."""
        with self._device.working(), self._binding.gathering(), self._backward_code(this):
            if not roots or not inputs:
                return [None] * len(inputs)
            with private.repeatable_backward() if self._compile else nullcontext():
                return list(
                    torch.autograd.grad(roots, inputs, slopes, retain_graph=True, allow_unused=True)
                )

    def backward(
        self, this: ModulePass, roots: Sequence[Any], slopes: Sequence[Any], ready: Ready | None
    ) -> None:
        self.parameters.storage.enter(self.name)
        super().backward(this, roots, slopes, ready)

    def call_metric(
        self, name: str, function: Callable[..., Any], tensors: list[Any], context: step.StepContext
    ) -> Any:
        """Call a metric function that was passed to `step.over_dataset`, on CPU tensors."""
        this = StepPass(self.seeding(context), f"{self.title}, {VALIDATION}", context=context)
        with (
            self._device.working(),
            step.activate(context),
            self._user_code(this, this.seeding, f"the term {name!r}"),
        ):
            return function(*move_batch(tensors, self._device))

    @contextmanager
    def _backward_code(self, this: Any) -> Iterator[None]:
        def reject(tensors: Any) -> Any:
            remedy = "call it outside of torch.utils.checkpoint and of backward hooks"
            raise step_error("step.gather cannot run in the backward pass", this.where, remedy)

        with step.activate(this.context, reject), super()._backward_code(this):
            yield

    @contextmanager
    def gathering(self) -> Iterator[None]:
        """Return a context in which parameters can be read; see `ParameterBinding.gathering`."""
        with self._device.working(), self._binding.gathering():
            yield

    def before_collective(self) -> None:
        """Prepare for a collective during a pass; ZeRO stage 3 waits here for all ranks."""
        self._binding.before_collective()

    def _compare_norms(self, place: str, direction: str) -> None:
        if self.before_norm is None:
            super()._compare_norms(place, direction)
        else:
            self.before_norm(place)

    def _end_norms(self, direction: str) -> None:
        if direction == "backward":  # the step itself announces the end of its forward pass
            super()._end_norms(direction)

    def working(self) -> Any:
        """Return a context manager in which PyTorch uses the CUDA stream of the backend."""
        return self._device.working()
