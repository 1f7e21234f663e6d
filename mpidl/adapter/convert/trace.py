"""Tracing of a module into a graph of calls, and replay of such calls.

`torch.export` runs the module once without data. Submodules, functions and tensor methods all
become ATen operations with static shapes. Replaying reshapes on index tensors shows where they move
each element.
"""

from __future__ import annotations

import logging
import re
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field, replace
from io import StringIO
from pathlib import Path
from typing import Any, NoReturn

import torch

from mpidl.adapter.convert.static import check_static, check_views
from mpidl.adapter.tensors import Arguments
from mpidl.adapter.verify.attributes import sandbox
from mpidl.base.patches import private
from mpidl.base.patches.lookup import require_torch, torch_at_least
from mpidl.errors import ConfigError, MpidlError
from mpidl.nn.specs import Shape

BATCH = 13  # batch size of the trace; an unusual number, so the batch axis can be recognized
FRAME = re.compile(r'File "(.+?)", line (\d+)')
LIKE = re.compile(r"^new_|_like$")  # operations that make another tensor of the same kind
OWN = "inner."  # prefix that the `_Whole` wrapper adds to tensor names
LIBRARY = str(Path(torch.__file__).parent)
COUNTER = "num_batches_tracked"  # batch norm buffer that matters only with momentum=None
VIEWS = "alias", "detach", "select", "slice", "view"
REMEDY = "use only supported operations, or train the module in PyTorch"


@dataclass(frozen=True)
class Tensor:
    """A parameter or buffer of a module.

    Attributes:
        name: Name in the `state_dict` of the module.
        shape: Shape of the tensor as the operation receives it.
        is_transposed: Whether the operation receives the tensor transposed.
        value: The values of a buffer, or None for a parameter.
    """

    name: str
    shape: Shape
    is_transposed: bool = False
    value: Any = field(default=None, compare=False, repr=False)

    @property
    def transposed(self) -> Tensor:
        """The transpose of this matrix."""
        return replace(self, shape=self.shape[::-1], is_transposed=not self.is_transposed)


@dataclass(eq=False)
class TracedCall:
    """One operation of a traced module.

    Attributes:
        op: The PyTorch name of the operation, such as "conv2d", or "input" for the module's input.
        arguments: Arguments by name: other calls, tensors of the module, and constants.
        size: Shape of the result including the batch axis. Empty if there are several results.
        where: The submodule and source line, for error messages.
        target: The PyTorch function.
        is_float64: Whether the result has that dtype.
        varies: Whether the result depends on the module's input.
    """

    op: str
    arguments: dict[str, Any] = field(default_factory=dict)
    size: Shape = ()
    where: str = "the module"
    target: Any = None
    is_float64: bool = False
    varies: bool = field(init=False)

    def __post_init__(self) -> None:
        self.varies = self.op == "input" or any(call.varies for call in self.inputs)

    def __getitem__(self, name: str) -> Any:
        return self.arguments[name]

    @property
    def shape(self) -> Shape:
        """Shape of a sample of the result."""
        if not self.size or self.size[0] != BATCH:
            self.refuse("the first axis of the result must be the batch axis")
        return self.size[1:]

    @property
    def rows(self) -> Shape:
        """The result's sample shape, counting positions that were merged into the batch axis."""
        if not self.size or self.size[0] % BATCH or self.size[0] == BATCH:
            return self.shape
        return self.size[0] // BATCH, *self.size[1:]

    @property
    def inputs(self) -> list[TracedCall]:
        """The calls among the arguments."""
        return [item for item in flat(self.arguments.values()) if isinstance(item, TracedCall)]

    def tensor(self, name: str) -> Tensor:
        """Return the argument `name`, which must be a parameter or buffer."""
        argument = self.arguments[name]
        if not isinstance(argument, Tensor):
            what = "is computed" if isinstance(argument, TracedCall) else "is missing"
            self.refuse(f"the argument {name} {what}, but must be a parameter")
        return argument

    @contextmanager
    def understood(self) -> Iterator[None]:
        """Turn unexpected exceptions in a `with` block into a `ConfigError` naming this call."""
        try:
            yield
        except MpidlError:
            raise
        except Exception as error:
            self.refuse(f"its arguments have an unknown form ({type(error).__name__}: {error})")

    def refuse(self, reason: str) -> NoReturn:
        """Raise a `ConfigError` that explains why this operation cannot be converted."""
        raise ConfigError(f"{self.op}: {reason}", where=self.where, remedy=REMEDY)


def full_shape(value: Any) -> Shape:
    """Return the shape of a call's result or a tensor, including any batch axis."""
    return value.size if isinstance(value, TracedCall) else tuple(getattr(value, "shape", ()))


