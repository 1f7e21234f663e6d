"""Keep the state of PyTorch modules and of a user's loss consistent across ranks and checkpoints.

Ranks update their own state between checkpoints. Before an evaluation or a checkpoint they compare
checksums: floating-point buffers that differ are averaged, and everything else is copied from the
first rank that trains.
"""

from __future__ import annotations

import zlib
from collections.abc import Container, Iterable, Sequence
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.base.usercode.module_call import ModuleCall
from mpidl.base.usercode.python_state import Export, PythonState
from mpidl.collectives import Group, all_reduce, broadcast
from mpidl.collectives.group import share_within_run
from mpidl.comm.context import Context
from mpidl.comm.resources import free_with_run
from mpidl.errors import CheckpointError, ConfigError, FrozenWeightsError
from mpidl.nn import FlatParameters, Loss, Model
from mpidl.nn.frozen import OF_LOSS
from mpidl.optim import RunState
from mpidl.sync.consistency import tensor_checksum

if TYPE_CHECKING:
    from mpidl.adapter.module import TorchModule


class ConstantState:
    """Tracks which frozen parameters are still unchanged, so they need not be saved again.

    A module may write to a parameter that has no gradient, such as an EMA teacher. Parameters that
    its code has accessed for writing are checksummed at every check. The others are checksummed at
    the 1st, 2nd, 4th, 8th, ... check, which finds untracked writes.

    Attributes:
        checksums: Checksums of the unchanged frozen parameters of PyTorch modules, by name.
        changed: Names of the frozen parameters that have changed.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self._parameters = parameters
        self._checks = -1
        self.checksums: dict[str, int] = {}
        self.changed: set[str] = set()

    def start(self, *, again: bool = False) -> None:
        """Record the checksums of the frozen parameters. Only once, unless `again` is set."""
        if self._checks >= 0 and not again:
            return
        parameters = self._parameters
        names = (name for binding in parameters.bindings.values() for name in binding.names)
        frozen = [n for n in names if n in parameters.state_slots and not parameters.is_external(n)]
        self.checksums = {name: tensor_checksum(parameters.value(name)) for name in frozen}
        self._checks, self.changed = 0, set()

    def check(self, unfrozen: Container[str] = ()) -> None:
        """Update `changed` from the current values. Parameters in `unfrozen` count as changed."""
        self.start()
        self._checks += 1
        is_audit = self._checks & (self._checks - 1) == 0
        bindings = self._parameters.bindings.values()
        touched = {name for binding in bindings for name in binding.touched_frozen()}
        value = self._parameters.value
        self.discard(
            name
            for name, checksum in list(self.checksums.items())
            if name in unfrozen
            or ((is_audit or name in touched) and tensor_checksum(value(name)) != checksum)
        )

    def discard(self, names: Iterable[str]) -> None:
        """Treat these parameters as changed from now on."""
        for name in names:
            if self.checksums.pop(name, None) is not None:
                self.changed.add(name)

    def ranges(self, *, constant: bool, whole: bool = False) -> list[tuple[int, int]]:
        """Return the state buffer's ranges of unchanged frozen weights, or all its other ranges.

        Args:
            constant: True for the unchanged frozen weights, False for the other ranges.
            whole: Give the ranges in the state buffer of the whole model, instead of this rank's
                part.
        """
        self.start()
        parameters = self._parameters
        slots = parameters.whole.state_slots if whole else parameters.state_slots
        size = parameters.whole.state_length if whole else parameters.state.size
        stops = [*(slot.start for slot in slots.values()), size][1:]
        is_divided = whole and len(slots) != len(parameters.state_slots)
        ranges: list[tuple[int, int]] = []
        for (name, slot), stop in zip(slots.items(), stops, strict=True):
            is_frozen = slot.spec.frozen or (name in self.checksums and not is_divided)
            if (is_frozen and name not in self.changed) == constant:
                joins = bool(ranges) and ranges[-1][1] == slot.start
                ranges.append((ranges.pop()[0] if joins else slot.start, stop))
        return ranges


SECTION = "statistics"  # of the run state
PREFIX = "python:"
LOSS = "loss"


def modules_of(model: Model) -> dict[str, PythonState]:
    """Return the layers that wrap a PyTorch module or have other Python state, by name."""
    return {layer.name: layer for layer in model.walk() if isinstance(layer, PythonState)}


def describe_module_call(model: Model) -> ModuleCall | None:
    """Return the record of a model that is one PyTorch module, for its checkpoint."""
    calls = (layer.describe_call() for layer in modules_of(model).values())
    return next(filter(None, calls), None)


def is_python_state(name: str) -> bool:
    """Return whether a checkpoint entry holds Python attributes of a module or a loss."""
    return name.startswith(f"{SECTION}.{PREFIX}")


def python_state_of(model: Model) -> RunState:
    """Return the Python attributes of the model's PyTorch modules, encoded for a checkpoint."""
    exports = {name: module.export_state().data for name, module in modules_of(model).items()}
    return RunState(
        {f"{SECTION}.{PREFIX}{name}": _array(data) for name, data in exports.items() if data}
    )


