"""Captures and restores the modules, optimizers and values of a PyTorch training loop."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, Sampler

from mpidl import distributed as dist
from mpidl.adapter.snapshot import codec
from mpidl.adapter.snapshot.hidden import HiddenState
from mpidl.adapter.snapshot.inplace import restore_into, restore_item, undo_casts
from mpidl.adapter.snapshot.known import KnownCode
from mpidl.base.accelerator.gpus import current_gpu
from mpidl.base.messages import list_names
from mpidl.base.patches import private
from mpidl.base.usercode import generators
from mpidl.base.usercode.inspection import attributes_of, is_a, loaded, set_attribute
from mpidl.comm import context as job
from mpidl.errors import CheckpointError
from mpidl.torch.batches.resumable import ResumableLoader
from mpidl.torch.gradients.tracking import is_lazy, optimized_tensors
from mpidl.torch.resume.files import Entries
from mpidl.torch.resume.sharded import ShardedTensors
from mpidl.torch.resume.sources import has_state
from mpidl.torch.saving import unwrap_module


def _note_used_gradients(used: list[tuple[weakref.ref[Any], int]], optimizer: Any, *_: Any) -> None:
    """Record which gradients an optimizer step has consumed, so that checkpoints can omit them."""
    used[:] = [
        (weakref.ref(gradient), private.tensor_version(gradient))
        for tensor in optimized_tensors(optimizer)
        if (gradient := tensor.grad) is not None
    ]


class OptimizerExtras:
    """Saves what an optimizer's `state_dict` lacks: group membership and accumulated gradients."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._used: list[tuple[weakref.ref[Any], int]] = []
        # A bound method would form a cycle, which delays releasing the folder's lock.
        self.hook = optimizer.register_step_post_hook(partial(_note_used_gradients, self._used))

    def capture(self, names: dict[int, str]) -> dict[str, Any]:
        """Return the parameter names of each group, the dtypes, and the gradients not yet applied.

        Args:
            names: The names of the parameters of all saved modules, by `id`.
        """
        tensors = list(optimized_tensors(self._optimizer))
        used = {(id(reference()), version) for reference, version in self._used}
        return {
            "groups": [
                [names.get(id(tensor)) for tensor in group["params"]]
                for group in self._optimizer.param_groups
            ],
            "dtypes": [tensor.dtype for tensor in tensors],
            "gradients": {
                index: tensor.grad
                for index, tensor in enumerate(tensors)
                if tensor.grad is not None
                and (id(tensor.grad), private.tensor_version(tensor.grad)) not in used
            },
        }

    def restore_gradients(self, extras: dict[str, Any]) -> None:
        """Restore the gradients in the result of `capture`."""
        tensors = list(optimized_tensors(self._optimizer))
        for index, gradient in extras["gradients"].items():
            tensors[index].grad = gradient.to(tensors[index].device, tensors[index].dtype)

    def move_state(self) -> None:
        """Move the optimizer's state to the devices of its parameters, except for step counts."""
        for parameter, state in self._optimizer.state.items():
            for key, item in state.items() if is_a(parameter, torch.Tensor) else ():
                if is_a(item, torch.Tensor) and key != "step":
                    state[key] = item.to(parameter.device)

    def restore(self, state_dict: Any, extras: dict[str, Any], named: dict[str, Any]) -> None:
        """Load a `state_dict` together with the result of `capture`.

        Args:
            named: The parameters of all saved modules, by name.
        """
        optimizer = self._optimizer
        for names in extras["groups"][len(optimizer.param_groups) :]:
            if all(name in named for name in names):
                optimizer.add_param_group({"params": [named[name] for name in names]})
        optimizer.load_state_dict(state_dict)
        tensors = list(optimized_tensors(optimizer))
        self.restore_gradients(extras)
        if type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict:
            for index, tensor in enumerate(tensors):
                if tensor.dtype == extras["dtypes"][index] and tensor in optimizer.state:
                    undo_casts(optimizer.state[tensor], state_dict["state"].get(index, {}))


# Names of entries: the user's names are keyword arguments, which have no spaces
HIDDEN, EXTRAS = " (buffers and attributes)", " (gradients and groups)"
REPLACED = "replaced values"
Warn = Callable[[str], None]


class OtherNamesError(CheckpointError):
    """The names in a checkpoint differ from the keyword arguments given to `State`."""


