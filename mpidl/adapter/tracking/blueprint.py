"""Constructs a user's PyTorch module and inspects it with test passes, before training."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from msgspec import structs
from torch.nn.parameter import is_lazy

from mpidl.adapter.device import PROCESSORS
from mpidl.adapter.evaluation_trial import EvaluationPasses
from mpidl.adapter.memory import KEPT, KEPT_IF_SHARDED, keep_memory
from mpidl.adapter.packing import OutputPacker
from mpidl.adapter.sharded.construction import discarding_gradients
from mpidl.adapter.sharded.pager import is_plain_parameter
from mpidl.adapter.snapshot.walk import Path, display_name, is_buffer, is_mutable
from mpidl.adapter.state import stored_shape
from mpidl.adapter.tensors import Arguments
from mpidl.adapter.tracking.attributes import Attributes, Records, differing
from mpidl.adapter.tracking.effects import (
    find_aliased_parameters,
    overlapping_tensors,
    unstable_paths,
)
from mpidl.adapter.tracking.factory import (
    HALF,
    ModuleFactory,
    flat_tensors,
    is_large,
    is_large_and_new,
    move_module,
    named_tensors,
    separate,
    share_parts,
    shared_paths,
)
from mpidl.adapter.tracking.failures import may_concern_dtypes
from mpidl.adapter.tracking.recorded_trial import recall_trial, record_trial
from mpidl.adapter.tracking.review import TrialReview
from mpidl.adapter.tracking.undo import ModuleUndo
from mpidl.adapter.trial import (
    SAMPLES,
    ModuleTrial,
    PassSettings,
    TrialInput,
    TrialPasses,
    try_module,
)
from mpidl.base.messages import list_names
from mpidl.base.patches.private import finish_lazy_layer
from mpidl.base.usercode.module_call import ModuleCall
from mpidl.errors import ConfigError
from mpidl.nn.module_interface import TrialRequest
from mpidl.nn.specs import Shape


def _create_lazy(tried: TrialInput, module: torch.nn.Module) -> None:
    """Create lazy parameters on the CPU; if possible, with a pass that no run setting affects."""
    try:
        replace(tried, settings=PassSettings()).first_pass(module)
    except Exception:
        replace(tried, settings=replace(tried.settings, device=PROCESSORS)).first_pass(module)


def _size_lazy(tried: TrialInput, shapes: Mapping[str, Shape], module: torch.nn.Module) -> None:
    """Create lazy tensors for a checkpoint's values, even if made-up samples fail."""
    with suppress(Exception):  # a pass also sets attributes such as `in_features`
        _create_lazy(tried, module)
    for name, tensor in named_tensors(module).items():
        if is_lazy(tensor):
            tensor.materialize(shapes[name])
            tensor.detach().zero_()
    for layer in module.modules():
        finish_lazy_layer(layer)


