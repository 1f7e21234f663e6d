"""Runs test passes on a disposable instance of a module, with a small batch, before a run."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils.flop_counter import FlopCounterMode

from mpidl.adapter.batch_norm import BatchNormCalls, batch_norms
from mpidl.adapter.bounds import ConstantOperands, find_bounds
from mpidl.adapter.device import PRECISIONS, PROCESSORS, TorchDevice
from mpidl.adapter.packing import OutputPacker
from mpidl.adapter.sharded.casts import pack_saved, unpack_saved
from mpidl.adapter.step.terms import move_batch
from mpidl.adapter.tensors import Arguments, tensor_to_numpy, to_channels_last
from mpidl.adapter.tracking import failures
from mpidl.adapter.tracking.effects import EffectProbe, Effects, are_close
from mpidl.adapter.tracking.factory import WIDE, has_lazy_tensors, materialize
from mpidl.adapter.tracking.operator_probe import BATCHED_ELEMENTS, OperatorProbe
from mpidl.backend import Array, Ops
from mpidl.base.log import logger
from mpidl.base.patches.dispatch import counting_flops
from mpidl.base.patches.private import buffer_table
from mpidl.base.usercode import generators
from mpidl.errors import ConfigError, DryRunError, Reason, ShapeError, with_reason
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.module_interface import SINGLE_INPUT, HostBatch, TrialSamples, refuse_outputs
from mpidl.nn.specs import Shape, has_channels_second, to_torch_order

SAMPLES = 2  # of a test pass, unless a micro-batch has fewer
SETTING = "model.name"


@dataclass(frozen=True)
class PassSettings:
    """What the test passes have in common with the passes of a step.

    Attributes:
        precision: A value of `train.precision`.
        is_sharded: Whether the weights are gathered on demand.
    """

    device: TorchDevice = PROCESSORS
    precision: str = "float32"
    samples: int = SAMPLES
    is_sharded: bool = False


class _OtherRanks(TorchFunctionMode):  # type: ignore[misc]
    """Gives a batch norm over one value a second value, as the other ranks do in a step."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.nn.functional.batch_norm and args[0].numel() == args[0].shape[1]:
            pair = torch.cat([args[0], torch.zeros_like(args[0])])
            return func(pair, *args[1:], **kwargs)[:1]
        return func(*args, **kwargs)


