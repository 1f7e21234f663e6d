"""Detects which parameters a module's own code modifies, without copying them in each step.

An in-place operation increments a parameter's version counter, and an assignment changes its
address. Operations on `.data` do neither, so accesses to `Parameter.data` are intercepted during a
run. Other changes, such as through `.data` of a view, are found by comparing all values in the
first pass, and checksums in some later passes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from itertools import chain
from operator import is_
from typing import Any, NamedTuple

import torch
from torch.nn import Parameter

from mpidl.adapter.binding.audit import WriteAudit
from mpidl.adapter.binding.gradients import as_real
from mpidl.adapter.memory import trim_heap
from mpidl.base.accelerator.streams import TensorEvent, TensorStream
from mpidl.base.patches.private import parameter_table, submodule_table, tensor_version
from mpidl.base.patches.replace import PARAMETER_DATA
from mpidl.errors import ConfigError
from mpidl.nn.usage import ATOL, RTOL


class Structure:
    """Detects submodules and parameters that a module adds or replaces during a pass.

    Args:
        module: The module.
        prefix: Name of its layer, for messages.
    """

    def __init__(self, module: Any, prefix: str) -> None:
        self._module = module
        self._prefix = prefix
        self._known = list(module.parameters())  # keeps the ids in use
        self._ids = set(map(id, self._known))
        self._record()

    def _record(self) -> None:
        layers = list(self._module.modules())
        # Views of the dictionaries follow later changes, and are much faster than `parameters()`.
        self._tables = [
            t.values() for m in layers for t in (parameter_table(m), submodule_table(m))
        ]
        self._entries = list(chain.from_iterable(self._tables))

    def check(self) -> None:
        """Check that the module has not added or replaced a trainable parameter.

        Raises:
            ConfigError: The module has a new trainable parameter.
        """
        entries = list(chain.from_iterable(self._tables))
        if len(entries) == len(self._entries) and all(map(is_, entries, self._entries)):
            return
        for name, tensor in self._module.named_parameters():
            if tensor.requires_grad and id(tensor) not in self._ids:
                raise ConfigError(
                    "the module has created this parameter during training, but a run cannot add "
                    "parameters to its optimizer and checkpoints",
                    where=f"{self._prefix}.{name}",
                    remedy="create it in __init__ (it is not updated until it is used); to give an "
                    "existing parameter new values, assign them to its .data",
                )
        self._record()


AUDIT_INTERVAL = 256  # steps between comparisons of checksums; before that, at powers of two
# Process-wide, like the property that reads it: the tracker whose module is running.
_active: ChangeTracker | None = None
_unaccessed: set[int] = set()  # ids of the frozen parameters whose `.data` has not been used


def intercepting_data() -> AbstractContextManager[None]:
    """Return a context in which `Parameter.data` behaves the same, but notifies the tracker."""

    def get(parameter: Any) -> Any:
        data = super(Parameter, parameter).data  # first, because it may fetch the rows of a table
        _unaccessed.discard(id(parameter))
        if _active is not None:
            _active.accessed(parameter)
        return data

    def assign(parameter: Any, value: Any) -> None:
        _unaccessed.discard(id(parameter))
        if _active is not None:
            _active.accessed(parameter)
        inherited: Any = super(Parameter, type(parameter))
        inherited.data.__set__(parameter, value)

    return PARAMETER_DATA.replaced(property(get, assign, doc=torch.Tensor.data.__doc__))


def _is_audited(step: int) -> bool:
    return step & (step - 1) == 0 or step % AUDIT_INTERVAL == 0


class FrozenWatch:
    """Detects the frozen parameters that may have been written to since this object was created."""

    def __init__(self, tensors: Mapping[str, Any]) -> None:
        self._versions = [(name, t, tensor_version(t)) for name, t in tensors.items()]
        _unaccessed.update(map(id, tensors.values()))

    def touched(self) -> list[str]:
        """Return the names of the parameters that may have been written to."""
        return [
            name
            for name, tensor, version in self._versions
            if tensor_version(tensor) != version or id(tensor) not in _unaccessed
        ]


class _Comparison(NamedTuple):
    """A comparison of checksums.

    Attributes:
        flags: Whether each parameter differs. A host tensor that is valid after the event `copied`.
        known: The parameters whose change was detected in another way.
        step: The step in which the result is read.
    """

    flags: Any
    copied: TensorEvent
    known: set[int]
    step: int


class ChangeTracker:
    """Detects parameters that a module modifies during a pass, and saves their old values.

    Args:
        tensors: The trainable parameters.
        watched: Indices of the parameters that are known to be changed in place.
        copies_all: Copy all parameters for the first pass. If False, use a `WriteAudit`.

    Attributes:
        originals: The values at the start of the step, by parameter index. None for a parameter
            whose change was detected only afterward.
        temporary: Parameter values saved before a pass, to undo the changes that the pass makes.
        relied_on: For the parameters in `originals`, the elements that had a nonzero gradient.
        overlooked: Indices of the parameters whose changes in earlier steps may have been missed.
        uneven: Indices of the parameters that the micro-batches of this step change inconsistently.
        tables: Indices of the tables with sparse gradients. Their checksums are compared only at
            powers of two, so that the mean cost of a step does not depend on their size.
        audits_tables: False if rows are fetched during a pass, which would look like a change.
    """

    def __init__(
        self, tensors: Sequence[Any], watched: Iterable[int], *, copies_all: bool = True
    ) -> None:
        self._tensors = tensors
        self._indices = {id(tensor): index for index, tensor in enumerate(tensors)}
        self._watched = set(watched)
        self._versions = list(map(tensor_version, tensors))
        self._has_trained = self._has_run = False
        self._audit: dict[int, Any] = {}  # during the first forward pass, host copies by index
        self._copies_all = copies_all
        self._auditing = ExitStack()
        self.originals: dict[int, Any] = {}
        self.temporary: dict[int, Any] = {}
        self.relied_on: dict[int, Any] = {}
        self.uneven: set[int] = set()
        self.overlooked: set[int] = set()
        self._untraceable: set[int] = set()  # changed without a trace, so possibly in every pass
        self.tables: set[int] = set()
        self.audits_tables = True
        self._steps = 0
        self._checksums: Any = None
        self._comparison: _Comparison | None = None
        self._saved = self.originals
        self._is_between = False  # a micro-batch of this step has ended, and no other has begun
        self._inherited: dict[int, tuple[Any, Any, Any]] = {}  # values, changed and used elements
        self._touched: set[int] = set()  # in this micro-batch, as is `_used`
        self._used: set[int] = set()

    def begin_pass(self, *, temporary: bool) -> None:
        """Save the parameters that are expected to change, and start intercepting `.data`."""
        self._saved = self.temporary if temporary else self.originals
        is_first = not self._has_trained and not (temporary and self._has_run)
        if is_first:
            self._has_trained, self._has_run = not temporary, True
            copied = enumerate(self._tensors if self._copies_all else ())
            exempt = self._exempt()
            self._audit = {i: t.detach().to("cpu", copy=True) for i, t in copied if i not in exempt}
            self._checksums = None if self._copies_all else self._compute_checksums()
        elif not temporary and not self._is_between and _is_audited(self._steps):
            self._checksums = self._compute_checksums()
        if self._is_between and not temporary:
            self._inherit()
        for index in self._watched:
            self._save(index)
        if is_first and not self._copies_all:
            self._auditing.enter_context(WriteAudit(self._tensors, self._audit))
        self.resume()

    @property
    def is_auditing(self) -> bool:
        """Whether `scan` will compare all parameters with their values before this pass."""
        return bool(self._audit) or self._checksums is not None

    def _exempt(self) -> set[int]:
        """Return the indices of the parameters whose values are not compared in this step."""
        is_due = self.audits_tables and self._steps & (self._steps - 1) == 0
        return set() if is_due else self.tables

    def _compute_checksums(self) -> Any:
        words = [as_real(tensor).reshape(-1).view(torch.int32) for tensor in self._tensors]
        for index in self._exempt():
            words[index] = words[index][:0]
        return torch.stack([each.sum(dtype=torch.int32) for each in words]) if words else None

    def _find_hidden(self, changed: set[int]) -> set[int]:
        """Return the parameters whose checksums reveal a change, other than those in `changed`.

        After the first steps, the result from a GPU is read two steps late, to avoid waiting.
        """
        if self._checksums is not None:
            differs = self._checksums != self._compute_checksums()
            is_late = not differs.is_cpu and self._steps > 2
            flags = differs.to("cpu", non_blocking=is_late)
            copied = TensorStream(differs.device).record()
            known = {*self._saved, *changed}
            self._comparison = _Comparison(flags, copied, known, self._steps + 2 * is_late)
            self._checksums = None
        comparison = self._comparison
        if comparison is None or self._steps < comparison.step:
            return set()
        self._comparison = None
        if not comparison.copied.done:
            comparison.copied.synchronize()
        return set(comparison.flags.nonzero().view(-1).tolist()) - comparison.known

    def resume(self) -> None:
        """Start intercepting accesses to `.data`."""
        global _active
        _active = self

    def pause(self) -> None:
        """Stop intercepting accesses to `.data`."""
        global _active
        _active = None
        if not self._copies_all:
            self._auditing.close()

    def accessed(self, parameter: Any) -> None:
        """Save a parameter's value before the module accesses its `.data`."""
        index = self._indices.get(id(parameter))
        if index is not None:
            self._touched.add(index)
            self._save(index)

    def scan(self, moved: Sequence[int]) -> None:
        """Detect parameter changes made without `.data`, and save those parameters in later passes.

        Args:
            moved: Indices of the parameters that were assigned other memory.
        """
        versions = list(map(tensor_version, self._tensors))
        is_auditing = self.is_auditing or self._comparison is not None
        if versions == self._versions and not moved and not is_auditing:
            return
        changed = set(moved)
        changed.update(i for i, version in enumerate(versions) if version != self._versions[i])
        self._versions = versions
        if self._audit:
            self._compare_audit(changed)
            trim_heap()  # malloc would keep the memory of the copies for the whole run
        if hidden := self._find_hidden(changed):
            if self._steps > 2:  # all steps until then are audited
                self.overlooked |= hidden
            changed |= hidden
            self._untraceable |= hidden
        for index in changed:
            self._saved.setdefault(index, None)
        self._watched |= changed
        self._touched |= changed

    def _compare_audit(self, changed: set[int]) -> None:
        """Add the parameters that differ from their copies to `changed`, and free the copies."""
        audit, self._audit = self._audit, {}
        for index, original in audit.items():
            tensor = self._tensors[index].detach()
            if index in changed or not torch.equal(original, tensor.cpu()):
                if index not in changed and index not in self._touched:
                    self._untraceable.add(index)
                changed.add(index)
                self._saved.setdefault(index, original.to(tensor.device))

    def accept_versions(self) -> None:
        """Record the current version counters, so that earlier in-place changes are ignored."""
        self._versions = list(map(tensor_version, self._tensors))

    def observe(self, index: int, gradient: Any) -> None:
        """Record which elements of a possibly modified parameter have a nonzero gradient."""
        if index in self.originals:
            self._used.add(index)
            self.relied_on[index] = (as_real(gradient) != 0) | self.relied_on.get(index, False)

    def _inherit(self) -> None:
        """Save the modified parameters' values at the start of a later micro-batch of the step."""
        self._is_between = False
        self._touched, self._used = set(), set()
        for index, original in self.originals.items():
            values = as_real(self._tensors[index]).clone()
            changed = values.isfinite() if original is None else values != as_real(original)
            self._inherited[index] = values, changed, self.relied_on.get(index, False)

    def end_micro_batch(self) -> None:
        """Check whether this micro-batch changed parameters in the same way as the earlier ones.

        Single-process training runs the whole batch in one pass, so it makes each change once.
        Repeating the change in every micro-batch is harmless if it is idempotent, such as clamping
        the weights, but not if it is cumulative. A change that only one micro-batch makes may
        depend on that micro-batch alone. Parameters with these problems are added to `uneven`.
        """
        inherited, self._inherited, self._is_between = self._inherited, {}, True
        for index, (values, changed, relied_on) in inherited.items():
            if index in self._touched or index in self._untraceable:
                close = torch.isclose(as_real(self._tensors[index]), values, RTOL, ATOL, True)
                is_uneven = (~close & (changed | relied_on)).any()
            else:
                is_uneven = index in self._used and changed.any()
            if is_uneven:
                self.uneven.add(index)

    def reset(self) -> None:
        """Clear the recorded parameter changes at the end of a step."""
        if self.originals or self._inherited:
            for record in (self.originals, self.relied_on, self.uneven, self._inherited):
                record.clear()
            self.overlooked.clear()
        self._steps += self._is_between
        self._checksums = None
        self._is_between = False

    def changed(self) -> list[int]:
        """Return the indices of the parameters whose values may differ from the originals."""
        return [
            index
            for index, original in self.originals.items()
            if original is None or not torch.equal(original, self._tensors[index])
        ]

    def _save(self, index: int) -> None:
        if index not in self._saved:
            self._saved[index] = self._tensors[index].detach().clone()
