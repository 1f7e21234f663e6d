"""Saves the state that a script has not passed to `State`, but changes in its loops.

A restart within an epoch runs the code between the two `for` lines again. That code first gets the
generators and small values of the epoch's start, so that it draws the same order of samples.
`State.iterate` then restores everything as it was at the commit.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Collection, Iterable
from dataclasses import is_dataclass, replace
from functools import partial
from types import FrameType, SimpleNamespace
from typing import Any
from weakref import ref

import torch
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from mpidl.adapter.snapshot import codec
from mpidl.adapter.snapshot.iterators import is_iterator
from mpidl.base.messages import list_names
from mpidl.base.patches import private
from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import Generators
from mpidl.base.usercode.inspection import ObjectView, container_base, is_a
from mpidl.errors import CheckpointError
from mpidl.torch.resume import reach
from mpidl.torch.resume.contents import LoopContents, OptimizerExtras, explain_unsavable
from mpidl.torch.resume.edits import OptimizerEdits
from mpidl.torch.resume.files import Entries
from mpidl.torch.resume.frames import FrameReference
from mpidl.torch.resume.liveness import Need
from mpidl.torch.resume.scope import PackedChanges, SavedVariables, Scope, is_scalar
from mpidl.torch.resume.sharded import ShardedTensors
from mpidl.torch.resume.version_5 import restore_version_5
from mpidl.torch.resume.walk import WalkLimits, dotted

# The prefixes of entries, and of the paths of generators
PREFIX = "script's "
ATTRIBUTES, LOOP, EPOCH = f"{PREFIX}attribute", f"{PREFIX}variable", f"{PREFIX}epoch variable"
START, START_GENERATORS = f"{PREFIX}start variable", f"{PREFIX}start generators"
OPTIMIZER_VALUES, GRADIENTS = f"{PREFIX}optimizer values", f"{PREFIX}gradients"
OMISSIONS = f"{PREFIX}omissions"
_LAYOUT = "a change in the names, shapes or dtypes of its parameters"
_OWNERS = (torch.nn.Module, Optimizer, LRScheduler, DataLoader, Dataset, Sampler)


def _added_attributes(state: ref[Any], given: Collection[str]) -> ObjectView:
    view = ObjectView(state())
    for name in [name for name in view if name in given or str(name).startswith("_")]:
        del view[name]
    return view


def _names_generators(value: Any) -> bool:
    """Return whether the generators within a variable are saved under its name.

    `State` gives these new seeds on new ranks. The walk saves all others like any value.
    """
    cls = type(value)
    if generators.kind_of(value) or is_a(value, _OWNERS):
        return True
    if reach.is_ignored(value) or reach.is_code(value) or is_iterator(value):
        return False
    is_record = (
        container_base(value) or is_dataclass(cls) or is_a(value, (Namespace, SimpleNamespace))
    )
    return (
        bool(is_record) or hasattr(cls, "load_state_dict") or not reach.is_library(cls.__module__)
    )


def _describe_saved(
    contents: LoopContents, values: dict[str, Any]
) -> tuple[dict[str, Any], WalkLimits]:
    """Return the arguments of `State` as roots of a walk, and what of them `State` saves itself."""
    parts = contents.parts | contents.loaders
    saved = [
        each
        for module in contents.modules.values()
        for each in (*module.parameters(), *module.buffers(), *_buffer_tables(module))
    ]
    sources = [it for it in contents.parts.values() if is_a(it, Iterable)]
    sources = [it for it in sources if not is_a(it, torch.nn.Module)]
    closed = [*values.values(), *sources]
    for part in parts.values():
        cls = type(part)
        if is_a(part, Optimizer) and (
            cls.state_dict is Optimizer.state_dict or reach.is_internal(cls)
        ):
            saved += [part.param_groups, *part.param_groups]
            closed.append(part.state)
    roots = {f"<{name}>": it for name, it in (values | parts).items() if not is_scalar(it)}
    closed = [it for it in closed if not is_scalar(it) or is_a(it, torch.Tensor)]
    ids = [set(map(id, objects)) for objects in (parts.values(), saved, closed, sources)]
    return roots, WalkLimits(given=ids[0], saved=ids[1], closed=ids[2], sources=ids[3])


def _buffer_tables(module: Any) -> Iterable[Any]:
    return map(private.buffer_table, module.modules())


def _layout_of(module: Any) -> dict[str, Any]:
    return {name: is_lazy(it) or (it.shape, it.dtype) for name, it in module.named_parameters()}


def _explain_lost(name: str, what: str) -> CheckpointError:
    error = explain_unsavable(name, what)
    if what == _LAYOUT:
        remedy = "do not pass this module and its optimizer to State; state.loop then saves them"
        return error.replace(remedy=remedy)
    return error


class ScriptState:
    """The variables of a script's loops, and the attributes that it has added to its `State`.

    Attributes:
        generators: The random generators in the script's variables, by path.
        saved: The variables of the checkpoint, until the loops have taken them.
        has_optimizer: Whether the variables of `State.loop` include an optimizer.
        lost: By name, what has changed at the latest comparison, but cannot be saved.
        omitted: The names that the restored checkpoint has left out.
    """

    def __init__(
        self, contents: LoopContents, ignored: Collection[str], warn: Callable[[str], None]
    ) -> None:
        self._contents = contents
        self._ignored = ignored
        self._warn = warn
        self.generators: Generators = {}
        self.saved = SavedVariables()
        self._scopes: dict[str, Scope] = {}
        self._frame: FrameReference | None = None  # of `State.loop`, while it runs
        self._latest: PackedChanges | None = None  # of that loop, which later commits repeat
        self._start: tuple[PackedChanges, dict[str, Any]] | None = None  # with the generators
        self._leftovers: dict[str, Any] = {}  # the values at the start of the current item
        self._layouts: dict[str, Any] = {}  # of the given modules
        self._edits = OptimizerEdits({})  # of the optimizers that `State` was not given
        self._extras: dict[str, OptimizerExtras] = {}  # of the same optimizers
        self.has_optimizer = False
        self.lost: dict[str, str] = {}
        self.omitted: list[str] = []

    @property
    def is_watching(self) -> bool:
        """Return whether `State.loop` has begun, which saves any attribute of a given object."""
        return LOOP in self._scopes or self._latest is not None

    def find_generators(self, frame: FrameType, known: Generators) -> Generators:
        """Add the generators in a frame's variables, and return those that are new."""
        reach.note_script(frame)
        roots = {
            f"{PREFIX}{name}": value
            for name, value in FrameReference(frame).view().items()
            if name not in self._ignored and _names_generators(value)
        }
        covered = set(map(id, known.values()))
        new = {path: it for path, it in generators.find(roots).items() if id(it) not in covered}
        self.generators |= new
        return new

    def watch_attributes(self, state: Any, *, is_late: bool = False) -> None:
        """Begin to watch the attributes of a `State` that were not among its arguments.

        Args:
            is_late: Training has begun, so that any of them may have changed.
        """
        if ATTRIBUTES not in self._scopes:
            contents = self._contents
            given = {*contents.parts, *contents.loaders, *contents.values}
            view = partial(_added_attributes, ref(state), given)
            roots, limits = _describe_saved(contents, {})
            limits = replace(limits, ignored=self._ignored, compares_given=False)
            self._scopes[ATTRIBUTES] = scope = Scope(view, roots, limits, lambda _: Need.CERTAIN)
            if is_late:
                scope.assume_changed(only_tensors=False)

    def load(self, entries: Entries, shards: ShardedTensors, *, same_ranks: bool) -> None:
        """Take the variables of a checkpoint, and restore the attributes.

        Raises:
            CheckpointError: The checkpoint lacks something that `ignore` does not name.
        """
        entries = {name: arrays for name, arrays in entries.items() if name.startswith(PREFIX)}
        if OMISSIONS in entries:
            lost, omitted = codec.decode_parts(entries[OMISSIONS], OMISSIONS)
            self.omitted = sorted({*lost, *omitted, *self._ignored})
            for name, what in lost.items():
                if not any(f"{name}.".startswith(f"{each}.") for each in self._ignored):
                    raise CheckpointError(
                        f"the checkpoint lacks {name}, because {what} cannot be saved",
                        where="mpidl.torch.State",
                        remedy=f'to continue with its initial value, pass ignore=["{name}"] to '
                        "State. Otherwise delete the newest checkpoint",
                    )
        self.saved = SavedVariables(entries, shards, same_ranks)
        self._restore(ATTRIBUTES)

    def _restore(self, prefix: str, scope: str = "", *, only_early: bool = False) -> None:
        scopes = [self._scopes[scope or prefix], *self._scopes.values()]
        if prefix in self.saved.entries:
            restore_version_5(scopes, prefix, self.saved, only_early=only_early)
        scopes[0].restore(prefix, self.saved, only_early=only_early)
        if self.saved.unfit:
            self._warn(
                f"did not restore {list_names(self.saved.unfit)}, whose initial size depends on "
                "the number of ranks"
            )

    def _describe_frame(
        self, frame: FrameType, saved: dict[str, Any], source: object, listed: Collection[str]
    ) -> tuple[dict[str, Any], WalkLimits]:
        roots, limits = _describe_saved(self._contents, saved)
        ignored, sources = {*self._ignored, *listed}, {*limits.sources, id(source)}
        return roots, replace(limits, ignored=ignored, sources=sources, script=frame.f_globals)

    def open_loop(
        self, frames: list[FrameType], saved: dict[str, Any], items: object, listed: Collection[str]
    ) -> dict[str, Any]:
        """Watch and restore the variables of `State.loop`.

        Args:
            frames: The result of `script_frames`.
            saved: The values and generators that `State` saves itself.
            listed: The names in the loop's `variables`.

        Returns:
            The generator states with which the first item begins, if it was interrupted.
        """
        roots, limits = self._describe_frame(frames[-1], saved, items, listed)
        for frame in frames[:-1]:
            if not reach.is_library(str(frame.f_globals.get("__name__"))):
                roots[f"<{frame.f_code.co_name}>"] = FrameReference(frame)
        self._frame = FrameReference(frames[-1])
        self._scopes[LOOP] = scope = Scope(self._frame.view, roots, limits, self._frame.need)
        scope.walk.unchecked -= set(listed)
        self._layouts = {name: _layout_of(it) for name, it in self._contents.modules.items()}
        optimizers = self._find_instances(Optimizer)
        self.has_optimizer = bool(optimizers)
        given = [it for it in self._contents.parts.values() if is_a(it, Optimizer)]
        groups = {id(group) for optimizer in given for group in optimizer.param_groups}
        added = {
            name: optimizer
            for name, optimizer in optimizers.items()
            if groups.isdisjoint(map(id, optimizer.param_groups))
        }
        self._edits = OptimizerEdits(added)
        hooked = {name: it for name, it in added.items() if private.has_step_hooks(it)}
        self._extras = {name: OptimizerExtras(optimizer) for name, optimizer in hooked.items()}
        start = self.saved.entries.get(START_GENERATORS)
        self._restore(LOOP, only_early=start is not None)
        self._restore(START, LOOP)
        self._complete_optimizers()
        self.saved = SavedVariables()  # within an epoch, `State.iterate` loads the file again
        return codec.decode_parts(start, START_GENERATORS) if start else {}

    def _find_instances(self, cls: type) -> dict[str, Any]:
        records = self._scopes[LOOP].walk.records.values()
        return {dotted(it.path): it.value for it in records if is_a(it.value, cls)}

    def _complete_optimizers(self) -> None:
        """Restore the edits and the gradients of the optimizers that `State` was not given."""
        if saved := self.saved.entries.get(OPTIMIZER_VALUES):
            self._edits.restore(codec.decode_parts(saved, OPTIMIZER_VALUES))
        if saved := self.saved.entries.get(GRADIENTS):
            by_name = self.saved.shards.insert(codec.decode_parts(saved, GRADIENTS))
            for name in by_name.keys() & self._extras.keys():
                self._extras[name].restore_gradients(by_name[name])
                self._extras[name].move_state()

    def loaders(self) -> dict[str, Any]:
        """Return the loaders that the variables of `State.loop` lead to."""
        return self._find_instances(DataLoader)

    def begin_item(self, by_path: Generators) -> None:
        """Copy what the start of an epoch needs to run again."""
        assert self._frame is not None
        changes = self._scopes[LOOP].pack(is_quick=True, copies=True)
        self.lost = changes.lost
        self._start = changes, generators.capture(by_path)
        variables = self._frame.view().items()
        self._leftovers = {name: it for name, it in variables if not reach.is_ignored(it)}

    def is_breaking(self) -> bool:
        """Return whether `break` or `return` is ending `State.loop`."""
        return self._frame is not None and self._frame.is_leaving_loop()

    def end_item(self) -> None:
        """Release the copies of `begin_item`."""
        self._start = None
        self._leftovers = {}

    def resume_item(self) -> None:
        """Restore the variables of `State.loop` as they were within the epoch."""
        self._restore(LOOP)
        self._complete_optimizers()

    def open_epoch(
        self, frame: FrameType, saved: dict[str, Any], loader: object, listed: Collection[str]
    ) -> Scope:
        """Watch those variables of `State.iterate` that `State.loop` does not watch."""
        roots, limits = self._describe_frame(frame, saved, loader, listed)
        reference = FrameReference(frame)
        if self._frame is None:  # variables from the previous epoch cannot be told from the others
            scope = Scope(
                reference.view, roots, limits, lambda name: min(reference.need(name), Need.POSSIBLE)
            )
        else:
            outer = self._scopes[LOOP]
            outer.walk.find_changes(is_quick=True)  # the start of the epoch may have set a counter
            if self._start is not None:
                self._start[0].packer.release_unchanged()
            view = reference.view()
            has_same_globals = frame.f_globals is self._frame.globals
            skipped = set()
            for name, value in view.items():
                is_shared = frame is self._frame.find() or (
                    has_same_globals and name not in view.local_names
                )
                is_leftover = self._leftovers.get(name) is value and not is_scalar(value)
                is_carried = name in (outer.walk.root.fields or ()) and self._frame.need(name)
                if is_shared and (is_carried or is_leftover):
                    skipped.add(name)
            limits = replace(limits, outer=outer.walk.records, skipped=skipped)
            outer.inner = scope = Scope(reference.view, {}, limits, reference.need, outer)
            scope.assume_changed(only_tensors=True)
        self._leftovers = {}
        self._scopes[EPOCH] = scope
        return scope

    def resume_epoch(self) -> None:
        """Restore the variables of `State.iterate`."""
        self._restore(EPOCH)
        if self._frame is not None:
            self.saved = SavedVariables()

    def close_epoch(self, scope: Scope) -> None:
        """Stop watching the result of `open_epoch`."""
        if self._scopes.get(EPOCH) is scope:
            del self._scopes[EPOCH]
            if LOOP in self._scopes:
                self._scopes[LOOP].inner = None

    def close_loop(self) -> None:
        """Release the frame of `State.loop`. Later commits repeat its variables."""
        if (scope := self._scopes.pop(LOOP, None)) and self._latest is None:
            self._latest = scope.pack(is_quick=False)
            self._latest.packer.finish()
        for extras in self._extras.values():
            extras.hook.remove()
        self._frame = None
        self._layouts = {}
        self.end_item()

    def compare(self, *, is_quick: bool = False) -> dict[str, PackedChanges]:
        """Return the changes of each scope, and set `lost`."""
        changes: dict[str, PackedChanges] = {}
        for prefix, scope in self._scopes.items():
            outer = changes.get(LOOP) if prefix == EPOCH else None
            changes[prefix] = scope.pack(is_quick=is_quick, outer=outer)
        self.lost = {name: what for each in changes.values() for name, what in each.lost.items()}
        for name, before in self._layouts.items():
            now = _layout_of(self._contents.modules[name])
            is_same = now.keys() == before.keys() and all(before[n] in (True, now[n]) for n in now)
            if not (is_same or name in self._ignored):
                self.lost = {name: _LAYOUT} | self.lost
        return changes

    def require_saved(self, path: object = None) -> None:
        """Raise CheckpointError if anything is `lost`. The checkpoint at `path` has the rest."""
        for name, what in self.lost.items():
            error = _explain_lost(name, what)
            if path is not None and what != _LAYOUT:
                error = error.replace(remedy=f"{error.remedy}; it then continues from {path}")
            raise error

    def capture(self, shards: ShardedTensors, *, is_in_epoch: bool) -> Entries:
        """Encode everything that has changed and can be saved, and set `lost`."""
        changes = self.compare()
        entries: Entries = {}
        if not is_in_epoch:
            changes.pop(EPOCH, None)
        elif self._start is not None:
            changes[START] = self._start[0]
            entries[START_GENERATORS] = codec.encode_parts(self._start[1], START)
        self._latest = changes.get(LOOP, self._latest)
        if self._latest is not None:
            changes[LOOP] = self._latest
        else:  # no loop has taken them yet
            entries |= {
                name: arrays
                for name, arrays in self.saved.entries.items()
                if name.startswith((LOOP, GRADIENTS, OPTIMIZER_VALUES))
                or (is_in_epoch and EPOCH not in self._scopes and not name.startswith(ATTRIBUTES))
            }
        if self._edits.given:
            gradients = {name: extras.capture({}) for name, extras in self._extras.items()}
            entries[GRADIENTS] = codec.encode_parts(shards.extract(gradients, GRADIENTS), GRADIENTS)
            entries[OPTIMIZER_VALUES] = codec.encode_parts(self._edits.given, OPTIMIZER_VALUES)
        omitted = sorted(set().union(*(each.omitted for each in changes.values())))
        entries[OMISSIONS] = codec.encode_parts((self.lost, omitted), OMISSIONS)
        for prefix, packed in changes.items():
            entries |= packed.encode(prefix, shards)
        return entries