def load_python_state(model: Model, state: RunState) -> None:
    """Restore the Python attributes of the model's modules. Load the weights first.

    Raises:
        CheckpointError: The state is malformed or belongs to other code.
    """
    for name, module in modules_of(model).items():
        saved = state.shared.get(f"{SECTION}.{PREFIX}{name}")
        module.import_state(b"" if saved is None else saved.tobytes())


def changed_attributes(state: RunState, layer: str) -> set[str]:
    """Return the names of the attributes of a layer's module that a checkpoint restores."""
    from mpidl.adapter.snapshot.walk import display_name
    from mpidl.adapter.tracking.attributes import decode_state

    saved = state.shared.get(f"{SECTION}.{PREFIX}{layer}")
    changes = () if saved is None else decode_state(saved.tobytes(), layer).changes
    return {display_name(change.path) for change in changes}


def load_loss_state(loss: Any, state: RunState) -> None:
    """Restore the attributes and trained parameters of a custom loss from a checkpoint."""
    if not hasattr(loss, "load_parameters"):
        return
    if (saved := state.shared.get(f"{SECTION}.{PREFIX}{LOSS}")) is not None:
        loss.import_state(saved.tobytes())
    names = [name for name in state.shared if name.startswith(OF_LOSS)]
    loss.load_parameters({name.removeprefix(OF_LOSS): state.shared[name] for name in names})


def forget_initial_values(model: Model) -> None:
    """Free the values that the model's modules have kept to initialize their parameters."""
    for module in modules_of(model).values():
        module.forget_initial()


def align_construction(model: Model, seed: int, context: Context) -> None:
    """Make the values that module constructors create identical on all ranks. Collective."""
    modules = modules_of(model).values()
    if not modules:
        return
    with context.fail_together("constructing the module"):
        forget_initial_values(model)
        for module in modules:
            module.select_seed(seed)
    if context.size > 1:
        _compare_constructions(model, context)
    is_reproducible = all(module.is_reproducible for module in modules)
    if not all(context.allgather_object(is_reproducible, bool)) and context.size > 1:
        state = model.parameters.state
        host = context.bcast_object(np.array(model.ops.to_host(state)).tobytes(), bytes)
        state[...] = model.ops.to_device(np.frombuffer(host, state.dtype))
        for module in modules:
            module.import_state(context.bcast_object(module.export_state().data, bytes))


def _compare_constructions(model: Model, context: Context) -> None:
    """Examine the modules that were constructed only once, if their values differ between ranks."""
    parameters, modules = model.parameters, modules_of(model).values()
    frozen = b"".join(parameters.external.summarize()) if parameters.external else b""
    if len(set(context.allgather_object(zlib.crc32(frozen), int))) > 1:
        what = "the constructor gives the frozen parameters different values on different ranks"
        raise FrozenWeightsError(what, agreed=True)
    local = tensor_checksum(parameters.state) + sum(m.summarize_construction() for m in modules)
    if len(set(context.allgather_object(local, int))) > 1:
        with context.fail_together("constructing the module"):
            for module in modules:
                module.compare_constructions()


def _array(data: bytes) -> np.ndarray[tuple[int], np.dtype[np.uint8]]:
    return np.frombuffer(data, np.uint8)


def average_statistics(values: Array, group: Group, contributors: Sequence[int]) -> None:
    """Give all ranks the mean of the flat `values` of the contributing ranks. Collective."""
    if len(contributors) == group.size:
        all_reduce(values, comm=group, op="mean", name="running statistics")
        return
    if group.rank not in contributors:
        values[...] = 0
    all_reduce(values, comm=group, name="running statistics")
    values /= len(contributors)