class _CheckedIds(TorchFunctionMode):  # type: ignore[misc]
    """Rejects negative ids on the host. On a GPU, their assertion would fail all later kernels."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        functional = torch.nn.functional
        is_lookup = func in (functional.embedding, functional.embedding_bag, functional.one_hot)
        if is_lookup and args and (args[0] < 0).any():
            raise IndexError("index out of range: an id is negative")
        return func(*args, **(kwargs or {}))


@dataclass(frozen=True)
class TrialInput:
    """A candidate input shape, calling convention and dtype for a module.

    Attributes:
        shape: Shape of a sample, channels last.
        dtype: NumPy dtype of the batch.
        stored: The samples for a module that `needs_samples`.
    """

    shape: Shape
    arguments: Arguments
    dtype: str
    settings: PassSettings = PassSettings()
    stored: TrialSamples | None = None

    @property
    def takes_ids(self) -> bool:
        """Whether the batch consists of integers."""
        return self.dtype == "int64"

    def read_stored(self) -> HostBatch | None:
        """Return real samples, if the module needs them and they are available."""
        if self.arguments.needs_samples and self.stored:
            return self.stored.read_as(
                self.shape, self.arguments.dtypes or {SINGLE_INPUT: self.dtype}
            )
        return None

    def make_batch(self, number: int, samples: int) -> HostBatch:
        """Return a copy of the stored batch `number`, or else a random batch with that seed."""
        arguments = self.arguments
        if (stored := self.read_stored()) is not None:
            rows = np.arange(number * samples, (number + 1) * samples) % len(stored)
            if isinstance(stored, FieldBatch):
                return FieldBatch({name: array[rows] for name, array in stored.arrays.items()})
            return stored[rows]
        draw = np.random.default_rng(number).random
        shapes = arguments.fields or {SINGLE_INPUT: self.shape}
        # By truncation integers are 0, the index that is most often valid; booleans are True.
        arrays: dict[str, Any] = {n: draw((samples, *s), np.float32) for n, s in shapes.items()}
        for name, array in arrays.items():
            if arguments.needs_samples and arguments.dtypes.get(name, self.dtype) == "int64":
                array.fill(1)  # valid as a length, and as an id that counts from 1
        if arguments.fields:
            return FieldBatch(arrays)
        return np.asarray(arrays[SINGLE_INPUT], self.dtype)

    def call(self, module: Any, number: int = 0, samples: int = 0) -> Any:
        """Run the module on a batch of `make_batch`."""
        return self.call_on(module, self.make_batch(number, samples or self.settings.samples))

    def call_on(self, module: Any, batch: HostBatch) -> Any:
        """Run the module on a batch."""
        settings, arguments = self.settings, self.arguments
        inputs = arguments.tensors(batch, getattr(torch, self.dtype))
        has_ids = self.takes_ids or "int64" in arguments.dtypes.values()
        with (
            settings.device.autocast(settings.precision, is_sharded=settings.is_sharded),
            _OtherRanks() if len(batch) == 1 else nullcontext(),
            _CheckedIds() if has_ids and settings.device.kind != "cpu" else nullcontext(),
        ):
            return arguments.call(module, move_batch(inputs, settings.device), is_trial=True)

    def make_placeholder(self, x: Any, ops: Ops) -> Any:
        """Return samples like the empty batch `x`, for a rank that must join the collectives."""

        def fill(empty: Array, values: np.ndarray | None) -> Array:
            shape = (SAMPLES, *empty.shape[1:])  # batch norm needs more than one
            if values is None or values.shape != shape:
                values = np.random.default_rng(0).random(shape)  # integers become 0
            return ops.to_device(values.astype(empty.dtype))

        valid: Any = self.make_batch(0, SAMPLES) if self.arguments.needs_samples else None
        if isinstance(x, FieldBatch):
            arrays = valid.arrays if valid else {}
            return FieldBatch({name: fill(a, arrays.get(name)) for name, a in x.arrays.items()})
        return fill(x, valid)

    def first_pass(self, module: Any) -> None:
        """Create the lazy parameters of a module."""
        self.call(module.eval())

    def __str__(self) -> str:
        sizes = self.arguments.fields or {SINGLE_INPUT: self.shape}
        samples = self.settings.samples
        if self.arguments.transposes_series:
            sizes = {name: size[::-1] if len(size) == 2 else size for name, size in sizes.items()}
        if scalars := self.arguments.scalars:
            sizes = {
                name: () if name in (SINGLE_INPUT, *scalars) else size
                for name, size in sizes.items()
            }
        shapes = {name: (samples, *to_torch_order(size)) for name, size in sizes.items()}
        return ", ".join(f"{name} of shape {shape}".strip() for name, shape in shapes.items())


@dataclass(frozen=True)
class ModuleTrial:
    """What the test passes before a run have shown about a module.

    Attributes:
        input: How the module takes a batch.
        output: Shape of an output sample, channels last.
        unused: Trainable parameters that did not affect the outputs.
        has_batch_statistics: Whether the module normalized with statistics of the batch.
        mixes_samples: Whether its predictions depend on the other samples, apart from batch norm.
        needs_autograd: Whether the module also differentiates in evaluation mode.
        draws_in_backward: Whether the backward pass used Python's `random`.
        kept: Elements that autograd keeps for a sample; for inference, those that a pass creates.
        flops: Floating-point operations of the forward pass for a sample.
        effects: How the passes changed the module's state.
        evaluation_error: The error in evaluation mode, if any. Only runs that evaluate raise it.
        is_repeatable: False if equal passes gave different outputs without a change of state.
        created: Elements that a pass creates for a sample. It is 0 if evaluation draws random
            numbers or combines samples, because smaller batches would change the outputs.
        bounds: The result of `find_bounds`, if the passes have built a graph.
        needs_scalars: Whether it ran on scalars of shape (n, 1) only by accident of broadcasting.
        ambiguous_scalars: The inputs that give other outputs as (n,) than as (n, 1).
        doubts: Warnings that it may get other inputs than from a DataLoader.
        example: The packed outputs of a pass, which are valid inputs of its loss.
    """

    input: TrialInput
    output: Shape
    unused: tuple[str, ...]
    has_batch_statistics: bool
    needs_autograd: bool
    draws_in_backward: bool
    kept: int
    flops: float
    effects: Effects
    evaluation_error: ConfigError | None
    is_repeatable: bool = True
    mixes_samples: bool = False
    created: int = 0
    bounds: np.ndarray | None = None
    needs_scalars: bool = False
    ambiguous_scalars: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()
    example: np.ndarray | None = None

    def check_untried_output(self, x: Array, y: Array, where: str) -> None:
        """Compare a batch's outputs with a shape that no test pass could confirm."""
        if x.shape[1:] == self.input.shape and y.shape[1:] != self.output:
            raise ShapeError(
                f"the module must return samples of shape {self.output} (channels last) for "
                f"these inputs, got {y.shape[1:]}",
                where=where,
                remedy="use the code and the sample shapes of the run",
            )