def explain_unsavable(name: str, what: str, owner: str = "State") -> CheckpointError:
    """Return the error for state that training changes, and that a restart would lose."""
    return CheckpointError(
        f"training changes {name}, but {what} cannot be saved",
        where="mpidl.torch",
        remedy="keep this state in tensors, numbers or containers of them, and wrap a DataLoader "
        "in mpidl.torch.resumable. If a restart may use the initial value, pass "
        f'ignore=["{name}"] to {owner}',
    )


def require_saved(omitted: Iterable[str], ignored: Collection[str], owner: str = "State") -> None:
    """Raise for the first attribute that `HiddenState` has omitted, unless it is exempt."""
    for name in omitted:
        if not any(f"{name}.".startswith(f"{each}.") for each in ignored):
            raise explain_unsavable(name, "an iterator or a new object", owner)


class LoopContents:
    """The objects and values that were given to a `State`.

    Args:
        ignored: The dotted names of attributes that may change although they cannot be saved.

    Attributes:
        parts: Objects with `state_dict` and `load_state_dict`, by name.
        loaders: Loaders, samplers and datasets without these methods; only their generators are
            saved.
        values: The initial values of the remaining arguments of `State`, by name.
        modules: The PyTorch modules among `parts`.
        optimizers: The `OptimizerExtras` of each PyTorch optimizer among `parts`.
        restored: `Differences.restored` of all modules, at the latest restore.
    """

    def __init__(
        self, given: dict[str, Any], warn: Warn = lambda text: None, ignored: Collection[str] = ()
    ) -> None:
        self.parts = {name: part for name, part in given.items() if _has_state(part)}
        self.loaders = {
            name: loader
            for name, loader in given.items()
            if isinstance(loader, DataLoader | Dataset | Sampler) and name not in self.parts
        }
        self.values = {
            name: value for name, value in given.items() if name not in self.parts | self.loaders
        }
        # A container with initial content may be a configuration that the program still uses.
        self._in_place = {
            name
            for name, value in self.values.items()
            if not (isinstance(value, dict | list | tuple | set | deque) and value)
        }
        # These cannot be rebuilt. `State` restores their random state in place, like a module's.
        self._custom_generators = {
            name
            for name, value in self.values.items()
            if generators.kind_of(value) and not codec.can_encode(value, with_code=True)
        }
        self.modules = self._parts_of(torch.nn.Module)
        self._hidden = {name: HiddenState(module, name) for name, module in self.modules.items()}
        self.optimizers = {
            name: OptimizerExtras(optimizer)
            for name, optimizer in self._parts_of(torch.optim.Optimizer).items()
            if private.has_step_hooks(optimizer)
        }
        initial = {name: attributes_of(self.values[name]) for name in self._custom_generators}
        initial |= self._part_states()
        self._known = KnownCode([self.values, *initial.values()])
        self.restored: dict[str, Callable[[], bool]] = {}
        self._warn = warn
        self._ignored = ignored

    def require_savable(self) -> None:
        """Raise CheckpointError if a commit would fail because of an object or a value."""
        shards = self.sharded_tensors()
        for name, tree in (self.values | self._part_states()).items():
            if name in self.modules:  # the first forward pass creates lazy tensors
                tree = {key: item for key, item in tree.items() if not is_lazy(item)}
            tree = shards.extract(tree, name)
            if name not in self._custom_generators and not codec.can_encode(tree, with_code=True):
                codec.encode_parts(tree, name, self._known)  # its error locates the object

    def _part_states(self) -> dict[str, Any]:
        states = {}
        for name, part in self.parts.items():
            with suppress(Exception):  # it may have no state yet; `commit` reports other failures
                states[name] = part.state_dict()
        return states

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        for extras in self.optimizers.values():
            extras.hook.remove()

    def _parts_of(self, kind: type) -> dict[str, Any]:
        return {name: part for name, part in self.parts.items() if isinstance(part, kind)}

    def _stateful_loaders(self) -> dict[str, Any]:
        """Return the copies of DataLoader subclasses that a file may store under their names."""
        return {
            name: loader
            for name, loader in self.loaders.items()
            if isinstance(loader, ResumableLoader) and loader.has_subclass_state
        }

    def named_parameters(self) -> dict[str, Any]:
        """Return the parameters of all modules."""
        return {
            path: tensor
            for name, module in self.modules.items()
            for path, tensor in module.named_parameters(name)
        }

    def sharded_tensors(self) -> ShardedTensors:
        """Return an empty collection for the DTensors of a checkpoint."""
        for module in (part for root in self.modules.values() for part in root.modules()):
            if is_a(module, loaded("torch.distributed.fsdp", "FSDPModule")):
                module.reshard()  # an evaluation leaves the root's parameters gathered
        return ShardedTensors(self.named_parameters())

    def parameters(self) -> list[Any]:
        """Return the parameters of all modules and optimizers."""
        optimizers = self._parts_of(torch.optim.Optimizer).values()
        optimized = [tensor for optimizer in optimizers for tensor in optimized_tensors(optimizer)]
        return [*optimized, *self.named_parameters().values()]

    def capture(
        self,
        current: dict[str, Any],
        shards: ShardedTensors | None = None,
        *,
        is_walked: bool = False,
    ) -> Entries:
        """Encode the state of all objects and all plain values.

        Args:
            current: The present values, by name.
            shards: Receives the DTensors; without it they are rejected.
            is_walked: Whether a loop saves the attributes of modules that this method cannot.

        Raises:
            CheckpointError: A value cannot be serialized; `where` is its path.
        """
        trees = {name: part.state_dict() for name, part in self.parts.items()}
        trees |= {name: current[name] for name in self.values}
        trees[REPLACED] = [name for name in self.values if current[name] is not self.values[name]]
        for name in self._custom_generators.difference(trees[REPLACED]):
            trees[name] = attributes_of(current[name])
        for name, hidden in self._hidden.items():
            trees[name + HIDDEN], omitted = hidden.capture()
            require_saved(() if is_walked else omitted, self._ignored)
        names = {id(tensor): name for name, tensor in self.named_parameters().items()}
        trees |= {name + EXTRAS: extras.capture(names) for name, extras in self.optimizers.items()}
        if shards is not None:
            trees = {name: shards.extract(tree, name) for name, tree in trees.items()}
        return {name: codec.encode_parts(tree, name, self._known) for name, tree in trees.items()}

    def check_names(self, stored: Iterable[str], file: str) -> None:
        """Reject a checkpoint whose saved names differ from the names given to this `State`."""
        names, expected = [name for name in stored if " " not in name], [*self.parts, *self.values]
        if set(names) - self._stateful_loaders().keys() != set(expected):
            raise OtherNamesError(
                f"the checkpoint holds {', '.join(names)}, but this State expects "
                f"{', '.join(expected)}",
                file=file,
                remedy="give State the same names as when the checkpoint was saved, or use another "
                "folder",
            )

    def restore(
        self,
        entries: Entries,
        current: dict[str, Any],
        shards: ShardedTensors | None = None,
        *,
        same_ranks: bool,
    ) -> None:
        """Load the result of `capture` into the objects, and its plain values into `current`."""
        device = current_gpu()
        self.restored = {}

        def decode(name: str, device: Any = device) -> Any:
            tree = codec.decode_parts(entries[name], name, self._known, device)
            return tree if shards is None else shards.insert(tree)

        # Modules come first: loading gives lazy parameters the shapes that optimizers need.
        for name, part in (self.modules | self.parts).items():
            if name in self.modules:
                saved = decode(name, None)
                module = _as_saved(part, saved)
                if name + HIDDEN in entries:
                    hidden = self._hidden[name] if module is part else HiddenState(module, name)
                    self._restore_hidden(hidden, decode(name + HIDDEN), same_ranks)
                _load_weights(module, saved)
                continue
            with _keeping_groups(part):
                if name in self.optimizers and name + EXTRAS in entries:
                    saved, extras = decode(name, None), decode(name + EXTRAS, None)
                    self.optimizers[name].restore(saved, extras, self.named_parameters())
                else:
                    part.load_state_dict(decode(name))
        for name, loader in self._stateful_loaders().items():
            if name in entries:
                loader.load_state_dict(decode(name))
        replaced = decode(REPLACED)
        for name, initial in self.values.items():
            if name in self._custom_generators and name not in replaced:
                current[name] = _restore_generator(initial, decode(name))
            elif name in self._in_place and name not in replaced:
                current[name] = restore_into(initial, decode(name))
            else:
                present = None if name in self._in_place else current[name]
                current[name] = restore_item(present, decode(name))

    def broadcast(self, current: dict[str, Any]) -> None:
        """Broadcast rank 0's object states and values, except random generators. Collective."""
        context = job.init()
        names = [name for name in self.values if not generators.kind_of(current[name])]
        entries: Entries = {}
        with context.fail_together("sending the state of the loop"):
            if context.is_root:
                trees = {name: part.state_dict() for name, part in self.parts.items()}
                trees |= {name: current[name] for name in names}
                entries = {n: codec.encode_parts(tree, n, self._known) for n, tree in trees.items()}
        entries = dist.broadcast_object(entries)
        with context.fail_together("receiving the state of the loop"):
            for name, arrays in () if context.is_root else entries.items():
                tree = codec.decode_parts(arrays, name, self._known)
                if name in self.parts:
                    self.parts[name].load_state_dict(tree)
                else:
                    current[name] = restore_item(current[name], tree)

    def _restore_hidden(self, hidden: HiddenState, saved: Any, same_ranks: bool) -> None:
        differences = hidden.restore(saved, same_ranks=same_ranks, settings=self._ignored)
        self.restored |= differences.restored
        if differences.restored:
            self._warn(
                f"restored {list_names(differences.restored)}, which this program had set to other "
                "values. To keep those values, name the attributes in the argument ignore"
            )
        if differences.kept:
            self._warn(
                f"did not restore {list_names(differences.kept)}: this program builds them "
                "differently than the saved one. To resume exactly, build the module in the same "
                "way"
            )


