"""Checks that a module runs the same operations in every pass, so that one trace describes it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from math import prod
from typing import Any

import torch

from mpidl.adapter.tensors import Arguments, channels_second
from mpidl.adapter.verify.attributes import (
    find_differences,
    find_gradient_hooks,
    freeze_value,
    list_causes,
    sandbox,
    take_snapshot,
)
from mpidl.adapter.verify.watch import BATCH, Findings, watch_pass
from mpidl.base.patches import private
from mpidl.errors import ConfigError

IN_PYTORCH = 'train the module in PyTorch (model.kernels = "pytorch")'


@dataclass(frozen=True)
class RowArguments(Arguments):
    """Calls a module with inputs that are given as one row of concatenated floats per sample."""

    @classmethod
    def of(cls, arguments: Arguments) -> RowArguments:
        """Return `arguments` as a calling convention that takes rows of concatenated fields."""
        return cls(arguments.fields, arguments.names)

    def call(self, module: Any, inputs: Any, *, is_trial: bool = False) -> Any:
        return super().call(
            module, self.split(inputs) if self.fields else inputs, is_trial=is_trial
        )

    def split(self, rows: Any) -> dict[str, Any]:
        """Split a batch of rows (n, elements) into fields with PyTorch's channels-first layout."""
        ends = accumulate(map(prod, self.fields.values()))
        fields = {}
        for (name, shape), end in zip(self.fields.items(), ends, strict=True):
            part = rows[:, end - prod(shape) : end].unflatten(1, shape)
            fields[name] = channels_second(part.long() if name in self.ids else part)
        return fields

    @property
    def ids(self) -> list[str]:
        """Return the fields that the module takes as integers."""
        return [name for name, dtype in self.dtypes.items() if dtype == "int64"]


def check_static(module: Any, arguments: Arguments, x: Any, title: str) -> None:
    """Reject a module in which Python state, randomness or control flow decides what is computed.

    Args:
        module: The module; it is not changed.
        x: A batch of at least `BATCH` samples.

    Raises:
        ConfigError: The message names the attribute, generator or line.
        Exception: The module's own error, if it rejects the batch.
    """
    with sandbox(module) as copy:
        run = partial(arguments.call, copy)
        training = watch_pass(copy.train(), run, x[:BATCH].clone())
        evaluation = watch_pass(copy.eval(), run, x[:BATCH].clone())
    reason = _describe(training) or _describe(evaluation)
    if not reason and training.custom_gradients:
        line = training.custom_gradients[0]
        reason = f"no_grad, a tensor hook or an autograd function changes the gradients ({line})"
    if reason := reason or _compare_modes(training, evaluation):
        raise ConfigError(
            f"the module cannot be recorded as a fixed graph: {reason}",
            where=title,
            remedy=IN_PYTORCH,
        )


def _describe(findings: Findings) -> str:
    if decision := findings.describe_decision():
        return decision
    if findings.changed:
        return f"forward changes {list_causes(findings.changed)}"
    if findings.value_reads:
        return f"values of the inputs are converted to Python or NumPy ({findings.value_reads[0]})"
    return ""


def _compare_modes(training: Findings, evaluation: Findings) -> str:
    """Describe a clamp or similar operation that runs only in training or only in evaluation."""
    for key in training.piecewise | evaluation.piecewise:
        first, second = (mode.piecewise.get(key, []) for mode in (training, evaluation))
        if len(first) != len(second):
            line = min(set(first) ^ set(second) or first)
            return f"{key[0]} differs between training and evaluation ({line})"
    return ""


def check_tensor_hooks(module: Any, title: str) -> None:
    """Reject hooks on parameters, which the recorded operations do not show."""
    if hooked := find_gradient_hooks(module):
        what = f"the parameter {hooked[0]} has a gradient hook"
        raise ConfigError(what, where=title, remedy=IN_PYTORCH)


def check_construction(module: Any, other: Any, title: str) -> None:
    """Reject a module with non-float32 parameters, or with random buffers or attributes.

    Args:
        other: Another instance, constructed with another seed.
    """
    for name, parameter in module.named_parameters():
        if parameter.dtype != torch.float32:
            what = f"the parameter {name} is {parameter.dtype}, but converted layers use float32"
            raise ConfigError(what, where=title, remedy=IN_PYTORCH)
    first, second = (
        take_snapshot(instance)
        | {f"the buffer {name!r}": freeze_value(value) for name, value in instance.named_buffers()}
        for instance in (module, other)
    )
    if drawn := find_differences(first, second):
        what = f"__init__ sets {list_causes(drawn)} randomly; converted layers do not save that"
        raise ConfigError(what, where=title, remedy=IN_PYTORCH)


def check_views(graph: Any, locate: Callable[[Any], str]) -> None:
    """Reject an in-place operation whose effect reaches later operations through another view.

    The recorded graph has no edge for such an effect, so that a conversion would drop it.

    Args:
        graph: The `torch.fx.Graph` of a module.
        locate: Returns the layer and line of a node.
    """
    position = {node: index for index, node in enumerate(graph.nodes)}
    views: dict[Any, list[Any]] = {}  # node -> all nodes so far that share its memory
    for node in graph.nodes:
        schema = private.find_schema(node.target)
        alias = schema.returns[0].alias_info if schema is not None and schema.returns else None
        base = node.args[0] if node.args else None
        is_item = getattr(node.target, "__name__", "") == "getitem" and len(views[base]) > 1
        shared = views.get(base, []) if alias is not None or is_item else []
        if alias is not None and alias.is_write:
            users = (user for view in shared for user in view.users)
            if any(position[user] > position[node] for user in users):
                raise ConfigError(
                    "an in-place operation changes a tensor through a view",
                    where=locate(node),
                    remedy=f"write the operation out of place, or {IN_PYTORCH}",
                )
        shared.append(node)
        views[node] = shared