def flat(values: Any) -> Iterator[Any]:
    """Yield the leaves of nested lists and tuples."""
    for value in values:
        if isinstance(value, (list, tuple)):
            yield from flat(value)
        else:
            yield value


class _Whole(torch.nn.Module):  # type: ignore[misc]
    """Wraps a module so that it takes a batch as one tensor, as mpidl's models do."""

    def __init__(self, module: Any, arguments: Arguments) -> None:
        super().__init__()
        self.inner = module
        self.arguments = arguments

    def forward(self, x: Any) -> Any:
        return self.arguments.call(self.inner, x)


@dataclass(frozen=True)
class TracedModule:
    """The graph of calls of a module.

    Attributes:
        first: The input.
        last: The call that gives the output.
        arguments: How the module takes a batch.
    """

    first: TracedCall
    last: TracedCall
    arguments: Arguments


def trace_module(
    module: Any, batches: Iterable[tuple[Arguments, Any]], title: str, *, check: bool = True
) -> TracedModule:
    """Trace a training pass of a module.

    Args:
        module: The module; it is not changed.
        batches: Candidate pairs of calling convention and input (BATCH, ...). The first pair that
            the module accepts is traced.
        check: Reject the module if later passes could run other operations than the traced pass.

    Raises:
        ConfigError: The module cannot be traced, or a pass modifies it.
        PlatformError: PyTorch is older than 2.5.
    """
    # Before 2.6, `export` rewrites batch norm and in-place operations.
    require_torch("2.5", "converting a module to mpidl's kernels")
    export = torch.export.export if torch_at_least("2.6") else torch.export.export_for_training
    failure: Exception | None = None
    for arguments, x in batches:
        try:
            with _quiet():
                if check:
                    check_static(module, arguments, x, title)
                with sandbox(module) as copy:
                    whole = _Whole(copy.train(), arguments)
                    program = export(whole, (x,), strict=False)
        except ConfigError:
            raise
        except Exception as error:
            failure = failure or error
        else:
            first, last = _read(program, title)
            if check:
                check_views(program.graph, lambda node: _where(node, title))
            return TracedModule(first, last, arguments)
    reason = str(failure).strip().partition("\n")[0]
    raise ConfigError(
        f"the module's operations cannot be recorded: {reason}",
        where=title,
        remedy="make its shapes and control flow independent of the input values",
    ) from failure


@contextmanager
def _quiet() -> Iterator[None]:
    """Suppress PyTorch's warnings, logs and graph dumps, which only repeat the error."""
    before = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with warnings.catch_warnings(), redirect_stderr(StringIO()), redirect_stdout(StringIO()):
            warnings.simplefilter("ignore")
            yield
    finally:
        logging.disable(before)


def _read(program: Any, title: str) -> tuple[TracedCall, TracedCall]:
    signature = program.graph_signature
    if not program.call_spec.out_spec.is_leaf():
        raise ConfigError("the module must return a single tensor", where=title, remedy=REMEDY)
    known: dict[Any, Any] = {}
    first = last = TracedCall("input")
    for node in program.graph.nodes:
        value = node.meta.get("val")
        size = tuple(value.shape) if isinstance(value, torch.Tensor) else ()
        is_float64 = isinstance(value, torch.Tensor) and value.dtype == torch.float64
        if node.op == "placeholder":
            is_input = node.name in signature.user_inputs
            first = TracedCall("input", {}, size, title, None, is_float64) if is_input else first
            known[node] = first if is_input else _tensor(program, node.name, size)
        elif node.op == "output":
            position = [spec.kind.name for spec in signature.output_specs].index("USER_OUTPUT")
            last = known[node.args[0][position]]
        else:
            place = _where(node, title)
            name, arguments = _name(node), _arguments(node, known)
            arguments = _forget(arguments) if LIKE.search(name) else arguments
            if (same := _passed_on(name, node, arguments)) is not None:
                known[node] = same
                continue
            known[node] = TracedCall(name, arguments, size, place, node.target, is_float64)
            if str(node.target).partition(".")[2].partition(".")[0].endswith("_"):
                _refuse_change(known[node])
    return first, last


def _passed_on(name: str, node: Any, arguments: dict[str, Any]) -> Any:
    """Return the operand if an operation is a no-op, otherwise None."""
    if name == "to" and node.meta["val"].dtype == node.args[0].meta["val"].dtype:
        return arguments["self"]
    if name == "cat":  # for example with a KV cache that is still empty
        nonempty = [part for part in arguments["tensors"] if 0 not in full_shape(part)]
        return nonempty[0] if len(nonempty) == 1 else None
    return None


def _forget(arguments: dict[str, Any]) -> dict[str, Any]:
    """Replace the tensor argument of a `*_like` or `new_*` call by zeros; its values are unused."""
    given = arguments.get("self")
    if not isinstance(given, TracedCall):
        return arguments
    size = given.size
    dtype = torch.float64 if given.is_float64 else None
    blank = TracedCall("zeros", {}, size, given.where, lambda: torch.zeros(size, dtype=dtype))
    return arguments | {"self": blank}