def try_module(
    module: Any,
    shape: Shape,
    arguments: Arguments,
    where: str,
    settings: PassSettings,
    passes: type[TrialPasses],
    stored: TrialSamples | None = None,
) -> ModuleTrial:
    """Run a module in training and evaluation mode, on random or stored samples.

    Args:
        module: An instance on the device that is discarded afterwards.
        arguments: The calling convention; the trial determines the dtypes.

    Raises:
        ConfigError: The module fails, or does not return a tensor whose first axis is the batch.
    """
    attempts: list[tuple[TrialInput, Exception]] = []
    for candidate in _candidates(module, shape, arguments, settings):
        candidate = replace(candidate, stored=stored)
        if (
            attempts
            and attempts[0][0].read_stored() is not None
            and candidate.read_stored() is None
        ):
            continue  # the samples do not have these dtypes
        if arguments.packer:  # the shapes of the outputs may depend on the candidate
            fresh = replace(candidate.arguments, packer=OutputPacker())
            candidate = replace(candidate, arguments=fresh)
        try:
            with settings.device.seeded(0, exact=True), torch.enable_grad():
                return passes(module, candidate, where).run()
        except Exception as error:
            if candidate.arguments.adds_channel and attempts:
                continue  # the first attempts show what is wrong
            if not failures.is_user_error(error):
                raise
            attempts.append((candidate, error))
    # A complaint about strides or the dtype of indices only shows that another attempt is relevant.
    attempts.sort(key=lambda attempt: failures.concerns_strides(attempt[1]))
    candidate, cause = min(attempts, key=lambda attempt: failures.wants_integers(attempt[1]))
    remedy = "correct the code at the line shown"
    if failures.is_shape_mismatch(cause):
        remedy = "make the sizes of its layers match this batch"
        if any(has_channels_second(len(size)) for size in (shape, *arguments.fields.values())):
            remedy += "; images and fields have their channels second, as usual in PyTorch"
        elif len(shape) == 2 and not arguments.transposes_series:
            remedy += "; for series as Conv1d takes them, set model.series_channels_first = true"
    what = f"the module fails on a first batch, {candidate}"
    reason = Reason.FAILED_PASS
    if failures.lacks_arguments(cause) and not arguments.fields:
        remedy = (
            "give the dataset a field for each argument of forward. If model.name is a function "
            "that takes input_shape or outputs, annotate its result: def net(outputs) -> Net"
        )
    elif candidate.read_stored() is None:
        remedy += ". The values of this batch are made up"
        reason = Reason.MADE_UP_VALUES
    elif not failures.is_shape_mismatch(cause):
        remedy += (
            ". The batch has training samples with standardized floats; data.mean = 0 and "
            "data.std = 1, or a training_step, give the module the stored values"
        )
    raise with_reason(reason, _failure(what, cause, module, where, remedy)) from cause


def _failure(what: str, error: Exception, module: Any, where: str, remedy: str) -> ConfigError:
    details = failures.describe_failure(error, module)
    kind = ConfigError if failures.is_shape_mismatch(error) else DryRunError
    return kind(f"{what}: {details}", where=where, setting=SETTING, remedy=remedy)


def _candidates(
    module: Any, shape: Shape, arguments: Arguments, settings: PassSettings
) -> Iterator[TrialInput]:
    wide = {parameter.dtype in WIDE for parameter in module.parameters()} or {False}
    dtypes = ["float64" if is_wide else "float32" for is_wide in sorted(wide)]
    if len(shape) == 1 and not arguments.fields:
        dtypes.append("int64")
    for dtype, choice in product(dtypes, arguments.choices()):
        yield TrialInput(shape, choice, dtype, settings)
    if len(shape) > 3 and shape[-1] == 1 and not arguments.fields:
        yield TrialInput(shape, replace(arguments, adds_channel=True), dtypes[0], settings)
    # Last, because other strides select other kernels, which round differently.
    if any(has_channels_second(len(size)) for size in (shape, *arguments.fields.values())):
        for dtype, choice in product(dtypes, arguments.choices()):
            yield TrialInput(shape, replace(choice, is_contiguous=True), dtype, settings)