@contextmanager
def _keeping_groups(part: Any) -> Iterator[None]:
    """Keep the identity of the groups and the state of an optimizer, and of those that it wraps.

    `load_state_dict` replaces these objects, which a wrapper may share with its inner optimizer.
    """
    owners = [part]
    for owner in owners:
        inner = [it for it in attributes_of(owner).values() if is_a(it, torch.optim.Optimizer)]
        owners += [optimizer for optimizer in inner if id(optimizer) not in map(id, owners)]
    before = [(owner, attributes_of(owner)) for owner in owners]
    yield
    for owner, attributes in before:
        for name in attributes.keys() & {"param_groups", "state"}:
            old, new = attributes[name], attributes_of(owner).get(name)
            if name == "param_groups" and type(old) is type(new) is list:
                old[:] = [*map(_move_items, old, new), *new[len(old) :]]
                set_attribute(owner, name, old)
            elif is_a(owner, torch.optim.Optimizer) and is_a(old, dict) and is_a(new, dict):
                set_attribute(owner, name, _move_items(old, new))


def _move_items(old: dict[Any, Any], new: Any) -> dict[Any, Any]:
    if old is not new:
        old.clear()
        old.update(new)
    return old


def _restore_generator(generator: object, saved: object) -> object:
    """Restore the attributes of a generator subclass, unless a plain generator was saved."""
    if not isinstance(saved, dict):
        return saved
    for name, value in saved.items():
        set_attribute(generator, name, value)
    return generator


def _has_state(part: Any) -> bool:
    return has_state(part) and not isinstance(part, ResumableLoader)  # `State` saves all of these


class _DdpNames(torch.nn.Module):  # type: ignore[misc]
    """Gives a module the parameter names that it has inside `DistributedDataParallel`."""

    def __init__(self, module: Any) -> None:
        super().__init__()
        self.module = module


def _as_saved(module: Any, saved: Any) -> Any:
    """Add or remove the DDP wrapper, which scripts often omit when they run on one rank."""
    names = set(module.state_dict())
    if names and set(saved) == {f"module.{name}" for name in names}:
        return _DdpNames(module)
    return module.module if names and names == {f"module.{name}" for name in saved} else module


def _load_weights(module: Any, saved: Any) -> None:
    """Load a `state_dict`. A wrapper would bypass the `load_state_dict` that its module defines."""
    inner = unwrap_module(module)
    if inner is not module and type(inner).load_state_dict is not torch.nn.Module.load_state_dict:
        prefix = next(name for name, part in module.named_modules() if part is inner)
        module, saved = inner, {key.removeprefix(f"{prefix}."): saved[key] for key in saved}
    module.load_state_dict(saved)
