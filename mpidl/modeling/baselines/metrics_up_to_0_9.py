"""Guesses from bytecode whether a `Metric` has shared state, under the defaults up to 0.9.

`Metric.scores_baselines` replaces this guess, which errs in both directions. It is frozen: add no
case.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from types import FunctionType

from mpidl.task.metrics import Metric
from mpidl.usercode.inspection import is_open

_READING_CALLS = ("len", "enumerate", "zip", "sorted", "array", "asarray")
_READING_METHODS = ("get", "items", "keys", "values", "index")


def is_built_in_class(kind: type) -> bool:
    return kind.__module__.partition(".")[0] in ("mpidl", "abc", "builtins")


def may_share_state(kind: type[Metric]) -> bool:
    """Return whether a class has a container, or its methods refer to one or to the class."""
    reached: list[object] = []
    for base in kind.__mro__:
        if is_built_in_class(base):
            continue
        for name, value in vars(base).items():
            if name == "__init__":  # a copy does not run it
                continue
            if inspect.isfunction(value):
                if _assigns_outside(value):
                    return True
                variables = inspect.getclosurevars(value)
                outer = {**variables.globals, **variables.nonlocals}
                outer.pop("__class__", None)  # for `super()`
                reached += _list_used_values(value, outer)
            elif not name.startswith("__"):
                reached.append(value)
    return any(value is kind or _is_mutable(value) for value in reached)


def _list_used_values(method: FunctionType, outer: dict[str, object]) -> Iterator[object]:
    """Yield the outer values that a method loads; of a container that it only reads, the items."""
    instructions = list(dis.get_instructions(method))
    for number, load in enumerate(instructions):
        if load.opname.startswith("LOAD") and isinstance(load.argval, str) and load.argval in outer:
            value = outer[load.argval]
            if type(value) is dict and _only_reads(instructions, number):
                yield from value.values()
            elif type(value) is list and _only_reads(instructions, number):
                yield from value
            elif not _reads_constant(value, instructions[number + 1 :]):
                yield value


def _reads_constant(owner: object, following: list[dis.Instruction]) -> bool:
    """Return whether a loaded object only supplies a number or a string, as in `args.limit`."""
    for after in following:
        if after.opname != "LOAD_ATTR":
            break
        owner = inspect.getattr_static(owner, after.argval, None)
    return isinstance(owner, int | float | str)


def _only_reads(instructions: list[dis.Instruction], number: int) -> bool:
    """Return whether a container is used as in `X[key]`, `X[self.key]`, `for _ in X`, `len(X)`."""
    before = instructions[number - 1]
    after = instructions[number + 1]
    if before.argval in _READING_CALLS or after.argval in _READING_METHODS:
        return True
    keys = "LOAD_CONST", "LOAD_FAST", "LOAD_SMALL_INT", "LOAD_FAST_BORROW"  # the last two: 3.14
    if after.opname in keys or after.argval == "self":
        use = next(each for each in instructions[number + 2 :] if each.opname != "LOAD_ATTR")
        return use.opname == "BINARY_SUBSCR" or (use.opname, use.argrepr) == ("BINARY_OP", "[]")
    return after.opname in ("GET_ITER", "CONTAINS_OP")


def _assigns_outside(method: FunctionType) -> bool:
    """Return whether a method assigns a global, a nonlocal, or perhaps a class attribute."""
    code = method.__code__
    for instruction in dis.get_instructions(code):
        if instruction.opname == "STORE_GLOBAL":
            return True
        if instruction.opname == "STORE_DEREF" and instruction.argval in code.co_freevars:
            return True
        if instruction.opname == "STORE_ATTR" and {"type", "__class__"} & set(code.co_names):
            return True
    return False


def _is_mutable(value: object) -> bool:
    if isinstance(value, tuple):
        return any(map(_is_mutable, value))
    return is_open(value)