def _tensor(program: Any, placeholder: str, size: Shape) -> Tensor:
    """Return the parameter, buffer or constant that a `torch.export` placeholder stands for."""
    signature = program.graph_signature
    if placeholder in signature.inputs_to_parameters:
        return Tensor(signature.inputs_to_parameters[placeholder].removeprefix(OWN), size)
    others = signature.inputs_to_buffers | signature.inputs_to_lifted_tensor_constants
    name = others.get(placeholder, placeholder)
    value = program.constants.get(name, program.state_dict.get(name))
    return Tensor(name.removeprefix(OWN), size, value=value)


def _refuse_change(call: TracedCall) -> None:
    """Reject a call that modifies a parameter or buffer, except batch norm's batch counter."""
    changed = call.arguments.get("self")
    while isinstance(changed, TracedCall) and changed.op in VIEWS:
        changed = changed["self"]
    if isinstance(changed, Tensor) and not changed.name.endswith(COUNTER):
        call.refuse(f"the operation changes {changed.name} in each pass, which is not supported")


def _name(node: Any) -> str:
    """Return the name of an operation, without the underscore of in-place variants."""
    name = private.operator_name(node.target) or getattr(node.target, "__name__", "operation")
    return str(name).strip("_")


def _arguments(node: Any, known: dict[Any, Any]) -> dict[str, Any]:
    """Return all arguments of a node by name, including defaults."""
    take = torch.fx.node.map_arg
    args, named = take(node.args, known.__getitem__), take(node.kwargs, known.__getitem__)
    schema = private.find_schema(node.target)
    if schema is None:
        return {str(index): value for index, value in enumerate(args)} | dict(named)
    defaults = {arg.name: arg.default_value for arg in schema.arguments if arg.has_default_value()}
    names = [arg.name for arg in schema.arguments]
    return defaults | dict(zip(names, args, strict=False)) | dict(named)


def _where(node: Any, title: str) -> str:
    """Return the submodule and source line of a node, for error messages."""
    path = [entry[0] for entry in (node.meta.get("nn_module_stack") or {}).values()][-1:]
    frames = FRAME.findall(node.meta.get("stack_trace") or "")
    lines = [f"{Path(file).name}:{line}" for file, line in frames if not file.startswith(LIBRARY)]
    path = [entry.removeprefix("inner").removeprefix(".") for entry in path]
    return ", ".join([title, *filter(None, path), *lines[-1:]])


MOVES = {
    "alias",
    "chunk",
    "clone",
    "contiguous",
    "expand",
    "flatten",
    "getitem",
    "permute",
    "reshape",
    "select",
    "slice",
    "split",
    "split_with_sizes",
    "squeeze",
    "t",
    "transpose",
    "unbind",
    "unflatten",
    "unsafe_view",
    "unsqueeze",
    "view",
}


def replay(call: TracedCall, known: Callable[[Any], Any]) -> Any:
    """Evaluate a call, recursively evaluating its arguments.

    Args:
        known: Returns the value of a call or tensor, or None if it is not known.
    """

    def value(argument: Any) -> Any:
        if isinstance(argument, (list, tuple)):
            return [value(item) for item in argument]
        if not isinstance(argument, (TracedCall, Tensor)):
            return argument
        result = known(argument)
        if result is None and isinstance(argument, TracedCall):
            result = replay(argument, known)
        if result is None:
            call.refuse("an argument must be constant, but is not known before the run")
        return result

    arguments = {name: value(item) for name, item in call.arguments.items()}
    if call.op == "getitem":
        return arguments["0"][arguments["1"]]
    if call.op == "view" and "size" in arguments:  # the strides may differ from the traced strides
        return arguments["self"].reshape(arguments["size"])
    return call.target(**arguments)


def moved(call: TracedCall) -> TracedCall | None:
    """Return the input of a call that only rearranges elements, or None for other calls."""
    return call.inputs[0] if call.op in MOVES and call.inputs else None


def elements(call: TracedCall) -> tuple[Tensor, Any]:
    """Return the parameter that a call rearranges, and the source index of each output element."""
    parameters: list[Tensor] = []

    def known(argument: Any) -> Any:
        if not isinstance(argument, Tensor):
            return None
        if argument.value is not None:  # a buffer, such as the numbers of positions
            return argument.value
        parameters.append(argument)
        return torch.arange(torch.Size(argument.shape).numel()).reshape(argument.shape)

    numbers = replay(call, known)
    if len(parameters) != 1 or numbers.is_floating_point():
        call.refuse("the value must be a rearrangement of exactly one parameter")
    return parameters[0], numbers
