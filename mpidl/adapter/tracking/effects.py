"""Finds the side effects of a module's forward pass: the state that each pass modifies."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn import Module

from mpidl.adapter.lightning.classes import is_lightning
from mpidl.adapter.snapshot.walk import EXTRA_STATE, Path, Walk, display_name, is_buffer
from mpidl.adapter.tracking.attributes import Attributes, Records, differing
from mpidl.base.patches import private
from mpidl.base.usercode.inspection import is_a

COMPARED_ELEMENTS = 1 << 20  # at once, in float64


@dataclass(frozen=True)
class Effects:
    """The changes that test passes made to a module's state. They are used for warnings.

    Attributes:
        advancing: State that each training pass changes and that the results can depend on.
        written: The part of `advancing` that is changed in place, and not assigned.
        harmless: Batch norm statistics, caches and records of intermediate results.
        resized: Buffers whose shape changed.
        has_changes: Whether anything but batch norm statistics changed.
    """

    advancing: tuple[str, ...] = ()
    written: frozenset[str] = frozenset()
    harmless: frozenset[str] = frozenset()
    resized: frozenset[str] = frozenset()
    has_changes: bool = False


def are_close(first: Any, second: Any, tolerance: float = 1e-5) -> bool:
    """Return whether two output tensors are equal up to rounding."""
    if first.shape != second.shape:
        return False
    if not first.numel():
        return True
    tensors = torch.atleast_1d(first.detach(), second.detach())
    axis = tensors[0].shape.index(max(tensors[0].shape))
    count = -(-first.numel() // COMPARED_ELEMENTS)
    error = largest = 0.0
    for blocks in zip(*(tensor.chunk(count, axis) for tensor in tensors), strict=True):
        expected, actual = (block.double().nan_to_num() for block in blocks)
        error = max(error, float((expected - actual).abs().max()))
        largest = max(largest, float(expected.abs().max()))
    return error <= tolerance * largest


class EffectProbe:
    """Finds the state that forward passes modify, using a throwaway instance of a module.

    Args:
        module: A module that has not run a pass yet.
    """

    def __init__(self, module: Any) -> None:
        self._module = module
        self._shapes = {name: buffer.shape for name, buffer in module.named_buffers()}
        self._trainable = {id(tensor) for tensor in module.parameters() if tensor.requires_grad}
        self._frozen = [tensor for tensor in module.parameters() if not tensor.requires_grad]
        self.attributes = Attributes(module, self._trainable, summarized=self._frozen)

    def _records(self) -> Records:
        return self.attributes.records(Walk(self._module, self._trainable).entries)

    def classify(self, run: Callable[[int, bool], Any], statistics: Collection[int]) -> Effects:
        """Classify the module's state changes by whether they can affect results; may run more
        passes.

        Args:
            run: Runs the module on the batch with a given number, in training mode or not.
            statistics: Ids of the buffers that hold batch norm statistics.
        """
        unfrozen = {id(tensor) for tensor in self._frozen if tensor.requires_grad}
        entries = Walk(self._module, self._trainable).entries
        first, initial = self.attributes.records(entries), self.attributes.entries
        assigned = [p for p, e in entries.items() if p in initial and _is_new(initial[p], e)]
        norms = {path for path, entry in entries.items() if id(entry.value) in statistics}
        changed = [p for p in differing(self.attributes.initial, first) if p not in norms]
        changed = [p for p in changed if p not in entries or id(entries[p].value) not in unfrozen]
        advancing = []
        if changed:
            before = run(0, False)
            output, second = run(1, True), self._records()
            feeds_back = not are_close(output, run(1, True))
            repeated = set(differing(second, self._records()))
            feeds_back |= not norms and not are_close(before, run(0, False))
            sampled = set(differing(first, second)) if feeds_back else set()
            saved = self._module.state_dict(keep_vars=True)
            for path in changed:
                is_flag = path in entries and type(entries[path].value) is bool
                is_saved = display_name(path) in saved or path[-1] == EXTRA_STATE
                if path in repeated or path in sampled or is_flag or is_saved:
                    advancing.append(path)
        shapes = {name: buffer.shape for name, buffer in self._module.named_buffers()}
        return Effects(
            advancing=tuple(map(display_name, advancing)),
            written=frozenset(map(display_name, {*advancing} - {*assigned})),
            harmless=frozenset(map(display_name, {*changed, *assigned, *norms} - {*advancing})),
            resized=frozenset(n for n, shape in self._shapes.items() if shapes.get(n) != shape),
            has_changes=bool(changed),
        )


def _is_new(before: Any, after: Any) -> bool:
    """Return whether a tensor attribute was computed again, as weight norm does in every pass."""
    is_tensor = is_a(after.value, torch.Tensor) and after.kind == "value"
    return is_tensor and before.value is not after.value


def unstable_paths(first: Any, second: Any) -> dict[Path, Any]:
    """Return the values that differ between two modules constructed with the same seed."""
    both = [
        Attributes(root, set(map(id, root.parameters() if isinstance(root, Module) else ())))
        for root in (first, second)
    ]
    paths = differing(both[0].initial, both[1].initial)
    for path, entry in both[0].entries.items():
        other = both[1].entries.get(path)
        comparable = entry.kind == "stored" and is_buffer(path) and other is not None
        if comparable and not _have_same_values(entry.value, other and other.value):
            paths.append(path)
    return {path: both[0].entries[path].value for path in paths if path in both[0].entries}


def _have_same_values(first: Any, second: Any) -> bool:
    if torch.nn.parameter.is_lazy(first) or first.layout != torch.strided:
        return True
    if second is None or (first.shape, first.dtype) != (second.shape, second.dtype):
        return False
    return bool(torch.equal(first, second) or torch.allclose(first, second, 0, 0, equal_nan=True))


def find_eval_parts(module: Module) -> tuple[str, ...]:
    """Return the submodules whose `eval()` matters, and would be undone by `module.train()`."""
    if is_lightning(module):  # its adapter keeps the modes, as Lightning does
        return ()
    # A module that is wholly in eval mode has an empty path; it was only used for inference.
    return tuple(filter(None, _find_eval_parts(module, "")))


def keep_in_eval_mode(module: Module, paths: Collection[str]) -> None:
    """Put the submodules with these paths back into eval mode."""
    for path, part in Module.named_modules(module) if paths else ():
        if path in paths:
            part.train(False)


def _find_eval_parts(module: Module, path: str) -> Iterator[str]:
    """Yield the outermost submodules in eval mode that have dropout or running statistics."""
    if _overrides_train(module):
        return
    if getattr(module, "training", True):
        for name, child in module.named_children():
            yield from _find_eval_parts(child, f"{path}.{name}" if path else name)
        return
    # An attribute, such as a list `self.modules`, may hide the methods of a submodule.
    is_trained = any(parameter.requires_grad for parameter in Module.parameters(module))
    if is_trained and type(module).__module__.startswith("transformers."):
        return  # `from_pretrained` has set this mode
    if any(map(_depends_on_mode, Module.modules(module))):
        yield path


def _overrides_train(module: Module) -> bool:
    return not str(getattr(module.train, "__module__", "")).startswith(("torch.", "transformers."))


def _depends_on_mode(layer: Module) -> bool:
    class_name = type(layer).__name__
    attributes = vars(layer)
    if isinstance(layer, torch.jit.ScriptModule):  # its attributes are stored in C++
        class_name = layer.original_name
        names = "p", "dropout", "track_running_stats"
        attributes = {name: getattr(layer, name, None) for name in names}
    rate = attributes.get("p" if "Dropout" in class_name else "dropout")
    has_dropout = isinstance(rate, float) and rate > 0
    has_statistics = attributes.get("track_running_stats") is True
    return (has_dropout or has_statistics) and not _overrides_train(layer)


def overlapping_tensors(module: Any) -> list[str]:
    """Return the tensors of a module that are views of another parameter or buffer."""
    spans: dict[int, list[tuple[int, int, Path]]] = {}
    for path, entry in Walk(module).entries.items():
        tensor = entry.value
        if entry.kind == "value" and _has_memory(tensor):
            last = sum(
                (n - 1) * step for n, step in zip(tensor.shape, tensor.stride(), strict=True)
            )
            start = tensor.storage_offset() * tensor.element_size()
            span = start, start + (last + 1) * tensor.element_size(), path
            # Not by address: a sharded parameter has none.
            spans.setdefault(private.storage_id(tensor), []).append(span)
    return [
        display_name(path)
        for group in spans.values()
        for index, (start, stop, path) in enumerate(group)
        if any(is_buffer(other) and a < stop and start < b for a, b, other in group[:index])
    ]


def find_aliased_parameters(module: Module) -> list[str]:
    """Return the parameters and buffers that share memory with another trainable parameter."""
    first_names: dict[tuple[int, int], str] = {}
    aliases = []
    for name, tensor in module.named_parameters():
        if tensor.requires_grad and _has_memory(tensor):
            place = private.storage_id(tensor), int(tensor.storage_offset())
            if first_names.setdefault(place, name) != name:
                aliases.append(name)
    trained = {storage for storage, _ in first_names}
    buffers = (pair for pair in module.named_buffers() if _has_memory(pair[1]))
    return aliases + [name for name, buffer in buffers if private.storage_id(buffer) in trained]


def _has_memory(tensor: Any) -> bool:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and not tensor.is_meta
    return is_plain and tensor.layout == torch.strided and tensor.numel() > 0
