"""Detects data-dependent Python control flow in a forward pass, which tracing cannot capture."""

from __future__ import annotations

import ast
import linecache
import operator
import re
import sys
import types
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.utils.weak import WeakIdKeyDictionary

from mpidl.adapter.verify.attributes import (
    find_differences,
    find_variables,
    freeze_value,
    take_snapshot,
)
from mpidl.base.patches.private import tree_leaves
from mpidl.base.patches.replace import LEN
from mpidl.base.usercode.generators import host_fingerprints

BATCH = 5  # of a watched pass; the first axis of a tensor is the batch if it is a multiple
LIBRARIES = (f"{Path(torch.__file__).parent}/", f"{Path(__file__).parents[2]}/")
VALUE_READS = frozenset(
    (
        *("__bool__", "__int__", "__float__", "__index__", "__contains__", "__array__"),
        *("item", "tolist", "numpy", "equal", "allclose", "is_nonzero"),
    )
)
SHAPE_ONLY = re.compile(r"^new_|_like$|^(size|shape|numel|nelement|new)$")
FIRST_ARGUMENT_ONLY = ("to", "type_as", "expand_as", "view_as", "reshape_as")
# Operations that can be the identity on all the inputs that a comparison happens to try
PIECEWISE = re.compile(
    r"^(clamp|clip|hardtanh|relu|threshold|where|masked_fill|nan_to_num|abs|fmod|remainder"
    r"|f?min|f?max|__setitem__|index_put)"
)


class SourceLine(NamedTuple):
    """A line of the user's code."""

    file: str
    number: int

    def __str__(self) -> str:
        return f"{Path(self.file).name}:{self.number}"


@dataclass
class Findings:
    """The behaviors of a forward pass that a traced graph cannot represent.

    Attributes:
        value_branches: Lines that branch on values of the inputs.
        value_reads: Other lines that convert such values to Python numbers or NumPy arrays.
        batch_branches: Lines that compare the batch size with a constant.
        lengths: Lines that take `len()` of a batch, which a trace stores as a constant.
        custom_gradients: Lines under `no_grad` or in an autograd function, and tensor hooks.
        piecewise: The operations of `PIECEWISE`, with their constant arguments.
        changed: Python attributes and variables that the pass has changed.
        generators: Global generators from which it has drawn: "random" or "numpy.random".
    """

    value_branches: list[SourceLine] = field(default_factory=list)
    value_reads: list[SourceLine] = field(default_factory=list)
    batch_branches: list[SourceLine] = field(default_factory=list)
    lengths: list[SourceLine] = field(default_factory=list)
    custom_gradients: list[SourceLine] = field(default_factory=list)
    piecewise: dict[tuple[Any, ...], list[SourceLine]] = field(default_factory=dict)
    changed: list[str] = field(default_factory=list)
    generators: list[str] = field(default_factory=list)

    def describe_decision(self) -> str:
        """Describe the first data-dependent branch or Python random draw found, or return ""."""
        if self.generators:
            return f"forward draws random numbers from {self.generators[0]}"
        if self.value_branches:
            return f"a branch depends on the values of the inputs ({self.value_branches[0]})"
        if self.batch_branches:
            return f"a branch depends on the batch size ({self.batch_branches[0]})"
        return ""


def watch_pass(module: Any, run: Callable[[Any], Any], x: Any) -> Findings:
    """Run `run(x)`, a forward pass of `module`, and return what tracing would fail to capture."""
    watch, before, states = ForwardWatch(x), _python_state(module), host_fingerprints()
    discard = torch.autograd.graph.saved_tensors_hooks(lambda tensor: None, lambda _: None)
    with torch.enable_grad(), discard, watch.tracking_len(), watch:
        run(x)
    watch.findings.changed = find_differences(before, _python_state(module))
    watch.findings.generators = find_differences(states, host_fingerprints())
    return watch.findings


def _python_state(module: Any) -> dict[str, Any]:
    variables = find_variables(module).items()
    return take_snapshot(module) | {name: freeze_value(value) for name, value in variables}


