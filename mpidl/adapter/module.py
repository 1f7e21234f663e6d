"""A PyTorch module wrapped as a layer, with autograd as its backward pass.

Its parameters are views of the flat buffer. Gradients are written there one by one, so that their
all-reduce overlaps with the rest of the backward pass.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.adapter.batch_norm import (
    NormComparison,
    NormReduction,
    batch_norms,
    release_batch_norm,
    synchronize_batch_norm,
    synchronized_pass,
)
from mpidl.adapter.binding import ParameterBinding, is_trainable
from mpidl.adapter.binding.gradients import Ready
from mpidl.adapter.compiler import compile_module
from mpidl.adapter.device import PRECISIONS, Seeding, device_of, follow_threads
from mpidl.adapter.external import ExternalWeights
from mpidl.adapter.lightning.classes import defines
from mpidl.adapter.memory import trim_heap
from mpidl.adapter.module_pass import ModulePass
from mpidl.adapter.norm_calls import reject_scripted_norms
from mpidl.adapter.norm_references import find_norm_references
from mpidl.adapter.sharded.binding import ReadOnlyBinding, ShardedBinding
from mpidl.adapter.state import BufferState, stored, stored_shape
from mpidl.adapter.tensors import FLOAT, Arguments, from_numpy, to_array, to_tensor
from mpidl.adapter.tracking import failures
from mpidl.adapter.tracking.attributes import Attributes, Change, decode_state, export_state
from mpidl.adapter.tracking.blueprint import ModuleBlueprint
from mpidl.adapter.tracking.effects import find_eval_parts, keep_in_eval_mode
from mpidl.adapter.tracking.factory import WIDE, flat_tensors, move_module
from mpidl.adapter.tracking.own_generators import (
    list_generators,
    seeding_generators,
)
from mpidl.adapter.tracking.undo import ModuleUndo
from mpidl.adapter.trial import ModuleTrial
from mpidl.backend import Array, Ops
from mpidl.base.usercode.generators import Generators
from mpidl.base.usercode.module_call import ModuleCall
from mpidl.base.usercode.python_state import Export, PythonState
from mpidl.errors import FrozenWeightsError, MpidlError
from mpidl.nn.frozen import ModuleParameter
from mpidl.nn.layer import Backward, Layer, Runtime, Shape
from mpidl.nn.module_interface import TrialRequest
from mpidl.nn.parameters import FlatParameters
from mpidl.nn.specs import Bound, ParameterSpec

_NOTHING = nullcontext()


class TorchModule(Layer, PythonState):
    """A layer that runs a PyTorch module.

    The layer goes through these states:

    1. Unbound: the module owns its tensors, and test passes find its shapes and side effects.
    2. Bound, after `bind`: its parameters are views of the flat buffer. Another seed or a
       checkpoint may still replace the instance (`_attach`).
    3. Dirty, from a forward pass until no backward pass is pending: its buffers are newer than the
       flat state. They are stored only then, because autograd may still read them.

    Args:
        make: Returns a new module. Its random initial parameters follow from the seed of the run.
        arguments: The calling convention of the module.
        synchronized: Use synchronized batch norm, with statistics over all ranks.
        compile: Compile the module with torch.compile.

    Attributes:
        unused: Parameters that do not affect the outputs.
        input_dtype: The dtype in which the module takes a batch.
        is_constructed_once: Whether the module is large, so that test passes reuse its instance.
        eval_parts: See `Conventions`, also for `seeded_generators`.
        initial_eval_parts: The submodules that the constructor has put into eval mode.
    """

    kind = "torch"
    autocasts = True
    reports_gradients = True
    blueprint_type = ModuleBlueprint
    phases = 0  # the number of optimizers of `configure_optimizers`, once it is known
    eval_parts: tuple[str, ...] = ()
    seeded_generators: tuple[str, ...] = ()
    _seen_modes: frozenset[bool] = frozenset()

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
        follow_threads()
        self.title = title
        self._blueprint = self.blueprint_type(make, title, arguments or Arguments())
        self.initial_eval_parts = find_eval_parts(self.module)  # before any test pass
        self._initial: dict[str, Any] = {}  # drawn, but not asked for yet
        self._initial_seed = 0
        self._reduction = NormReduction()
        self._compile = compile
        self._synchronized = synchronized
        self._is_bound = False
        self._external: ExternalWeights | None = None
        self._constants: tuple[Change, ...] | None = None  # see `SavedState`
        self.is_constructed_once = self._blueprint.is_reused
        self._binding: ParameterBinding
        self.unused: tuple[str, ...] = ()
        self.has_batch_statistics = any(True for _ in batch_norms(self.module))
        self.needs_collective = synchronized and self.has_batch_statistics

    @property
    def module(self) -> Any:
        """Return the module. Initializing or loading the model may replace the instance."""
        return self._blueprint.module

    @property
    def arguments(self) -> Arguments:
        """Return the calling convention of the module."""
        return self._blueprint.arguments

    def new_module(self, *, other_seed: bool = False) -> Any:
        """Return a new instance of the module that is not bound to the flat buffers.

        It is constructed with the same seed as `module`, and so has the same random constants,
        unless `other_seed` is set.
        """
        return self._blueprint.factory.create_whole(self._blueprint.seed + other_seed)

    @property
    def has_optimizers(self) -> bool:
        """Whether the run uses the module's `configure_optimizers`.

        If the module has a `training_step` but the run uses a built-in task instead, both
        `training_step` and `configure_optimizers` are ignored.
        """
        module = self.module
        return defines(module, "configure_optimizers") and not defines(module, "training_step")

    def configure_optimizers(self) -> Any:
        """Call the module's `configure_optimizers`."""
        return self.module.configure_optimizers()

    # --- shapes and parameters ---
    def output_shape(self, shape: Shape) -> Shape:
        return self._try(shape).output

    def activation_elements(self, shape: Shape) -> int:
        return self._try(shape).kept

    def flops(self, shape: Shape) -> float:
        return self._try(shape).flops

    def parameter_dtype(self, shape: Shape) -> np.dtype[Any]:
        """Return float64 if the module has any double-precision parameter, else float32."""
        self._try(shape)
        is_wide = any(parameter.dtype in WIDE for parameter in self.module.parameters())
        if is_wide:
            return np.dtype(np.float64)
        return np.dtype(np.float32)

    def try_on_device(self, ops: Ops, precision: str = "") -> None:
        """Give the test passes the device and the precision of a step, which kernels may need."""
        self._blueprint.device = device_of(ops)
        self._blueprint.precision = precision

    def try_with(self, request: TrialRequest) -> None:
        """Give the test passes an interface, and access to real samples."""
        self._blueprint.set_request(request)

    @property
    def trial_request(self) -> TrialRequest:
        """Return the argument of the latest call of `try_with`."""
        return self._blueprint.request

    def _try(self, shape: Shape) -> ModuleTrial:
        is_first = not self._blueprint.trials
        trial = self._blueprint.trial(shape)
        if is_first:
            self._trial = trial
            self.recalled = self._blueprint.recalled
            self.takes_ids, self.unused = trial.input.takes_ids, trial.unused
            self.input_dtype = getattr(torch, trial.input.dtype)
            self.field_shapes, dtypes = self.arguments.fields, self.arguments.dtypes
            self.field_dtypes = {name: dtype for name, dtype in dtypes.items() if dtype != FLOAT}
            self.advancing, self.harmless = trial.effects.advancing, trial.effects.harmless
            self.evaluation_error = trial.evaluation_error
            self.output_bounds = np.array([Bound.NONE]) if trial.bounds is None else trial.bounds
            self.needs_scalars = trial.needs_scalars
            self.example_outputs = trial.example
            self.counts_passes = self._blueprint.ignores_samples
            self.is_reproducible = not self._blueprint.unstable
            self.has_batch_statistics |= trial.has_batch_statistics
            has_norm = self.has_batch_statistics or find_norm_references(self.module).may_train
            self.needs_collective = self._synchronized and has_norm
        return trial

    def describe_call(self) -> ModuleCall | None:
        if not self.requested_outputs:  # a custom step calls the module itself
            return None
        return self._blueprint.record(self._trial, self.requested_outputs)

    def find_harmless(self) -> frozenset[str]:
        """Return `harmless` as training passes show it, which inference has not run."""
        return self._blueprint.training_trial(next(iter(self._blueprint.trials))).effects.harmless

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        tensors = flat_tensors(self.module)
        sizes = self._blueprint.sizes = {name: stored_shape(t) for name, t in tensors.items()}
        external = self._blueprint.factory.find_external(self.module)
        aliases: dict[int, list[str]] = {}
        for name, parameter in self.module.named_parameters(remove_duplicate=False):
            aliases.setdefault(id(parameter), []).append(name)
        return [
            ModuleParameter(
                name,
                sizes[name],
                trainable=is_trainable(tensor) and name not in external,
                external=name in external,
                on_demand=self._sharding_obstacle == "",
                draw=partial(self._draw, name),
                module_names=(tuple(aliases.get(id(tensor), [name])),),
            )
            for name, tensor in tensors.items()
        ]

    @cached_property
    def _sharding_obstacle(self) -> str | None:
        """Return why ZeRO stage 3 cannot shard the module, "" if it can, or None if not needed."""
        factory, module = self._blueprint.factory, self.module
        if (pager := factory.pager) is None or factory.options.shards_all:
            return None
        trainable = [tensor for tensor in module.parameters() if tensor.requires_grad]
        if not pager.is_large([*trainable, *factory.find_external(module).values()]):
            return None
        if self._compile:
            return "model.compile is set"
        return pager.find_obstacle(module)

    def _draw(self, name: str, seed: int) -> NDArray[Any]:
        """Return the initial value of a parameter or buffer in a run with this seed."""
        pager = self._blueprint.factory.pager
        if name not in self._initial or seed != self._initial_seed:
            module = self._blueprint.construct(seed)
            self._take_initial(module, seed)
            # Constants outside the flat buffers may be derived from those inside.
            if self._is_bound and (seed != self._blueprint.seed or not self.is_reproducible):
                self._attach(module, seed)
        tensor = self._initial.pop(name)
        if pager:
            tensor = pager.read(tensor)
        return stored(tensor)

    def _take_initial(self, module: Any, seed: int) -> None:
        """Keep the values of a new instance for `_draw`, and set the external parameters."""
        pager = self._blueprint.factory.pager
        paged = pager.release(module, self._device.kind) if pager else {}
        self._initial = {key: t.detach() for key, t in flat_tensors(module).items()} | paged
        self._initial_seed = seed
        paged.clear()
        if self._external is not None:
            with self._device.working():
                self._external.take(self._initial, pager.read if pager else None)

    def forget_initial(self) -> None:
        self._initial = {}
        trim_heap()

    def adopt(self, tensors: Mapping[str, NDArray[Any]]) -> Mapping[str, NDArray[Any]]:
        """Rename the tensors of the module's `state_dict` to the model's parameter names.

        If `tensors` has any name that is not in the `state_dict`, it is returned unchanged.
        """
        if not tensors.keys() <= self.module.state_dict().keys():
            return tensors
        flat = flat_tensors(self.module)
        adopted = {}
        for name in [name for name in tensors if name in flat]:
            tensor = from_numpy(tensors[name])
            adopted[f"{self.name}.{name}"] = stored(tensor)
            buffer = self._state.buffers.get(f"{self.name}.{name}")
            if buffer is not None and buffer.is_rounded and tensor.shape == flat[name].shape:
                flat[name].copy_(tensor)  # with the digits that the flat state lacks
        return adopted

    # --- binding ---
    def bind(self, ops: Ops, parameters: FlatParameters, runtime: Runtime) -> None:
        super().bind(ops, parameters, runtime)
        self._device = device_of(ops)
        self._dtype = getattr(torch, parameters.dtype.name)
        module, blueprint = self.module, self._blueprint
        if parameters.dtype != self.parameter_dtype(self._trial.input.shape):
            blueprint.factory.cast = self._dtype  # as the model's author has asked for
            if not self.takes_ids:
                self.input_dtype = self._dtype
            module = blueprint.construct(blueprint.seed)
        self.is_constructed_once, blueprint.is_reused = blueprint.is_reused, False
        options, pager = blueprint.factory.options, blueprint.factory.pager
        named = module.named_parameters()
        if frozen := {n: p for n, p in named if parameters.is_external(f"{self.name}.{n}")}:
            requests = None
            if pager is not None and (parameters.on_demand or options.shards_all):
                requests = pager.requests
            self._external = ExternalWeights(frozen, f"{self.name}.", self._device, requests)
            parameters.external = self._external
        self._take_initial(module, blueprint.seed)
        if not (self.is_constructed_once and options.trains):
            self._initial = {}
        self._attach(module, blueprint.seed)
        self._is_bound = True
        if self.is_constructed_once:
            trim_heap()  # the module's own tensors, before the flat buffers are filled

    def _attach(self, module: Any, seed: int) -> None:
        """Make `module` the instance that this layer runs, and bind it to the flat buffers."""
        self._blueprint.module, self._blueprint.seed = module, seed
        names = {path: f"{self.name}.{path}" for path in flat_tensors(module)}
        slots, is_external = self.parameters.state_slots, self.parameters.is_external
        state = {p: name for p, name in names.items() if name in slots and not is_external(name)}
        with self._device.working(), self._device.keeping_weights():
            if (pager := self._blueprint.factory.pager) is not None:
                pager.release(module, self._device.kind)
            if self._device.kind != "cpu":
                self._drop_stored_values(module, names)
            if self._external is None:
                move_module(module, self._device.kind)
            else:
                self._external.attach(module)
            place = self.name, self.parameters, self._device
            if self._is_bound:
                self._binding.rebind(module)
            elif pager is not None and self.parameters.on_demand:
                self._binding = ShardedBinding(module, *place, pager.requests)
            elif self._external and self._blueprint.factory.options.shards_all:
                self._binding = ReadOnlyBinding(module, *place)
            else:
                self._binding = ParameterBinding(module, *place)
            self._binding.is_compiled = self._compile
            resized = self._trial.effects.resized
            self._state = BufferState(module, state, self.parameters, self._device, resized)
            self._attributes = Attributes(module, self._stored_ids(), self._device.kind)
        self._attributes.unstable = self._blueprint.unstable
        self._run = module
        if self._compile:
            self._run = compile_module(module, self.title)
        self._pending: weakref.WeakSet[ModulePass] = weakref.WeakSet()
        self._is_dirty = False  # the module's buffers may be newer than the flat state
        self._is_registered = False
        self._mode: bool | None = None
        self._generators: Generators | None = None

    def _drop_stored_values(self, module: Any, names: Collection[str]) -> None:
        """Replace the parameters that will be views of the flat buffers, instead of moving them."""
        for name, tensor in module.named_parameters():
            if name in names and tensor.dtype == self._dtype and type(tensor) is torch.nn.Parameter:
                tensor.data = tensor.new_zeros((), device=self._device.kind).expand(tensor.shape)

    def _stored_ids(self) -> set[int]:
        """Return the ids of the tensors that the flat buffers hold, or that are external."""
        named, slots = self.module.named_parameters(), self.parameters.slots
        stored = self._state.stored_ids() | {id(p) for n, p in named if f"{self.name}.{n}" in slots}
        if self._external:
            stored.update(map(id, self._external.parameters.values()))
        return stored

    def refresh(self) -> None:
        """Update the module's tensors with the current values in the model's flat buffers."""
        self._binding.before_forward()
        self._refresh_buffers()

    def _refresh_buffers(self) -> None:
        if self._is_dirty:
            self._commit()
        else:
            self._state.load()

    def _commit(self) -> None:
        """Write the module's buffers to the flat state, unless a backward pass is pending."""
        if not self._pending:
            self._state.store()
            self._is_dirty = False

    # --- state outside the flat buffers ---
    def select_seed(self, seed: int) -> None:
        if seed != self._blueprint.seed:
            self._attach(self._blueprint.construct(seed), seed)

    def summarize_construction(self) -> int:
        self._constants = ()  # the comparison of the ranks finds unseeded values
        if self.is_constructed_once:
            return self._attributes.checksum()
        return 0

    def compare_constructions(self) -> None:
        if self.is_constructed_once:
            self._blueprint.find_unstable()
            self._attributes.unstable = self._blueprint.unstable
            self.is_reproducible = not self._blueprint.unstable

    def begin_trial(self) -> Callable[[], None]:
        """Run uncompiled until the returned function replaces the module with a new instance.

        A compiled module would specialize on the shapes of the test passes. A new instance also
        resets the state that cannot be saved, such as iterators and hooks. A large module is kept
        if it can be restored.
        """
        saved, compiles, seed = self.export_state().data, self._compile, self._blueprint.seed
        self._run, self._compile = self.module, False
        undo = ModuleUndo(self.module, self._attributes, self._stored_ids)

        def restore() -> None:
            self._compile, self.has_trained = compiles, False
            self._binding.release()
            with self._device.working():
                if self._external is not None:
                    self._external.check()
                self._state.reclaim()
                is_restored = self.is_constructed_once and undo.restore()
            if is_restored:
                self._attach(self.module, seed)
            else:
                self._attach(self._blueprint.construct(seed), seed)
            self.import_state(saved)

        return restore

    def export_state(self, source: Any = None) -> Export:
        """Serialize the Python attributes of the module, or of `source`, another instance of it."""
        with self._device.working():
            if source is None:
                changes = self._attributes.changes(self._stored_ids())
            else:
                flat, rounded = flat_tensors(source), self._state.rounded_names()
                exact = {id(t) for name, t in flat.items() if f"{self.name}.{name}" not in rounded}
                changes = self._attributes.changes(exact, source)
        constants = self._constants
        if constants is None and self.is_constructed_once:
            constants = self._attributes.small_arrays()
        return export_state(self._attributes, changes, self._blueprint.seed, constants or ())

    def import_state(self, data: bytes) -> None:
        saved = decode_state(data, self.title)
        self.select_seed(saved.seed)
        attributes, self._constants = self._attributes, saved.constants
        is_other = any(attributes.initial.get(c.path) != c.record for c in saved.constants)
        if is_other and not attributes.unstable:  # they are unseeded, or the code has changed
            self.compare_constructions()
        unseeded = [change for change in saved.constants if change.path in attributes.unstable]
        with self._device.working():
            self._state.reclaim()
            attributes.restore([*unseeded, *saved.changes], self._stored_ids())
        self._is_dirty, self._generators = False, None

    def save_state(self) -> Callable[[], None]:
        """Save the module's buffers and attributes, and return a function that restores them."""
        with self._device.working():
            self._refresh_buffers()
            changes = self._attributes.changes(self._stored_ids())
        statistics = self.parameters.statistics
        saved = statistics.copy()
        changes = [change for change in changes if self._attributes.is_restorable(change)]

        def restore() -> None:
            self.discard_passes()
            with self._device.working():
                self._state.reclaim()
                self._attributes.restore(changes, self._stored_ids())
            statistics[...] = saved

        return restore

    def discard_passes(self) -> None:
        """Drop the pending forward passes without running their backward passes."""
        self._pending.clear()
        with self._device.working():
            self._commit()

    def is_averaged(self, name: str) -> bool:
        buffer = self._state.buffers[name]
        return not buffer.is_integer and not buffer.is_rounded

    def warnings(self, ranks: int) -> Iterator[str]:
        yield from self._blueprint.warnings()
        if self._sharding_obstacle is not None and not self.parameters.on_demand:
            reason = self._sharding_obstacle or "the model has parameters outside it"
            yield f"ZeRO stage 3 gathers the whole module on each rank, because {reason}"
        if self._dtype == torch.float64 and self.runtime.precision in PRECISIONS:
            yield "train.precision has no effect on float64 tensors"

    # --- passes ---
    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        this = ModulePass(
            self._device.seeded(*self.runtime.key, self.number), self.title, not len(x)
        )
        with self._device.working(), self._binding.gathering():
            batch = x
            if this.absent:
                batch = self._trial.input.make_placeholder(x, self.ops)
            # A module that keeps its input would see the next batch in the same memory.
            copy = self._trial.effects.has_changes
            inputs = self.arguments.tensors(batch, self.input_dtype, self._device, copy=copy)
            if train and self.needs_input_gradient:
                inputs.requires_grad_()
            call = partial(self.arguments.call, self._run, inputs)
            self._reduction.calls.begin_batch(len(x))
            self._run_forward(this, call, "the forward pass", train=train)
            y = self._to_array(this.result)
        if self.recalled is not None and self.arguments.needs_samples:
            self._trial.check_untried_output(x, y, self.title)
        if this.absent:
            y = y[:0]
        return y, partial(self._propagate, this, inputs)

    def _propagate(self, this: ModulePass, inputs: Any, dy: Array) -> Array | None:
        """Run the backward pass from the gradient of the outputs."""
        outputs = this.result
        with self._device.working():
            if this.absent:  # the pass still runs, because other ranks wait in its collectives
                slope = torch.zeros_like(outputs)
            else:
                slope = to_tensor(dy, self._device)
            roots = [outputs] if outputs.requires_grad else []
            self.backward(this, roots, [slope.to(outputs.dtype)], self.runtime.ready)
            if not self.needs_input_gradient:
                return None
            gradient = inputs.grad
            if gradient is None:  # the outputs do not depend on the inputs
                gradient = torch.zeros_like(inputs)
            dx = self._to_array(gradient)
        if this.absent:
            return dx[:0]
        return dx

    def _run_forward(
        self, this: ModulePass, call: Callable[[], Any], part: str, *, train: bool
    ) -> None:
        """Run `call()` as a forward pass, and store its return value in `this.result`.

        Args:
            part: Names the code in an error message.
        """
        self.refresh()
        if self._external is not None and self._blueprint.factory.options.trains:
            self._external.watch()
        self._binding.begin_pass(train=train, absent=this.absent)
        self._prepare(train)
        self._is_dirty = True
        is_sharded = self.parameters.on_demand or bool(self._external and self._external.sharded)
        try:
            with (
                self._user_code(this, this.seeding, part),
                self._seed_generators(this) if self.seeded_generators else _NOTHING,
                torch.set_grad_enabled(train or self._trial.needs_autograd),
                self._device.autocast(self.runtime.precision, is_sharded=is_sharded),
                self._binding.compiling() if train else _NOTHING,
                self._binding.fetching_rows() if train else _NOTHING,
            ):
                this.result = self._binding.keep(call())
        except BaseException:
            self._binding.after_forward(train=False)
            raise
        self._binding.after_forward(train=train)
        if train:
            self._end_norms("forward")
            self._pending.add(this)
        self._commit()

    def _seed_generators(self, this: ModulePass) -> AbstractContextManager[None]:
        if self._generators is None:
            owned = list_generators(self.module).items()
            self._generators = {n: each for n, each in owned if n in self.seeded_generators}
        return seeding_generators(self._generators, this.seeding.seed or 0)

    def backward(
        self, this: ModulePass, roots: Sequence[Any], slopes: Sequence[Any], ready: Ready | None
    ) -> None:
        """Run the backward pass of `this`, and write the gradients to the flat buffer.

        Args:
            roots: Tensors of the pass that require gradients.
            slopes: The gradient of the objective with respect to each root.
            ready: Called with each range of the flat buffer that is final.
        """
        with self._device.working(), self._binding.gathering():
            self._binding.before_backward(ready, absent=this.absent, roots=roots)
            if roots:
                with self._backward_code(this):
                    torch.autograd.backward(roots, slopes)
            self._binding.after_backward()
            # Not earlier: other ranks may wait in an all-reduce for this rank's unused gradients.
            self._end_norms("backward")
            if self._external is not None:
                self._external.count_pass()
            self._pending.discard(this)
            self._commit()

    def _backward_code(self, this: ModulePass) -> AbstractContextManager[None]:
        seeding = this.seeding.following(python=self._trial.draws_in_backward)
        return self._user_code(this, seeding, "the backward pass")

    def _prepare(self, train: bool) -> None:
        """Set training or evaluation mode, and synchronize batch norm over ranks in training."""
        if self._mode != train or self.module.training != train:
            self._set_mode(train)
        if train and not self.has_trained and self._synchronized and self.runtime._has_replicas:
            reject_scripted_norms(self.module)  # they do not set `needs_collective`
        self.has_trained |= train
        is_shared = train and self.needs_collective and self.runtime.reduce is not None
        if is_shared and not self._is_registered:  # not earlier: it splits compiled graphs
            synchronize_batch_norm(self.module, self._reduction)
            self._binding.cleanup.callback(self._release_batch_norm, self.module)
            self._is_registered = True
        self._reduction.reduce = self._sum if is_shared else None
        self._reduction.compare = self._compare_norms if is_shared else None
        self._reduction.place = getattr(self.runtime.reduce, "place", None)

    def _set_mode(self, train: bool) -> None:
        """Call the module's `train`, and record what an override of it sets on its first call."""
        methods = {type(part).train for part in self.module.modules()}
        is_watched = train not in self._seen_modes and len(methods | {torch.nn.Module.train}) > 1
        if is_watched:
            before = self.export_state().values
            self.module.train(train)
            self.set_by_mode |= set(self.export_state().values.items() - before.items())
        else:
            self.module.train(train)
        keep_in_eval_mode(self.module, self.eval_parts)
        self._mode, self._seen_modes = train, self._seen_modes | {train}

    def _release_batch_norm(self, module: Any) -> None:
        release_batch_norm(module, self._reduction)
        self._is_registered = False

    @contextmanager
    def _user_code(self, this: ModulePass, seeding: Seeding, part: str) -> Iterator[None]:
        """Run user code with seeded generators, and add the failing submodule to its errors."""
        self._reduction.absent, self._reduction.lockstep = this.absent, True
        norms = synchronized_pass(self._reduction) if self._is_registered else _NOTHING
        try:
            with seeding, norms, self._device.keeping_weights():
                yield
        except (Exception, SystemExit) as error:
            if not failures.is_error_of_pass(error):
                raise
            raise self._explain(error, this, part) from error
        finally:
            self._reduction.lockstep = False

    def _explain(self, error: BaseException, this: ModulePass, part: str) -> MpidlError:
        cause = failures.describe_failure(error, self.module)
        has_half = self._external is not None and self._external.has_half
        error_type = MpidlError
        if has_half and failures.may_concern_dtypes(error):
            error_type = FrozenWeightsError
        return error_type(
            f"{part} fails{this.describe_batch()}: {cause}",
            where=this.where,
            setting="model.name",
            remedy="correct the code, or the samples that it cannot process",
        )

    def _to_array(self, tensor: Any) -> Array:
        return to_array(tensor.detach().to(self._dtype), self._device)

    def _sum(self, statistics: Any) -> None:
        """Sum a tensor over the ranks."""
        assert self.runtime.reduce is not None
        self.runtime.reduce(self._device.array(statistics))

    @property
    def _norm_order(self) -> NormComparison | None:
        return getattr(self.runtime.reduce, "order", None)

    def _compare_norms(self, place: str, direction: str) -> None:
        """Raise ConfigError unless all ranks have reached the same place of their passes."""
        self._binding.before_collective()
        if (order := self._norm_order) is not None:
            order.enter(place, direction)

    def _end_norms(self, direction: str) -> None:
        """Raise ConfigError if another rank runs a further batch norm in this training pass."""
        order = self._norm_order
        if self.needs_collective and order is not None and order.checks_end(direction):
            self._compare_norms(f"the end of the {direction} pass", direction)
