"""What a module computes: its operations with their arguments, as PyTorch records them.

`torch.export` runs the module once without data. Layers, functions and methods of tensors all
become the same operations, and sizes are numbers.
"""

from __future__ import annotations

import logging
import re
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field, replace
from io import StringIO
from pathlib import Path
from typing import Any, NoReturn

import torch

from mpidl.errors import ConfigError, MpidlError
from mpidl.nn.torch.arguments import Arguments
from mpidl.nn.torch.convert.static import check_static, check_views
from mpidl.nn.verify.sandbox import sandbox

Shape = tuple[int, ...]
BATCH = 13  # samples of the recorded batch: a number that other sizes seldom have
FRAME = re.compile(r'File "(.+?)", line (\d+)')
LIKE = re.compile(r"^new_|_like$")  # operations that make another tensor of the same kind
OWN = "inner."  # before the names of a module's tensors
LIBRARY = str(Path(torch.__file__).parent)
COUNTER = "num_batches_tracked"  # of batch norms, which only a momentum of None needs
VIEWS = "alias", "detach", "select", "slice", "view"
REMEDY = "write it with operations that have a counterpart, or train the module in PyTorch"


@dataclass(frozen=True)
class Tensor:
    """A parameter or buffer of a module.

    Attributes:
        name: Name in the `state_dict` of the module.
        shape: Its shape, as operations get it.
        turned: They get it transposed.
        value: What a buffer has; None: it is a parameter.
    """

    name: str
    shape: Shape
    turned: bool = False
    value: Any = field(default=None, compare=False, repr=False)

    @property
    def transposed(self) -> Tensor:
        """The same matrix, rows and columns exchanged."""
        return replace(self, shape=self.shape[::-1], turned=not self.turned)


@dataclass(eq=False)
class TracedCall:
    """An operation.

    Attributes:
        op: Its name in PyTorch, such as "conv2d"; "input" for what the module gets.
        arguments: Arguments by name: other calls, tensors of the module, and constants.
        size: Shape of the result with the batch; empty where there are several results.
        where: The place in the module.
        target: The function of PyTorch.
        varies: Whether it depends on the samples.
    """

    op: str
    arguments: dict[str, Any] = field(default_factory=dict)
    size: Shape = ()
    where: str = "the module"
    target: Any = None
    varies: bool = field(init=False)

    def __post_init__(self) -> None:
        self.varies = self.op == "input" or any(one.varies for one in self.inputs)

    def __getitem__(self, name: str) -> Any:
        return self.arguments[name]

    @property
    def shape(self) -> Shape:
        """Shape of a sample of the result."""
        if not self.size or self.size[0] != BATCH:
            self.refuse("its result has no row for each sample")
        return self.size[1:]

    @property
    def rows(self) -> Shape:
        """As `shape`; where samples and positions are merged, the positions are an axis again."""
        if not self.size or self.size[0] % BATCH or self.size[0] == BATCH:
            return self.shape
        return self.size[0] // BATCH, *self.size[1:]

    @property
    def inputs(self) -> list[TracedCall]:
        """The calls whose results it takes."""
        return [one for one in flat(self.arguments.values()) if isinstance(one, TracedCall)]

    def tensor(self, name: str) -> Tensor:
        """A parameter among the arguments."""
        found = self.arguments[name]
        if not isinstance(found, Tensor):
            what = "is computed" if isinstance(found, TracedCall) else "is missing"
            self.refuse(f"its {name} {what}, but has to be a parameter")
        return found

    @contextmanager
    def understood(self) -> Iterator[None]:
        """Refuse the operation where its arguments are of a kind that nobody has thought of.

        Raises:
            ConfigError: They are, or something else has no counterpart.
        """
        try:
            yield
        except MpidlError:
            raise
        except Exception as error:
            self.refuse(f"its arguments have an unknown form ({type(error).__name__}: {error})")

    def refuse(self, reason: str) -> NoReturn:
        """Say why there is no counterpart.

        Raises:
            ConfigError: Always.
        """
        raise ConfigError(f"{self.op}: {reason}", where=self.where, remedy=REMEDY)


def flat(values: Any) -> Iterator[Any]:
    """What is in nested lists and tuples."""
    for value in values:
        if isinstance(value, (list, tuple)):
            yield from flat(value)
        else:
            yield value


class _Whole(torch.nn.Module):  # type: ignore[misc]
    """A module that takes a batch as our models do: as one tensor."""

    def __init__(self, module: Any, arguments: Arguments) -> None:
        super().__init__()
        self.inner = module
        self.arguments = arguments

    def forward(self, x: Any) -> Any:
        return self.arguments.call(self.inner, x)


