"""Saves the state that a script has not passed to `State`, but changes in its loops.

A restart within an epoch runs the code between the two `for` lines again. That code first gets the
generators and small values of the epoch's start, so that it draws the same order of samples.
`State.iterate` then restores everything as it was at the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from functools import partial
from types import FrameType
from typing import Any
from weakref import ref

from torch.optim import Optimizer

from mpidl.adapter.snapshot import codec
from mpidl.base.messages import list_names
from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import Generators
from mpidl.base.usercode.inspection import ObjectView, is_a
from mpidl.torch.resume.changes import ValueKind, classify_value, is_scalar
from mpidl.torch.resume.contents import LoopContents
from mpidl.torch.resume.edits import OptimizerEdits
from mpidl.torch.resume.files import Entries
from mpidl.torch.resume.frames import FrameReference, first_uses
from mpidl.torch.resume.scope import LARGE, SavedVariables, Scope, ScopeRules, dotted
from mpidl.torch.resume.sharded import ShardedTensors

# The prefixes of entries, and of the paths of generators
PREFIX = "script's "
ATTRIBUTES, LOOP, EPOCH = f"{PREFIX}attribute", f"{PREFIX}variable", f"{PREFIX}epoch variable"
START, START_GENERATORS = f"{PREFIX}start variable", f"{PREFIX}start generators"
OPTIMIZER_VALUES = f"{PREFIX}optimizer values"


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _added_attributes(state: ref[Any], given: Collection[str]) -> ObjectView:
    view = ObjectView(state())
    for name in [name for name in view if name in given or str(name).startswith("_")]:
        del view[name]
    return view


class ScriptState:
    """The variables of a script's loops, and the attributes that it has added to its `State`.

    Attributes:
        generators: The random generators in the script's variables, by path.
        saved: The variables of the checkpoint, until the loops have taken them.
        has_optimizer: Whether the variables of `State.loop` include an optimizer.
    """

    def __init__(self, ignored: Collection[str], warn: Callable[[str], None]) -> None:
        self._ignored = ignored
        self._warn = warn
        self.generators: Generators = {}
        self.saved = SavedVariables()
        self._scopes: dict[str, Scope] = {}
        self._frame: FrameReference | None = None  # of `State.loop`, while it runs
        self._start: Entries = {}
        self._leftovers: dict[str, Any] = {}  # the values at the start of the current item
        self._edits = OptimizerEdits({})  # of the optimizers that `State` was not given
        self.has_optimizer = False

    def find_generators(self, frame: FrameType, known: Generators) -> Generators:
        """Add the generators in a frame's variables, and return those that are new."""
        roots = {
            f"{PREFIX}{name}": value
            for name, value in FrameReference(frame).view().items()
            if name not in self._ignored
            and classify_value(value, _package_of(frame))
            not in (ValueKind.OPAQUE, ValueKind.IGNORED)
        }
        covered = set(map(id, known.values()))
        new = {path: it for path, it in generators.find(roots).items() if id(it) not in covered}
        self.generators |= new
        return new

    def _rules(self, frame: FrameType, contents: LoopContents, saved: dict[str, Any]) -> ScopeRules:
        groups = {
            f"{name}.param_groups.{index}": group
            for name, part in contents.parts.items()
            if is_a(part, Optimizer)
            for index, group in enumerate(part.param_groups)
        }
        objects = groups | saved | contents.parts
        objects = {f"<{name}>": it for name, it in objects.items() if not is_scalar(it)}
        sources = [id(part) for part in contents.parts.values() if is_a(part, Iterable)]
        sources = [each for each in sources if each not in map(id, contents.modules.values())]
        return ScopeRules(_package_of(frame), self._ignored, objects, sources)

    def watch_attributes(
        self, state: Any, frame: FrameType, contents: LoopContents, *, is_late: bool = False
    ) -> None:
        """Begin to watch the attributes of a `State` that were not among its arguments.

        Args:
            is_late: Training has begun, so that any of them may have changed.
        """
        if ATTRIBUTES not in self._scopes:
            given = {*contents.parts, *contents.loaders, *contents.values}
            view = partial(_added_attributes, ref(state), given)
            rules = replace(self._rules(frame, contents, {}), requires_new=True)
            self._scopes[ATTRIBUTES] = scope = Scope(view, rules)
            if is_late:
                scope.assume_changed()

    def load(self, entries: Entries, shards: ShardedTensors, *, same_ranks: bool) -> None:
        """Take the variables of a checkpoint, and restore the attributes."""
        entries = {name: arrays for name, arrays in entries.items() if name.startswith(PREFIX)}
        self.saved = SavedVariables(entries, shards, same_ranks)
        self._restore(ATTRIBUTES)

    def _restore(self, prefix: str, scope: str = "", *, only_large: bool = False) -> None:
        self._scopes[scope or prefix].restore(prefix, self.saved, only_large=only_large)
        if self.saved.unfit:
            self._warn(
                f"did not restore {list_names(self.saved.unfit)}, whose initial size depends on "
                "the number of ranks"
            )

    def _frame_rules(
        self, frame: FrameType, contents: LoopContents, saved: dict[str, Any], source: object
    ) -> ScopeRules:
        rules = self._rules(frame, contents, saved)
        read_later = first_uses(frame, after_loop=True)
        read_in_loop = first_uses(frame, after_loop=False)

        def is_temporary(name: str, kind: ValueKind) -> bool:
            is_object = kind in (
                ValueKind.PLAIN,
                ValueKind.STRUCTURE,
                ValueKind.OPAQUE,
            )  # such as a batch
            return is_object and read_in_loop.get(name) is False

        return replace(
            rules,
            sources=[*rules.sources, id(source)],
            keeps_new=lambda name, value: read_later.get(name, False) or is_scalar(value),
            is_temporary=is_temporary,
        )

    def open_loop(
        self,
        frame: FrameType,
        contents: LoopContents,
        saved: dict[str, Any],
        items: object,
        listed: Collection[str],
    ) -> dict[str, Any]:
        """Watch and restore the variables of `State.loop`.

        Args:
            saved: The values and generators that `State` saves itself.
            listed: The names in the loop's `variables`.

        Returns:
            The generator states with which the first item begins, if it was interrupted.
        """
        rules = self._frame_rules(frame, contents, saved, items)
        rules = replace(rules, ignored={*self._ignored, *listed})
        self._frame = FrameReference(frame)
        self._scopes[LOOP] = scope = Scope(self._frame.view, rules)
        self.has_optimizer = any(is_a(it, Optimizer) for it in scope.objects.values())
        start = self.saved.entries.get(START_GENERATORS)
        added = {name: it for name, it in scope.objects.items() if name not in rules.saved}
        self._edits = OptimizerEdits(
            {name: it for name, it in added.items() if is_a(it, Optimizer)}
        )
        self._restore(LOOP, only_large=start is not None)
        self._restore(START, LOOP)
        self._apply_edits()
        self.saved = SavedVariables()  # within an epoch, `State.iterate` loads the file again
        return codec.decode_parts(start, START_GENERATORS) if start else {}

    def _apply_edits(self) -> None:
        if saved := self.saved.entries.get(OPTIMIZER_VALUES):
            self._edits.restore(codec.decode_parts(saved, OPTIMIZER_VALUES))

    def loaders(self) -> dict[str, Any]:
        """Return the loaders and datasets among the variables of `State.loop`."""
        leaves = self._scopes[LOOP].leaves()
        return {dotted(path): it.value for path, it in leaves if it.kind == ValueKind.DATA}

    def begin_item(self, by_path: Generators, shards: ShardedTensors) -> None:
        """Copy what the start of an epoch needs to run again."""
        assert self._frame is not None
        entries = self._scopes[LOOP].capture(START, shards, LARGE)
        entries[START_GENERATORS] = codec.encode_parts(generators.capture(by_path), START)
        self._start = {name: [it.copy() for it in arrays] for name, arrays in entries.items()}
        self._leftovers = {
            name: value
            for name, value in self._frame.view().items()
            if classify_value(value, "") != ValueKind.IGNORED
        }

    def is_breaking(self) -> bool:
        """Return whether `break` or `return` is ending `State.loop`."""
        return self._frame is not None and self._frame.is_leaving_loop()

    def end_item(self) -> None:
        """Release the copies of `begin_item`."""
        self._start = {}
        self._leftovers = {}

    def resume_item(self) -> None:
        """Restore the variables of `State.loop` as they were within the epoch."""
        self._restore(LOOP)
        self._apply_edits()

    def open_epoch(
        self,
        frame: FrameType,
        contents: LoopContents,
        saved: dict[str, Any],
        loader: object,
        listed: Collection[str],
    ) -> Scope:
        """Watch those variables of `State.iterate` that `State.loop` does not watch."""
        rules = self._frame_rules(frame, contents, saved, loader)
        rules = replace(rules, ignored={*self._ignored, *listed})
        reference = FrameReference(frame)
        skipped: set[str] = set()
        if self._frame is None:  # variables from the previous epoch cannot be told from the others
            rules = replace(rules, is_temporary=lambda name, kind: True)
        else:
            outer = self._scopes[LOOP]
            outer.find_changes(0)  # the start of the epoch may have set a counter
            view = reference.view()
            has_same_globals = frame.f_globals is self._frame.globals
            for name, value in view.items():
                is_shared = frame is self._frame.find() or (
                    has_same_globals and name not in view.local_names
                )
                is_leftover = self._leftovers.get(name) is value and not is_scalar(value)
                if is_shared and (name in outer.watched or is_leftover):
                    skipped.add(name)
            rules = replace(rules, saved=outer.objects | rules.saved, keeps_tensors=True)
        self._leftovers = {}
        self._scopes[EPOCH] = scope = Scope(reference.view, rules, skipped)
        return scope

    def resume_epoch(self) -> None:
        """Restore the variables of `State.iterate`."""
        self._restore(EPOCH)
        if self._frame is not None:
            self.saved = SavedVariables()

    def close_epoch(self, scope: Scope) -> None:
        """Stop watching the result of `open_epoch`."""
        scope.close(keep=False)
        if self._scopes.get(EPOCH) is scope:
            del self._scopes[EPOCH]

    def close_loop(self) -> None:
        """Release the frame of `State.loop`. Later commits repeat its variables."""
        if LOOP in self._scopes:
            self._scopes[LOOP].close(keep=True)
        self._frame = None
        self.end_item()

    def check(self, contents: LoopContents) -> None:
        """Raise CheckpointError if state has changed that cannot be saved."""
        contents.require_attributes()
        for scope in self._scopes.values():
            scope.capture(PREFIX, contents.sharded_tensors())

    def capture(self, shards: ShardedTensors, *, is_in_epoch: bool) -> Entries:
        """Encode everything that has changed.

        Raises:
            CheckpointError: A changed value cannot be saved.
        """
        entries = dict(self._start) if is_in_epoch else {}
        if self._edits.given:
            entries[OPTIMIZER_VALUES] = codec.encode_parts(self._edits.given, OPTIMIZER_VALUES)
        if LOOP not in self._scopes:  # no loop has taken them yet
            entries |= {
                name: arrays
                for name, arrays in self.saved.entries.items()
                if name.startswith(LOOP) or (is_in_epoch and EPOCH not in self._scopes)
            }
        for prefix, scope in self._scopes.items():
            if prefix != EPOCH or is_in_epoch:
                entries |= scope.capture(prefix, shards)
        return entries
