"""Builds the graph of a PyTorch module, by recording its operations on one sample.

Each storage that depends on the sample has a *shadow*, with the id of each of its elements. A
tensor's strides also index the shadow, so views and in-place operations need no code of their own.
Whatever does not depend on the sample is a constant, such as a trunk network on fixed points.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.lib.stride_tricks import as_strided
from torch import Tensor

from mpidl.adapter.tensors import Arguments, channels_second, to_channels_last
from mpidl.adapter.verify import watch
from mpidl.adapter.verify.attributes import list_causes, sandbox
from mpidl.base.patches import private
from mpidl.base.usercode.code import explain
from mpidl.inference.chain.graph import DenseGraph, Ids, NotDenseError, Operand, is_constant
from mpidl.inference.export.c.operations import OPERATIONS, UnsupportedFormError
from mpidl.inference.export.completeness import refuse_incomplete
from mpidl.models.weights.module import find_module_source, refresh_module
from mpidl.nn import Model
from mpidl.nn.fields import FieldBatch
from mpidl.nn.specs import Shape

CONSTANT = -1  # in a shadow. A lower number marks the result of an unsupported operation.
UNSAFE_VIEWS = "_unsafe_view", "unsafe_split"  # views that PyTorch does not declare as such
# Operations that only copy elements, which are repeated on ids
COPIES = frozenset(
    {"cat", "clone", "constant_pad_nd", "copy", "diag_embed", "flip", "gather", "index"}
    | {"index_copy", "index_put", "index_select", "masked_fill", "repeat", "roll", "scatter"}
    | {"stack", "tril", "triu", "where"}
    | {f"{mode}_pad{axes}d" for mode in ("reflection", "replication") for axes in (1, 2, 3)}
)


def record_module(
    graph: DenseGraph, model: Model, shape: Shape, fields: Sequence[Shape] = ()
) -> None:
    """Add the steps of a model's module in evaluation mode to a new graph, and set its outputs.

    Args:
        shape: The shape of the features of a sample.
        fields: Other shapes for the inputs of a module that takes them separately.
    """
    if (source := find_module_source(model)) is None:
        raise NotDenseError("it mixes a PyTorch module with other layers")
    arguments = source.arguments
    if arguments.fields and fields:
        arguments = replace(arguments, fields=dict(zip(arguments.fields, fields, strict=True)))
    with sandbox(refresh_module(model)) as copy:
        kind = getattr(torch, model.parameters.dtype.name)
        copy.eval()
        if any(parameter.dtype != kind for parameter in copy.parameters()):
            copy.to(kind)  # a run may keep frozen weights in bfloat16
        run = partial(_run, copy, arguments, shape)
        x = torch.rand(watch.BATCH, len(graph.features), dtype=kind)
        recorder = _Recorder(graph, kind)
        sample = x[:1].clone()
        recorder.write(sample, graph.features[None])
        try:
            with torch.no_grad():
                expected = run(x.clone())[:1]  # also fills caches, which are not state
                findings = watch.watch_pass(copy, run, x)
                with recorder:
                    y = run(sample)
        except Exception as error:  # a user's module may raise anything
            raise NotDenseError(f"its module fails on a random sample: {explain(error)}") from error
    _check_findings(findings)
    graph.outputs = graph.to_ids(recorder.read(y)).ravel()
    expected, y = expected.nan_to_num(), y.nan_to_num()
    if y.shape != expected.shape or (y - expected).abs().max() > 1e-3 * (1 + y.abs().max()):
        raise NotDenseError("its module's result for a sample depends on the rest of the batch")


def _run(module: torch.nn.Module, arguments: Arguments, shape: Shape, rows: Tensor) -> Tensor:
    """Return the outputs for rows of features, with their channels last."""
    if arguments.fields:
        inputs = arguments.convert(FieldBatch.of_rows(rows, arguments.fields).arrays, rows.dtype)
    else:
        inputs = channels_second(rows.reshape(-1, *shape))
    return to_channels_last(arguments.call(module, inputs))


def _check_findings(findings: watch.Findings) -> None:
    if decision := findings.describe_decision():
        raise NotDenseError(decision)
    if findings.value_reads:
        raise NotDenseError(f"{findings.value_reads[0]} turns input values into Python numbers")
    if findings.changed:
        what = f"the C file does not update {list_causes(findings.changed)}"
        refuse_incomplete(what, "change state only if self.training is set")


def _list_tensors(values: object) -> list[Tensor]:
    return [value for value in private.tree_leaves(values) if isinstance(value, Tensor)]


def _replace_tensors(convert: Callable[[Tensor], object], values: Any) -> Any:
    if isinstance(values, list | tuple):
        return type(values)(_replace_tensors(convert, value) for value in values)
    return convert(values) if isinstance(values, Tensor) else values


def _find_storage(tensor: Tensor) -> int:
    return int(tensor.untyped_storage().data_ptr()) if private.has_storage(tensor) else 0


class _Recorder(private.TorchDispatchMode):  # type: ignore[misc]
    """Adds the operations on a sample to a graph.

    An unsupported operation is an error only if the outputs depend on it, so a module may check its
    inputs, or compute statistics for a log.
    """

    def __init__(self, graph: DenseGraph, dtype: torch.dtype) -> None:
        super().__init__()
        self.graph = graph
        self._dtype = dtype
        self._shadows: dict[int, tuple[Ids, Tensor]] = {}  # the tensor keeps its address taken
        self._failures: list[str] = []

    def _view_shadow(self, tensor: Tensor) -> Ids | None:
        if not tensor.numel() or _find_storage(tensor) not in self._shadows:
            return None
        ids = self._shadows[_find_storage(tensor)][0][tensor.storage_offset() :]
        return as_strided(ids, tensor.shape, [ids.itemsize * step for step in tensor.stride()])

    def _varies(self, tensor: Tensor) -> bool:
        ids = self._view_shadow(tensor)
        return ids is not None and bool((ids != CONSTANT).any())

    def write(self, tensor: Tensor, ids: Ids | int) -> None:
        if (storage := _find_storage(tensor)) and storage not in self._shadows:
            count = tensor.untyped_storage().nbytes() // tensor.dtype.to_real().itemsize
            self._shadows[storage] = np.full(count, CONSTANT), tensor
        if storage and tensor.is_complex():  # its real and imaginary parts have other strides
            marks = self._shadows[storage][0]
            marks[:] = np.minimum(marks, ids)
        elif (shadow := self._view_shadow(tensor)) is not None:
            shadow[...] = ids

    def read(self, tensor: Tensor) -> Operand:
        """Return a copy of a tensor's ids, or of its values if it is constant.

        Raises:
            NotDenseError: The tensor depends on an unsupported operation.
        """
        ids = np.array(self._view_shadow(tensor)) if self._varies(tensor) else None
        if ids is not None and ids.min() < CONSTANT:
            raise NotDenseError(self._failures[CONSTANT - 1 - ids.min()])
        values = np.array(tensor.detach().to_dense().double().numpy())
        if ids is None:
            return values
        if (is_fixed := ids == CONSTANT).any():
            ids[is_fixed] = self.graph.to_ids(values[is_fixed])
        return ids

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        writes = name.endswith("_") or "out" in kwargs
        options = {key: value for key, value in kwargs.items() if key != "out"}
        tensors = _list_tensors((args, options))
        is_random = torch.Tag.nondeterministic_seeded in func.tags
        if func.is_view or torch.Tag.inplace_view in func.tags or name.startswith(UNSAFE_VIEWS):
            return func(*args, **kwargs)
        ids: Ids | int = CONSTANT
        if is_random or any(map(self._varies, tensors)):
            ids = self._translate(func, name.strip("_"), args, options)  # before they change
        elif not writes:
            return func(*args, **kwargs)
        result = func(*args, **kwargs)
        for index, tensor in enumerate(_list_tensors(result)):
            if isinstance(ids, int):
                self.write(tensor, ids)
            elif index == 0:
                self.write(tensor, ids.reshape(tensor.shape))
            else:
                self.write(tensor, self._fail(f"its module uses a further result of {name}"))
        return result

    def _fail(self, reason: str) -> int:
        self._failures.append(reason)
        return CONSTANT - len(self._failures)

    def _translate(
        self, func: Any, name: str, args: Sequence[Any], options: Mapping[str, Any]
    ) -> Ids | int:
        """Return the ids of an operation's first result, or one mark for all its elements."""
        try:
            if torch.Tag.nondeterministic_seeded in func.tags:
                raise UnsupportedFormError
            if watch.SHAPE_ONLY.search(name):
                return CONSTANT
            if name in ("fill", "zero") and not any(map(self._varies, _list_tensors(args[1:]))):
                return CONSTANT
            masks = [tensor for tensor in _list_tensors(args) if tensor.dtype == torch.bool]
            is_choice = name in OPERATIONS and any(map(self._varies, masks))
            if (name in COPIES or name == "fill") and not is_choice:
                return self._copy_ids(func, args, options)
            operands = _replace_tensors(self.read, args)
            if name == "to_copy":
                if (dtype := options.get("dtype")) not in (None, self._dtype, torch.float64):
                    raise UnsupportedFormError(f"to convert values to {dtype}")
                return np.asarray(operands[0])
            if name not in OPERATIONS or any(t.is_complex() for t in _list_tensors(args)):
                raise UnsupportedFormError
            given = {key: value for key, value in options.items() if value is not None}
            result = np.asarray(OPERATIONS[name](self.graph, *operands, **given))
            return CONSTANT if is_constant(result) else result
        except NotDenseError as earlier:
            return self._fail(str(earlier))
        except UnsupportedFormError as form:
            operation = f"{name} {form}".rstrip()
            return self._fail(
                f"its module uses the operation {operation} ({watch.find_user_line()})"
            )

    def _copy_ids(self, func: Any, args: Sequence[Any], options: Mapping[str, Any]) -> Ids:
        """Repeat a copy on the ids, and on the ids plus 1. What does not change is a constant."""

        def to_ids(offset: int, tensor: Tensor) -> Tensor:
            if not tensor.is_floating_point():  # indices or a mask
                if not is_constant(self.read(tensor)):
                    raise UnsupportedFormError("with indices or masks that depend on the inputs")
                return tensor.clone()
            ids = self._view_shadow(tensor)
            ids = np.full(tensor.shape, CONSTANT) if ids is None else ids
            return torch.tensor(np.array(ids + offset, np.float64))

        first, second = (
            func(*_replace_tensors(partial(to_ids, offset), args), **options).numpy()
            for offset in (0, 1)
        )
        is_copied = second == first + 1
        if first.dtype != np.float64 or (second > first + 1).any():
            raise UnsupportedFormError("to add values or to convert them")
        return np.where(is_copied, first, CONSTANT).astype(np.int64)