class ForwardWatch(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Follows the tensors that depend on an input, and records how Python code uses them."""

    def __init__(self, x: Any) -> None:
        super().__init__()
        self.findings = Findings()
        self._dependent = WeakIdKeyDictionary()
        for tensor in tree_leaves(x):
            self._dependent[tensor] = True

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "")
        name = func.__self__.__name__ if name == "__get__" else name
        operands = args[:1] if name in FIRST_ARGUMENT_ONLY else tree_leaves((args, kwargs))
        if name == "register_hook":
            self.findings.custom_gradients.append(find_user_line())
        if not any(map(self._depends, operands)):
            return result
        if name in ("size", "shape"):
            return self._track_size(result, args[0], operands[1:])
        if not SHAPE_ONLY.search(name):
            self._record(name, operands, args[0] if name == "__setitem__" else result)
        return result

    def _depends(self, value: Any) -> bool:
        return isinstance(value, torch.Tensor) and value in self._dependent

    def _record(self, name: str, operands: Any, result: Any) -> None:
        findings = self.findings
        outputs = [value for value in tree_leaves(result) if isinstance(value, torch.Tensor)]
        for tensor in outputs:
            self._dependent[tensor] = True
        if outputs and not torch.is_grad_enabled():
            findings.custom_gradients.append(find_user_line())
        if PIECEWISE.match(name):
            key = name, *(value for value in operands if type(value) in (int, float))
            findings.piecewise.setdefault(key, []).append(find_user_line())
        if name in VALUE_READS and (role := _role(line := find_user_line())) != "check":
            is_branch = role == "branch" or name == "__bool__"
            (findings.value_branches if is_branch else findings.value_reads).append(line)

    def _track_size(self, size: Any, tensor: Any, axes: Any) -> Any:
        """Replace the batch size in a shape by a `_BatchSize`, which records comparisons."""
        if torch.jit.is_tracing() or not tensor.dim() or tensor.size(0) % BATCH:
            return size
        batch = _BatchSize.tracked(tensor.size(0), self.findings.batch_branches)
        if isinstance(size, torch.Size):
            return torch.Size((batch, *size[1:]))
        return batch if axes[0] in (0, -tensor.dim()) else size

    def tracking_len(self) -> AbstractContextManager[None]:
        """Return a context that patches `len`, so that `len(x)` is tracked like `x.shape[0]`."""
        plain_len = LEN.current()

        def tracked_len(value: Any, /) -> int:
            length: int = plain_len(value)
            if self._depends(value) and isinstance(size := value.shape[0], _BatchSize):
                self.findings.lengths.append(find_user_line())
                return size
            return length

        return LEN.replaced(tracked_len)


class _BatchSize(int):
    """An int that holds the batch size or a value derived from it, and records comparisons."""

    branches: list[SourceLine]
    is_size: bool  # else it may be zero or negative

    @classmethod
    def tracked(cls, value: int, branches: list[SourceLine], *, is_size: bool = True) -> _BatchSize:
        number = cls(value)
        number.branches, number.is_size = branches, is_size
        return number

    def __bool__(self) -> bool:
        return self != 0

    __hash__ = int.__hash__


def _comparison(compare: Callable[[Any, Any], bool]) -> Callable[[_BatchSize, Any], Any]:
    def method(self: _BatchSize, other: Any) -> Any:
        if type(other) in (int, float):
            outcomes = {compare(size, other) for size in (1, max(1, other), sys.maxsize)}
            if (len(outcomes) > 1 or not self.is_size) and _is_user_branch(sys._getframe(1)):
                self.branches.append(find_user_line())
        return compare(int(self), int(other) if isinstance(other, _BatchSize) else other)

    return method


def _arithmetic(name: str) -> Callable[[_BatchSize, Any], Any]:
    def method(self: _BatchSize, other: Any) -> Any:
        value = getattr(int, name)(self, other)
        if value is NotImplemented or isinstance(other, _BatchSize):
            return value
        return _BatchSize.tracked(value, self.branches, is_size=self.is_size and "mul" in name)

    return method


for _name in ("eq", "ne", "lt", "le", "gt", "ge"):
    setattr(_BatchSize, f"__{_name}__", _comparison(getattr(operator, _name)))
for _name in ("add", "radd", "sub", "rsub", "mul", "rmul", "floordiv", "mod"):
    setattr(_BatchSize, f"__{_name}__", _arithmetic(f"__{_name}__"))


def _is_user_branch(frame: types.FrameType) -> bool:
    """Return whether a comparison in `frame` is in user code and is not just input validation."""
    file = frame.f_code.co_filename
    return (file == __file__ or not file.startswith(LIBRARIES)) and (
        _role(find_user_line()) != "check"
    )


def find_user_line() -> SourceLine:
    """Return the innermost line on the stack that belongs to neither PyTorch nor mpidl."""
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(LIBRARIES):
        frame = frame.f_back
    return SourceLine(frame.f_code.co_filename, frame.f_lineno)


def _role(line: SourceLine) -> str:
    """Classify a source line: "check" if it only raises or logs, "branch" if it branches, or ""."""
    return _find_roles("".join(linecache.getlines(line.file))).get(line.number, "")


@lru_cache(maxsize=16)
def _find_roles(source: str) -> dict[int, str]:
    try:
        tree = ast.parse(source)
    except SyntaxError:
        return {}
    roles: dict[int, str] = {}
    for node in ast.walk(tree):
        span: ast.expr | ast.stmt
        if isinstance(node, ast.If | ast.While | ast.IfExp):
            span, role = node.test, "check" if _only_reports(node) else "branch"
        elif isinstance(node, ast.stmt) and _only_reports(node):
            span, role = node, "check"
        else:
            continue
        for number in range(span.lineno, (span.end_lineno or span.lineno) + 1):
            roles.setdefault(number, role)
    return roles


def _only_reports(node: ast.AST) -> bool:
    if isinstance(node, ast.If):
        raises = isinstance(node.body[-1], ast.Raise)
        return raises or all(map(_only_reports, (*node.body, *node.orelse)))
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        callee = ast.unparse(node.value.func)
        return bool(
            re.search(r"^(print$|warnings\.|logging\.|logger\.)|_assert$|\._check$", callee)
        )
    return isinstance(node, ast.Assert | ast.Raise)