@dataclass(frozen=True)
class TracedModule:
    """What a module computes.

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
    """Record a training pass.

    Args:
        module: It is not changed.
        batches: What it may get, (BATCH, ...), and how: the first that it takes is recorded.
        check: Reject a module whose other passes may differ from the recorded one.

    Raises:
        ConfigError: It cannot be recorded, or changes itself in a pass.
    """
    failure: Exception | None = None
    for arguments, x in batches:
        try:
            with _quiet():
                if check:
                    check_static(module, arguments, x, title)
                with sandbox(module) as copy:
                    whole = _Whole(copy.train(), arguments)
                    program = torch.export.export(whole, (x,), strict=False)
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
        f"its operations cannot be recorded: {reason}",
        where=title,
        remedy="let its sizes and branches not depend on the values of a batch",
    ) from failure


@contextmanager
def _quiet() -> Iterator[None]:
    """No warnings, logs and listings of PyTorch about what an error says anyway."""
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
        raise ConfigError("it does not return a single tensor", where=title, remedy=REMEDY)
    known: dict[Any, Any] = {}
    first = last = TracedCall("input")
    for node in program.graph.nodes:
        value = node.meta.get("val")
        size = tuple(value.shape) if isinstance(value, torch.Tensor) else ()
        if node.op == "placeholder":
            is_input = node.name in signature.user_inputs
            first = TracedCall("input", {}, size, title) if is_input else first
            known[node] = first if is_input else _tensor(program, node.name, size)
        elif node.op == "output":
            position = [one.kind.name for one in signature.output_specs].index("USER_OUTPUT")
            last = known[node.args[0][position]]
        else:
            place = _where(node, title)
            name, arguments = _name(node), _arguments(node, known)
            arguments = _forget(arguments) if LIKE.search(name) else arguments
            if (same := _passed_on(name, node, arguments)) is not None:
                known[node] = same
                continue
            known[node] = TracedCall(name, arguments, size, place, node.target)
            if str(node.target).partition(".")[2].partition(".")[0].endswith("_"):
                _refuse_change(known[node])
    return first, last


def _passed_on(name: str, node: Any, arguments: dict[str, Any]) -> Any:
    """What an operation gives back as it is; None: it does something."""
    if name == "to" and node.meta["val"].dtype == node.args[0].meta["val"].dtype:
        return arguments["self"]
    if name == "cat":  # such as a cache of keys that is empty yet
        sizes = [
            one.size if isinstance(one, TracedCall) else one.shape for one in arguments["tensors"]
        ]
        held = [one for one, size in zip(arguments["tensors"], sizes, strict=True) if 0 not in size]
        return held[0] if len(held) == 1 else None
    return None


def _forget(arguments: dict[str, Any]) -> dict[str, Any]:
    """Arguments of an operation for which only the shape and kind of a tensor count."""
    given = arguments.get("self")
    if not isinstance(given, TracedCall):
        return arguments
    size = given.size
    blank = TracedCall("zeros", {}, size, given.where, lambda: torch.zeros(size))
    return arguments | {"self": blank}


def _tensor(program: Any, placeholder: str, size: Shape) -> Tensor:
    """A parameter, a buffer, or a tensor that the code has made without either."""
    signature = program.graph_signature
    if placeholder in signature.inputs_to_parameters:
        return Tensor(signature.inputs_to_parameters[placeholder].removeprefix(OWN), size)
    others = signature.inputs_to_buffers | signature.inputs_to_lifted_tensor_constants
    name = others.get(placeholder, placeholder)
    value = program.constants.get(name, program.state_dict.get(name))
    return Tensor(name.removeprefix(OWN), size, value=value)


def _refuse_change(call: TracedCall) -> None:
    """Refuse an operation in place that changes the module, as it would be lost.

    Raises:
        ConfigError: It does, and more than to count batches.
    """
    changed = call.arguments.get("self")
    while isinstance(changed, TracedCall) and changed.op in VIEWS:
        changed = changed["self"]
    if isinstance(changed, Tensor) and not changed.name.endswith(COUNTER):
        call.refuse(f"it changes {changed.name} in each pass")


def _name(node: Any) -> str:
    """The operation; whether it works in place does not matter."""
    name = getattr(node.target, "_opname", None) or getattr(node.target, "__name__", "operation")
    return str(name).strip("_")


def _arguments(node: Any, known: dict[Any, Any]) -> dict[str, Any]:
    """All arguments by name, with their defaults."""
    take = torch.fx.node.map_arg
    args, named = take(node.args, known.__getitem__), take(node.kwargs, known.__getitem__)
    schema = getattr(node.target, "_schema", None)
    if schema is None:
        return {str(index): value for index, value in enumerate(args)} | dict(named)
    defaults = {one.name: one.default_value for one in schema.arguments if one.has_default_value()}
    names = [one.name for one in schema.arguments]
    return defaults | dict(zip(names, args, strict=False)) | dict(named)


def _where(node: Any, title: str) -> str:
    """Layer and line of an operation."""
    path = [one[0] for one in (node.meta.get("nn_module_stack") or {}).values()][-1:]
    frames = FRAME.findall(node.meta.get("stack_trace") or "")
    lines = [f"{Path(file).name}:{line}" for file, line in frames if not file.startswith(LIBRARY)]
    path = [one.removeprefix("inner").removeprefix(".") for one in path]
    return ", ".join([title, *filter(None, path), *lines[-1:]])