class TrialPasses:
    """Runs the trial passes for one candidate input."""

    def __init__(self, module: Any, candidate: TrialInput, where: str) -> None:
        self._module = module
        self._input = candidate
        self._device = candidate.settings.device
        self._samples = candidate.settings.samples
        self._where = where
        self._needs_autograd = False
        self._draws = False  # whether the last pass has drawn random numbers

    def run(self) -> ModuleTrial:
        module = self._module
        if has_lazy_tensors(module):
            materialize(module, self._input.first_pass, self._device.kind)
        return self._examine()

    def _examine(self) -> ModuleTrial:
        module = self._module
        module.train()
        module.zero_grad()
        probe, sizes = EffectProbe(module), _sizes(module)
        with BatchNormCalls() as norms, ConstantOperands():
            y = self._pass(0, True)
        self._check_output(y)
        self._check_sizes(sizes)
        before = random.getstate()
        if y.requires_grad:
            y.sum().backward()
        named = module.named_parameters()
        unused = tuple(name for name, p in named if p.requires_grad and p.grad is None)
        module.zero_grad()
        layers = [buffer_table(norm).get("num_batches_tracked") for norm in batch_norms(module)]
        statistics = {id(buffer) for buffer in (*norms.buffers, *layers) if buffer is not None}
        effects = probe.classify(self._pass_or(y), statistics)
        with BatchNormCalls() as evaluation_norms:
            evaluation_error = self._evaluate(y.shape)
        depends_on_batch = self._draws or evaluation_norms.count > 0
        trial = ModuleTrial(
            input=self._input,
            output=find_output_shape(y),
            unused=unused,
            has_batch_statistics=norms.count > 0,
            needs_autograd=self._needs_autograd,
            draws_in_backward=random.getstate() != before,
            kept=math.ceil(y.numel() / self._samples),
            flops=0.0,
            effects=effects,
            evaluation_error=evaluation_error,
            bounds=find_bounds(y),
            example=tensor_to_numpy(y.double()) if self._input.arguments.packer else None,
        )
        trial = self._measure(trial, y)
        if not (evaluation_error or evaluation_norms.count):  # a batch norm is synchronized
            trial = replace(trial, mixes_samples=self._mixes_samples())
        return replace(trial, created=0) if depends_on_batch else trial

    def _mixes_samples(self) -> bool:
        """Return whether a prediction changes with the other sample of its batch."""

        def predict(neighbor: int) -> Any:
            batch = self._input.make_batch(0, 2)
            for array in batch.arrays.values() if isinstance(batch, FieldBatch) else [batch]:
                array[1] = array[neighbor]
            with self._device.seeded(0), torch.set_grad_enabled(self._needs_autograd):
                return self._input.call_on(self._module.eval(), batch)[0].detach().clone()

        tolerance = 5e-2 if "16" in self._input.settings.precision else 1e-3  # well above rounding
        with suppress(Exception):
            first = predict(0)
            # A module with state differs even for an equal batch.
            return not are_close(first, predict(1), tolerance) and are_close(first, predict(0))
        return False

    def _first_evaluation(self) -> Any:
        """Run a pass in evaluation mode, with autograd only if it fails without."""
        with suppress(RuntimeError):
            return self._pass(0, False)
        self._needs_autograd = True
        return self._pass(0, False)

    def _pass(self, number: int, train: bool) -> Any:
        self._module.train(train)
        with self._device.seeded(0), torch.set_grad_enabled(train or self._needs_autograd):
            before = self._list_random_states()
            y = self._input.call(self._module, number)
            self._draws = self._list_random_states() != before
        return y

    def _list_random_states(self) -> list[bytes]:
        of_torch = map(generators.fingerprint, self._device.generators)
        return [*generators.host_fingerprints().values(), *of_torch]

    def _pass_or(self, fallback: Any) -> Callable[[int, bool], Any]:
        """Return a version of `_pass` that returns `fallback` instead of raising."""

        def run(number: int, train: bool) -> Any:
            with suppress(Exception):
                output = self._pass(number, train)
                if isinstance(output, torch.Tensor):
                    return output.detach()  # frees the activations before the next pass
            return fallback

        return run

    def _evaluate(self, shape: Any) -> ConfigError | None:
        """Test evaluation mode, and return the error if it fails."""
        try:
            y = self._first_evaluation()
        except Exception as error:
            if self._input.arguments.packer and type(error) is ConfigError:
                return error
            if not failures.is_user_error(error):
                raise
            what = f"the module fails in evaluation mode on a batch {self._input}"
            remedy = "make it run after module.eval(), which validation and prediction need"
            self._needs_autograd = False
            return _failure(what, error, self._module, self._where, remedy)
        if getattr(y, "shape", None) != shape:
            return refuse_outputs(
                f"the module must return the shape {tuple(shape)} in evaluation mode as it does in "
                f"training mode, but returns {_describe(y)}",
                "return one tensor of the same shape in both modes",
                self._where,
            )
        return None

    def _measure(self, trial: ModuleTrial, first: Any) -> ModuleTrial:
        """Add the FLOP and activation counts to `trial`, if the module can be instrumented."""
        sizes: dict[int, int] = {}

        def pack(tensor: Any) -> Any:
            if not isinstance(tensor, torch.nn.Parameter):
                sizes[tensor.data_ptr()] = tensor.numel()
            return pack_saved(tensor)

        counter = make_flop_counter()
        hooks = torch.autograd.graph.saved_tensors_hooks(pack, unpack_saved)
        operators = OperatorProbe(self._samples)
        try:
            with counting_flops(counter), operators, hooks:
                y = self._pass(0, True).detach()
        except Exception:
            logger.info(
                "the module cannot be instrumented, as is usual with torch.func.grad. It trains "
                "normally, but is not checked for state in global variables, which resuming loses"
            )
            return trial
        created = math.ceil(operators.created / self._samples)
        if operators.reduces_batch and created < BATCHED_ELEMENTS and not self._needs_autograd:
            created = 0
        trial = replace(
            trial,
            kept=math.ceil(sum(sizes.values()) / self._samples),
            created=created,
            flops=counter.get_total_flops() / self._samples,
        )
        tolerance = self._tolerance
        if trial.effects.advancing or are_close(first, y, tolerance):
            return trial
        run = self._pass_or(first)  # the difference may be due to a parameter that forward sets
        return replace(trial, is_repeatable=are_close(run(0, True), run(0, True), tolerance))

    @property
    def _tolerance(self) -> float:
        # A GPU's sums have no fixed order, which 16-bit results show in their last digits.
        is_coarse = self._device.kind != "cpu" and self._input.settings.precision in PRECISIONS
        return 2e-2 if is_coarse else 1e-5

    def _rejected(self, what: str, remedy: str) -> ConfigError:
        return ConfigError(what, where=self._where, setting=SETTING, remedy=remedy)

    def _check_output(self, y: Any) -> None:
        if not isinstance(y, torch.Tensor) or y.dim() < 1 or len(y) != self._samples:
            raise refuse_outputs(
                f"the output must have one row per sample, but for {self._samples} samples the "
                f"module returns {_describe(y)}",
                "return one tensor whose first axis is the batch"
                + (", such as the 'logits' of the current result" if hasattr(y, "logits") else ""),
                self._where,
            )
        if self._input.arguments.adds_channel and y.shape[2:] != self._input.shape[:-1]:
            raise self._rejected("the module must return a volume", "return (n, channels, ...)")
        if y.is_complex():
            raise refuse_outputs(
                f"the module must return real numbers, but returns {y.dtype}",
                "return torch.view_as_real(y), y.real or y.abs()",
                self._where,
            )

    def _check_sizes(self, before: dict[str, Any]) -> None:
        """Reject a module whose forward pass creates or replaces trainable parameters."""
        after = _sizes(self._module)
        for name, parameter in self._module.named_parameters():
            if parameter.requires_grad and before.get(name) != after[name]:
                old, new = (sizes.get(name, (0, "none"))[1] for sizes in (before, after))
                raise self._rejected(
                    f"a forward pass must not create or replace the parameter {name}; its shape "
                    f"was {old} before the pass and is {new} after it",
                    "create all parameters in __init__, or use lazy layers such as nn.LazyLinear",
                )


def make_flop_counter() -> FlopCounterMode:
    counter = FlopCounterMode(display=False)
    counter.mod_tracker = _NoTracker()
    return counter


class _NoTracker(nullcontext[None]):
    """Replaces the module tracker of `FlopCounterMode`, whose hooks break `autograd.grad`."""

    parents = ("Global",)


def find_output_shape(batch: torch.Tensor) -> Shape:
    return tuple(to_channels_last(batch).shape[1:])


def _describe(output: Any) -> Any:
    return tuple(output.shape) if isinstance(output, torch.Tensor) else type(output).__name__


def _sizes(module: Any) -> dict[str, Any]:
    """Return the identity and the shape of each parameter."""
    named = module.named_parameters()
    return {name: (id(p), tuple(p.shape)) for name, p in named}