class PythonReplicas:
    """Keeps the Python attributes and buffers of modules and losses consistent across ranks.

    Args:
        group: The ranks of `context`; None if there is only one, or no flat state.

    Attributes:
        has_modules: Whether the model contains a PyTorch module.
        contributors: The ranks whose buffers are averaged.
        unfrozen: Names in the flat state that an optimizer updates, which needs no warning.
        ignored: Names of the state that checkpoints need not protect; None if nothing resumes.
        constants: The frozen parameters that have not changed.
        is_private: Training is differentially private, so checkpoints get only the Python state
            from before the first pass: attributes may hold samples or their activations.
    """

    def __init__(self, model: Model, context: Context, group: Group | None) -> None:
        self._model = model
        self._context = context
        self._group = group
        self._holders = modules_of(model)
        self.has_modules = bool(self._holders)
        self.contributors: Sequence[int] = range(context.size)
        self._buffers = {
            name: name.removeprefix(f"{layer}.")
            for layer in self._holders
            for name, slot in model.parameters.state_slots.items()
            if name.startswith(f"{layer}.") and not (slot.spec.frozen or slot.spec.external)
        }
        self._initial: dict[str, int] | None = None  # checksums of the buffers before training
        self._loaded: dict[str, Export] = {}
        self._micro_batches = 1
        self.constants = ConstantState(model.parameters)
        self.is_private = False
        self.unfrozen: Container[str] = ()
        self.ignored: Container[str] | None = None
        self._named: set[tuple[str, str]] = set()

    @property
    def is_active(self) -> bool:
        """Whether the run has a module or a user's loss."""
        return bool(self._holders)

    def add_loss(self, loss: Loss) -> None:
        """Also keep the Python attributes of `loss` consistent, if it has any. Collective."""
        if not isinstance(loss, PythonState):
            return
        self._holders[LOSS] = loss
        if not all(self._context.allgather_object(loss.is_reproducible, bool)):
            loss.import_state(self._context.bcast_object(loss.export_state().data, bytes))

    def begin(self) -> None:
        """Record the state before the first pass, to find out later what training changes."""
        if self._initial is None:
            self.constants.start()
            self._initial = self._checksums()
            self._loaded = {name: holder.export_state() for name, holder in self._holders.items()}

    def _checksums(self) -> dict[str, int]:
        known, value = self.constants.checksums, self._model.parameters.value
        return {n: known[n] if n in known else tensor_checksum(value(n)) for n in self._buffers}

    # --- checkpoints ---
    def state(self) -> RunState:
        """Return the encoded Python attributes of the modules and the loss on this rank."""
        exports = {name: holder.export_state().data for name, holder in self._holders.items()}
        return RunState(own={PREFIX + name: _array(data) for name, data in exports.items()})

    def complete(self, state: RunState) -> None:
        """Store rank 0's attributes in `state`; drop other ranks' identical copies. Collective."""
        for name, holder in self._holders.items():
            if self.is_private:
                self.begin()
                state.own.pop(PREFIX + name, None)
            local = b""
            if self._context.is_root:
                local = (self._loaded[name] if self.is_private else holder.export_state()).data
            data = self._context.bcast_object(local, bytes)
            if data:
                state.shared[PREFIX + name] = _array(data)
            if PREFIX + name in state.own and state.own[PREFIX + name].tobytes() == data:
                del state.own[PREFIX + name]

    def load_state(self, state: RunState) -> None:
        """Restore the Python attributes that this rank saved, or else those that rank 0 saved."""
        for name, holder in self._holders.items():
            saved = state.take(PREFIX + name)
            holder.import_state(b"" if saved is None else saved.tobytes())

    # --- ranks ---
    def synchronize(self) -> None:
        """Make the modules' buffers and Python attributes equal on all ranks. Collective.

        Logs a warning for state that may differ from training in a single process.
        """
        if not self._holders:
            return
        exports = self._export_all()
        self.constants.check(self.unfrozen)
        checksums = self._checksums()
        if self.is_private:
            with self._context.fail_together("saving the state of the module"):
                self._require_private(checksums)
        for name, export in exports.items():
            self._warn_of_changes(name, export, checksums)
        if self._context.size == 1:
            return
        local = [*checksums.values(), *(zlib.crc32(export.data) for export in exports.values())]
        extremes = np.array([local, [-value for value in local]], np.int64)
        self._group = self._group or free_with_run(
            share_within_run(Group(self._context.comm, name="statistics"))
        )
        all_reduce(extremes.reshape(-1), comm=self._group, op="max", name="state checksums")
        differs = (extremes[0] != -extremes[1]).tolist()
        if not any(differs):
            return
        has_trained = any(holder.has_trained for holder in self._holders.values())
        trainers = self._context.allgather_object(has_trained, bool)
        source = trainers.index(True) if any(trainers) else 0
        buffers = [name for name, flag in zip(checksums, differs, strict=False) if flag]
        self.constants.discard(buffers)
        for name, flag in zip(exports, differs[len(checksums) :], strict=True):
            names = self._merge_buffers(name, buffers, source, self._group)
            names += self._copy_state(name, exports[name], source) if flag else []
            self._warn(name, "ranks", names, _RANKS.format(source=source))

    def require_equal_buffers(self, setting: str) -> None:
        """Raise ConfigError if the first steps have changed a buffer by rank. Collective."""
        context, model = self._context, self._model
        if not self.has_modules or context.size == 1:
            return
        modules = modules_of(model).values()
        exempt = {name for module in modules for name in module.harmless}
        # A counter falls behind if a short batch leaves its rank empty.
        for module in modules:
            buffers = cast("TorchModule", module).module.named_buffers()
            exempt |= {name for name, b in buffers if not (b.ndim or b.is_floating_point())}
        checksums = self._checksums()
        first = context.bcast_object(checksums, dict[str, int])
        local = [name for name in checksums if checksums[name] != first.get(name, checksums[name])]
        for name in sorted(set().union(*context.allgather_object(local, list[str]))):
            if self._buffers[name] in exempt or name in self.unfrozen:
                continue
            value = np.array(model.ops.to_host(model.parameters.value(name))).ravel()
            reference = np.frombuffer(context.bcast_object(value.tobytes(), bytes), value.dtype)
            with context.fail_together("comparing the buffers"):
                # Ranks with other hardware round differently.
                if abs(value - reference).max() > 1e-4 * abs(reference).max():
                    raise ConfigError(
                        f"training changes {self._buffers[name]} according to the samples of each "
                        "rank, so the result would depend on the number of ranks",
                        setting=setting,
                        remedy=f"set {setting} = true to accept that; or update this state from "
                        "step.gather in a training_step",
                    )

    def _export_all(self) -> dict[str, Export]:
        """Return the state of each module and loss, or raise if it is incomplete. Collective."""
        with self._context.fail_together("saving the state of the module"):
            exports = {name: holder.export_state() for name, holder in self._holders.items()}
            for name in (name for export in exports.values() for name in export.advanced):
                if self.ignored is not None and name not in self.ignored:
                    raise CheckpointError(
                        f"training changes the attribute {name}, which cannot be saved",
                        remedy="keep this state in numbers, tensors or containers of them. If a "
                        f'restart may reset it, set checkpoint.ignore = ["{name}"]',
                    )
        return exports

    def _list_changed_buffers(self, checksums: dict[str, int]) -> list[str]:
        initial = self._initial or checksums
        changed = (name for name, value in checksums.items() if value != initial[name])
        return [name for name in changed if name not in self.unfrozen]

    def _require_private(self, checksums: dict[str, int]) -> None:
        """Raise if a checkpoint would hold values that come from the samples without noise."""
        for name in map(self._buffers.__getitem__, self._list_changed_buffers(checksums)):
            if name not in (self.ignored or ()):
                raise ConfigError(
                    f"training changes the buffer {name}, which would be saved without noise",
                    setting="privacy",
                    remedy="remove it, or register it with persistent=False. If it does not depend "
                    f'on the samples, set checkpoint.ignore = ["{name}"]',
                )

    def _merge_buffers(self, layer: str, names: list[str], source: int, group: Group) -> list[str]:
        names = [name for name in names if name.startswith(f"{layer}.")]
        for name in names:
            flat = self._model.parameters.value(name).reshape(-1)
            if self._holders[layer].is_averaged(name):
                average_statistics(flat, group, self.contributors)
            else:
                broadcast(flat, comm=group, root=source, name="running statistics")
        return [self._buffers[name] for name in names]

    def _copy_state(self, name: str, export: Export, source: int) -> list[str]:
        """Give all ranks the state of `source`; return the names of the values that differed."""
        context = self._context
        data = context.bcast_object(export.data, bytes, root=source)
        with context.fail_together("copying the state of the module"):
            if data != export.data:
                self._holders[name].import_state(data)
        local = {key: zlib.crc32(value) for key, value in export.values.items()}
        reference = context.bcast_object(local, dict[str, int], root=source)
        keys = [key for key in {**local, **reference} if local.get(key) != reference.get(key)]
        modes = dict(self._holders[name].set_by_mode)  # a rank without samples keeps its mode
        return [
            k for part in context.allgather_object(keys, list[str]) for k in part if k not in modes
        ]

    # --- warnings ---
    def check_evaluation(self, *, is_needed: bool) -> None:
        """Report modules whose initial test pass failed in evaluation mode. Collective.

        Raises:
            ConfigError: A module has failed, and the run needs to evaluate it; on all ranks.
        """
        errors = [e for holder in self._holders.values() if (e := holder.evaluation_error)]
        if is_needed and self.has_modules:
            self._context.raise_on_all(errors[0] if errors else None, "trying the module")
        for error in errors if self._context.is_root else ():
            logger.warning(f"predictions will probably fail: {error}")

    def warn_at_start(self, micro_batches: int) -> None:
        """Log warnings about the problems that each module's initial test pass has found.

        Collective. State that this pass has changed, and that cannot be saved, is an error.

        Args:
            micro_batches: The number of micro-batches of this rank in a step.
        """
        self._micro_batches = micro_batches
        exports = self._export_all() if self._holders else {}
        for name, holder in self._holders.items():
            for text in holder.warnings(self._context.size) if self._context.is_root else ():
                logger.warning(f"{holder.title}: {text}")
            self._warn(name, "lost", exports[name].lost, _LOST)
            self._warn_advancing(name, holder.advancing)

    def _warn_of_changes(self, name: str, export: Export, checksums: dict[str, int]) -> None:
        self._warn(name, "lost", export.lost, _LOST)
        if self._initial is not None:
            before = self._loaded.get(name, Export()).values
            known = self._holders[name].set_by_mode.union(before.items())
            changed = [key for key, value in export.values.items() if (key, value) not in known]
            buffers = self._list_changed_buffers(checksums)
            changed += [self._buffers[key] for key in buffers if key.startswith(f"{name}.")]
            self._warn_advancing(name, changed)

    def _warn_advancing(self, name: str, names: Iterable[str]) -> None:
        if self.is_private:
            attributes = [each for each in names if each not in self._buffers.values()]
            self._warn(name, "private", attributes, _PRIVATE)
        elif self._micro_batches > 1:
            self._warn(name, "advances", names, _ADVANCES.format(count=self._micro_batches))

    def _warn(self, holder: str, topic: str, names: Iterable[str], text: str) -> None:
        """Log a warning on rank 0, at most once for each topic and name."""
        owner, seen = self._holders[holder], f"{holder} {topic}"
        exempt = frozenset() if topic == "lost" else owner.harmless
        new = [n for n in dict.fromkeys(names) if (seen, n) not in self._named and n not in exempt]
        self._named.update((seen, name) for name in new)
        if new and self._context.is_root:
            logger.warning(f"{owner.title}: {list_names(new)}: {text}")


_ADVANCES = (
    "this state changes in the forward pass, which runs once per micro-batch ({count} times per "
    "step on each rank), so the result depends on the number of ranks and differs from one pass "
    "over the whole batch; train.micro_batches = 1 runs one pass per step and rank"
)
_RANKS = (
    "this state depends on the samples of each rank, so the result depends on the number of ranks. "
    "At each evaluation and checkpoint, floating-point buffers are averaged and other state is "
    "copied from rank {source}; only one rank with train.micro_batches = 1 sees the whole batch"
)
_PRIVATE = (
    "this state changes in the forward pass. Since epsilon does not cover it, checkpoints hold "
    "only its initial value"
)
_LOST = (
    "this state cannot be saved, so it starts anew after a resume and in predictions; hold it in "
    "tensors, numbers or containers of them, or define get_extra_state and set_extra_state"
)