class ModuleBlueprint:
    """Constructs a user's module, and inspects it by running test passes on other instances.

    A large module is constructed only once. Its test passes run on that instance and are undone.

    Args:
        make: Returns a new module.
        title: Name of the module in messages.

    Attributes:
        module: The instance to train, constructed with `seed`.
        is_reused: Whether the test passes run on `module` itself.
        sizes: The shapes that the layer has declared for the module's tensors, by name.
        device: The device of the test passes.
        precision: The precision of the test passes, if the module is known to run in PyTorch.
        trials: The results of the test passes, by the shape of a sample.
        recalled: The checkpoint's record that has replaced the first test passes, if any.
        unstable: Entries that differ between two constructions with the same seed.
        ignores_samples: Whether training passes change the module's state, but only in ways that do
            not depend on the samples, as with a counter.
        sample_state: The state that training passes are known to change according to the samples.
    """

    def __init__(self, make: Callable[[], Any], title: str, arguments: Arguments) -> None:
        self.factory = ModuleFactory(make)
        self.title = title
        self.arguments = arguments
        self.seed = self.factory.options.seed
        is_paged = self.factory.pager is not None
        keep_memory(KEPT_IF_SHARDED if is_paged or self.factory.options.shards_gradients else KEPT)
        self.module = self.factory.create(self.seed)
        if not (is_paged or is_large(self.module)):
            keep_memory(KEPT)
        self.is_reused = not self.factory.options.conservative and is_large_and_new(self.module)
        self.sizes: dict[str, Shape] = {}
        self.device = PROCESSORS
        self.precision = ""
        self._samples = min(SAMPLES, self.factory.options.samples)
        # Only training passes show whether a run has converted a module from float64.
        is_double = any(each.dtype == torch.float64 for each in named_tensors(self.module).values())
        self._only_evaluates = self.factory.options.only_evaluates and not is_double
        if self.factory.options.only_evaluates and is_double:
            self._samples = SAMPLES
        self.trials: dict[Shape, ModuleTrial] = {}
        self.recalled: ModuleCall | None = None
        self.unstable: frozenset[Path] = frozenset()
        self.ignores_samples = False
        self.sample_state: tuple[str, ...] = ()
        self._unseeded: list[str] = []
        self._overlapping: list[str] = []
        self._aliases: list[str] = []
        self.request = TrialRequest()

    def set_request(self, request: TrialRequest) -> None:
        """Set the interface of the module, before its first test pass."""
        self.request = request
        interface = request.interface
        structure = interface.outputs.structure if interface.outputs else None
        self.arguments = replace(
            self.arguments,
            scalars=interface.scalars,
            needs_samples=interface.needs_samples,
            packer=OutputPacker(structure) if request.packs else None,
        )

    def record(self, trial: ModuleTrial, outputs: int) -> ModuleCall:
        """Return a checkpoint's record of the first trial."""
        call = record_trial(trial, outputs, is_converted=self.factory.cast == torch.float32)
        if self.factory.is_lazy and self.arguments.needs_samples:
            shapes = {name: tuple(t.shape) for name, t in named_tensors(self.module).items()}
            call = structs.replace(call, lazy_shapes=shapes)
        return call

    def construct(self, seed: int) -> Any:
        """Construct a new instance, and check that its tensors have the declared `sizes`."""
        module = self.factory.create(seed)
        sizes = {name: stored_shape(tensor) for name, tensor in flat_tensors(module).items()}
        for name in {**self.sizes, **sizes}:
            if self.sizes.get(name) != sizes.get(name):
                raise ConfigError(
                    f"the parameter {name} must have the same shape whenever the module is "
                    f"constructed, but had {self.sizes.get(name)} and then {sizes.get(name)}",
                    where=self.title,
                    setting="model.name",
                    remedy="let __init__ make the same parameters each time: no random sizes",
                )
        return module

    def trial(self, shape: Shape) -> ModuleTrial:
        """Return the results of test passes on samples of this shape.

        Raises:
            ConfigError: The module fails on such samples.
        """
        self.factory.options.spare = None
        if shape not in self.trials:
            is_first = not self.trials
            self.trials[shape] = self._first_trial(shape) if is_first else self._try(shape)
            if self.device.kind != "cpu":
                gc.collect()  # free the disposable instances before the flat buffers are allocated
        return self.trials[shape]

    def training_trial(self, shape: Shape) -> ModuleTrial:
        """Return the results of `trial`, with training passes even for inference."""
        if self._only_evaluates and self.recalled is None:
            self._only_evaluates = False
            self.trials[shape] = self._try(shape)
        return self.trial(shape)

    @contextmanager
    def disposable(self, module: Any = None) -> Iterator[Any]:
        """Yield `module`, or else an instance in its initial state, for test passes.

        Before training, the weights are changed as if by training. Otherwise state that follows
        them, such as an EMA teacher or the power iteration of spectral norm, would seem constant.
        """
        factory = self.factory
        factory.options.spare = None
        with ExitStack() as stack:
            if module is None:
                module = stack.enter_context(self._lend()) if self.is_reused else factory.create(0)
            separate(module, factory.shared)
            is_changed = factory.pager is None and (factory.options.trains or not self.is_reused)
            # A reused module keeps its original values too, so each change costs memory.
            frozen = factory.select_frozen(module) if self.is_reused else ()
            for weight in module.parameters() if is_changed else ():
                is_trained = weight.requires_grad and id(weight) not in frozen
                if is_trained and not is_lazy(weight) and weight.layout == torch.strided:
                    weight.data = weight.data * (1 + weight.data.sin() / 16)
            yield module

    @contextmanager
    def disposable_passes(
        self, trial: ModuleTrial
    ) -> Iterator[tuple[torch.nn.Module, Callable[[int], object]]]:
        """Yield an instance, and a function that runs a training pass on so many samples."""
        with self.disposable() as module, self._trying(module), self.device.seeded(0, exact=True):
            yield module, partial(trial.input.call, module.train(), 0)

    @contextmanager
    def _lend(self) -> Iterator[Any]:
        """Yield `module` and restore it afterward. If that is impossible, construct it again."""
        module, pager = self.module, self.factory.pager
        parameters = list(module.parameters())
        with self.factory.trying(module) if pager else discarding_gradients(module):
            values = [tensor.data for tensor in parameters]
            buffers = [(b, b.data) for b in module.buffers() if b.layout == torch.strided]
            for buffer, value in buffers:  # its memory may belong to an array of the program
                buffer.data = value.clone()
            trainable = {id(tensor) for tensor in parameters if tensor.requires_grad}
            attributes = Attributes(module, trainable, summarized=parameters)
            undo = ModuleUndo(module, attributes, lambda: trainable)
            yield module
            module.zero_grad()
            for tensor, value in zip(parameters, values, strict=True):
                tensor.data = value
            if self.device.kind != "cpu":
                move_module(module, "cpu")
            is_restored = undo.restore()
            for buffer, value in buffers:
                buffer.data = value
        if not is_restored or (pager is not None and pager.changes_parameters):
            self.module = self.factory.create(self.seed)

    def _try(self, shape: Shape, module: Any = None) -> ModuleTrial:
        passes = EvaluationPasses if self._only_evaluates else TrialPasses
        try:
            with self.disposable(module) as module, self._trying(module) as settings:
                stored = self.request.samples
                trial = try_module(
                    module, shape, self.arguments, self.title, settings, passes, stored
                )
                if stored is None or self.trials:
                    return trial
                return TrialReview(module, trial, self.request).run(self.arguments)
        except ConfigError:
            if self._samples == SAMPLES:
                raise
        # Some layouts give a rank more samples than its even share, and may never give it one.
        self._samples = SAMPLES
        if self.is_reused:  # the failed passes were not undone
            self.module = self.factory.create(self.seed)
        return self._try(shape)

    @contextmanager
    def _trying(self, module: Any) -> Iterator[PassSettings]:
        """Move a disposable instance to the device, and yield the settings of its test passes."""
        device = self.device
        pager = self.factory.pager
        has_half = any(tensor.dtype in HALF for tensor in module.parameters())
        precision = self.precision or (self.factory.options.precision if has_half else "float32")
        with device.working(), device.keeping_weights(), ExitStack() as stack:
            if device.kind != "cpu":
                if pager is not None:
                    stack.enter_context(pager.on_device(module, device.kind))
                move_module(module, device.kind)
            with self.factory.trying(module):
                plain = filter(is_plain_parameter, module.parameters())
                is_sharded = pager is not None and pager.is_large(plain)
                yield PassSettings(device, precision, self._samples, is_sharded)

    def _first_trial(self, shape: Shape) -> ModuleTrial:
        factory = self.factory
        with factory.trying(self.module):  # a sharded parameter hides its class otherwise
            self._overlapping = overlapping_tensors(self.module)
            self._aliases = find_aliased_parameters(self.module)
        call = factory.options.call
        if call is not None and call.shape == shape:
            trial = self._recall(call)
        else:
            trial = self._find_call(shape)
        self.arguments = trial.input.arguments
        factory.first_pass = partial(_create_lazy, trial.input)
        if self.recalled and self.recalled.lazy_shapes:
            factory.first_pass = partial(_size_lazy, trial.input, self.recalled.lazy_shapes)
        if factory.cast or factory.is_lazy or any(map(is_buffer, factory.shared)):
            self.module = factory.create(self.seed)
        if factory.options.only_evaluates:
            return trial
        if trial.effects.advancing and not trial.input.takes_ids:  # made-up ids are all equal
            dependent = self._find_sample_state(trial)
            self.ignores_samples, self.sample_state = dependent == (), dependent or ()
        return trial

    def _find_call(self, shape: Shape) -> ModuleTrial:
        """Run the first test passes, with the module's own dtypes or else in float32."""
        try:
            return self._try(shape, None if self.is_reused else self._construct_twin())
        except ConfigError as error:
            if self._only_evaluates:
                raise  # the caller repeats the trial of the training run
            self.is_reused = False  # the failed passes were not undone
            return self._try_in_float32(shape, error)

    def _recall(self, call: ModuleCall) -> ModuleTrial:
        """Return the trial of the training run.

        Raises:
            ConfigError: The module fails in another precision, or with sharded weights.
        """
        if call.is_converted:
            self.factory.cast = torch.float32
            self.is_reused = False
            self.module = self.factory.create(self.seed)
        twin = None if self.is_reused else self._construct_twin()
        self.recalled = call
        if call.precision == (self.precision or "float32") and self.factory.pager is None:
            return recall_trial(call, self.arguments, PassSettings(self.device, call.precision, 1))
        # Training has not shown that the module runs under these conditions.
        with self.disposable(twin) as module, self._trying(module) as settings:
            trial = recall_trial(call, self.arguments, settings)
            try:
                with self.device.seeded(0), torch.set_grad_enabled(call.needs_autograd):
                    trial.input.call(module.eval())
            except Exception as error:  # `build_for_inference` then searches for another call
                if self.arguments.needs_samples and not may_concern_dtypes(error):
                    return trial  # only real samples can show whether it runs
                what = f"the module cannot be called as in training: {error}"
                raise ConfigError(what, where=self.title, remedy="run its trial") from error
        return trial

    def _find_sample_state(self, trial: ModuleTrial) -> tuple[str, ...] | None:
        """Return the state whose updates depend on the data; None if that is unknown.

        Two instances are trained on batches of different values and sizes, and their states are
        compared.
        """
        for smaller in (1, SAMPLES) if self.factory.options.samples <= SAMPLES else (SAMPLES,):
            # Two sizes are needed even if a micro-batch has one sample.
            is_tight = smaller == self.factory.options.samples == 1
            first = self._record_passes(trial, 0, smaller, saves=True)
            second = self._record_passes(trial, 1, smaller + 1, saves=not is_tight)
            if first is not None and second is not None:
                changed = set(map(display_name, differing(first, second)))
                return tuple(name for name in trial.effects.advancing if name in changed)
        return None

    def _record_passes(
        self, trial: ModuleTrial, seed: int, samples: int, *, saves: bool
    ) -> Records | None:
        """Return the state of a new instance after two training passes, or None if they fail.

        Args:
            saves: Whether autograd keeps the activations.
        """
        records = None
        dropping = torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda _: None)
        instance = self._lend() if self.is_reused else nullcontext(self.factory.create(0))
        with instance as module, suppress(Exception):
            separate(module, self.factory.shared)
            with self._trying(module), nullcontext() if saves else dropping:
                with self.device.seeded(seed, exact=True), torch.enable_grad():
                    for number in range(2):
                        trial.input.call(module.train(), 2 * seed + number, samples)
                trainable = {id(p) for p in module.parameters() if p.requires_grad}
                records = Attributes(module, trainable, None, module.parameters()).initial
        return records

    def _try_in_float32(self, shape: Shape, error: ConfigError) -> ModuleTrial:
        """Repeat the test passes in float32, after they failed with the module's own dtypes."""
        tensors = named_tensors(self.module).values()
        if any(tensor.is_floating_point() and tensor.dtype != torch.float32 for tensor in tensors):
            self.factory.cast = torch.float32
            try:
                return self._try(shape)
            except ConfigError:
                self.factory.cast = None
        raise error

    def _construct_twin(self) -> Any:
        """Construct a second instance, record what it shares with `module`, and return it."""
        factory = self.factory
        twin = factory.create(self.seed)
        if share_parts(self.module, twin):
            factory.copies = True
            self.module, twin = factory.create(self.seed), factory.create(self.seed)
        self._compare(self.module, twin)
        factory.shared = shared_paths(self.module, twin)
        return twin

    def find_unstable(self) -> None:
        """Set `unstable` for a module that was constructed once, using two new instances."""
        self._compare(self.factory.create(self.seed), self.factory.create(self.seed))

    def _compare(self, first: Any, second: Any) -> None:
        """Record the attributes that differ between two instances with the same seed."""
        with self.factory.trying(second):
            entries = unstable_paths(first, second)
        self.unstable = frozenset(entries)
        self._unseeded = [display_name(p) for p, value in entries.items() if is_mutable(value)]

    def check_new_run(self) -> None:
        """Raise `ConfigError` if the module would train another function than in plain PyTorch."""
        changing = {name for trial in self.trials.values() for name in trial.effects.written}
        if aliases := self._aliases or [name for name in self._overlapping if name in changing]:
            raise ConfigError(
                f"{list_names(aliases)} share memory with a parameter or a changing buffer in "
                "__init__, but would not follow it in training",
                where=self.title,
                setting="model.name",
                remedy="assign the same Parameter object to tie weights, take views in forward, or "
                "call .clone()",
            )
        for names in filter(None, (trial.ambiguous_scalars for trial in self.trials.values())):
            raise ConfigError(
                f"forward gets {', '.join(names)} with the shape (n, 1), and computes other "
                "outputs than with a DataLoader's (n,)",
                where=self.title,
                setting="model.name",
                remedy="call .reshape(-1) or .reshape(-1, 1) on each",
            )

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each difference from training the module in plain PyTorch."""
        if self.factory.converted and self.factory.cast != torch.float64:
            reason = (
                "the module does not run with its own dtypes; give the operands of each operation "
                "one dtype to keep float64, or frozen parameters in 16 bits"
                if self.factory.cast
                else "trainable parameters are stored in float32 or float64; train.precision = "
                '"bfloat16" computes in 16 bits'
            )
            yield f"{list_names(self.factory.converted)} converted to float32: {reason}"
        for trial in self.trials.values():
            yield from trial.doubts
        if self._unseeded:
            yield (
                f"__init__ gives {list_names(self._unseeded)} other values each time, probably "
                "from an unseeded generator. All ranks use the values of rank 0 and checkpoints "
                "hold them, but train.seed does not reproduce the run"
            )
        if self._overlapping:
            yield (
                f"{list_names(self._overlapping)} share memory with another parameter or buffer "
                "in __init__, but not in training; assign the same Parameter object to tie "
                "weights, take views in forward, or call .clone()"
            )
        if not all(trial.is_repeatable for trial in self.trials.values()):
            yield (
                "forward gives different outputs for the same batch and seeds, so a resumed run "
                "is not exact; keep state and generators in attributes of the module, not in "
                "global variables or closures"
            )
