"""Finds out from the bytecode whether a loop may read a variable before it assigns it."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from enum import IntEnum
from functools import lru_cache
from types import CodeType

HIDDEN_GLOBAL = "global "  # begins the name of a global variable that a local one hides
_VARIABLE_KINDS = ("FAST", "NAME", "GLOBAL", "DEREF")
# The handler of a `with` block counts as an end, since it rarely suppresses its exception.
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "WITH_EXCEPT_START")
_JUMPS = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")


class Need(IntEnum):
    """Whether a restarted loop reads a variable before it assigns it."""

    NONE = 0
    POSSIBLE = 1  # only if an inner loop has no items, or after an exception
    CERTAIN = 2  # on some other path through the code


def _accesses(instruction: dis.Instruction) -> Iterator[tuple[str, bool]]:
    """Yield each variable that an instruction uses, and whether it is read."""
    words = instruction.opname.split("_")
    if words[0] in ("LOAD", "STORE") and words[1] in _VARIABLE_KINDS and words[-1] != "CLEAR":
        # An instruction such as STORE_FAST_LOAD_FAST has two operands.
        actions = [word for word in words if word in ("LOAD", "STORE")]
        operands = instruction.argval if len(actions) > 1 else [instruction.argval]
        yield from zip(operands, (action == "LOAD" for action in actions), strict=True)


@lru_cache(maxsize=1024)
def _outer_reads(code: CodeType) -> frozenset[str]:
    """Return the variables of the surrounding code that a function may read."""
    names = set(code.co_freevars)
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            names.add(instruction.argval)
        elif isinstance(instruction.argval, CodeType):
            names |= _outer_reads(instruction.argval) - set(code.co_cellvars)
    return frozenset(names)


class _Flow:
    """The instructions of a function or a module, and the paths from one of them.

    A nested function reads its variables where it is defined. If that is before the start, any call
    may run it.
    """

    def __init__(self, code: CodeType, offset: int) -> None:
        self._instructions = instructions = list(dis.get_instructions(code))
        self._indices = {each.offset: index for index, each in enumerate(instructions)}
        # `f_lasti` may point into the cache that follows an instruction.
        self._start = max(index for at, index in self._indices.items() if at <= offset)
        self._handlers = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
        self._uses_names = not {"locals", "globals", "vars", "dir"}.isdisjoint(code.co_names)
        earlier = [each.argval for each in instructions[: self._start]]
        functions = [it for it in earlier if isinstance(it, CodeType) and "comp>" not in it.co_name]
        self._read_by_calls = frozenset().union(*map(_outer_reads, functions))

    def reads(self, name: str, *, has_rare_paths: bool) -> bool:
        """Return whether some path reads a variable before it assigns it."""
        pending = [(self._start, False)]  # an instruction, and whether a loop begins with it
        seen = set()
        while pending:
            index, is_entry = step = pending.pop()
            instruction = self._instructions[index]
            if step in seen or instruction.opname in _ENDS:
                continue
            seen.add(step)
            is_read = self._use(instruction, name)
            if is_read:
                return True
            if is_read is None:
                pending += self._successors(index, is_entry and not has_rare_paths)
            for handler in self._handlers if has_rare_paths else ():
                if handler.start <= instruction.offset < handler.end:
                    pending.append((self._indices[handler.target], False))
        return False

    def _use(self, instruction: dis.Instruction, name: str) -> bool | None:
        """Return True if an instruction reads a variable, and False if it assigns it."""
        if isinstance(instruction.argval, CodeType):
            return name in _outer_reads(instruction.argval) or None
        if instruction.opname.startswith("CALL"):
            return name in self._read_by_calls or None
        if self._uses_names and instruction.opname == "LOAD_CONST":  # as in `"best" in locals()`
            return instruction.argval == name or None
        return next((is_read for each, is_read in _accesses(instruction) if each == name), None)

    def _successors(self, index: int, has_item: bool) -> Iterator[tuple[int, bool]]:
        instruction = self._instructions[index]
        name = instruction.opname
        if name not in _JUMPS:
            yield index + 1, name == "GET_ITER" or (has_item and name == "EXTENDED_ARG")
        if instruction.opcode in dis.hasjrel and not (has_item and name == "FOR_ITER"):
            yield self._indices[instruction.argval], False


_find_flow = lru_cache(maxsize=16)(_Flow)


@lru_cache(maxsize=4096)
def find_need(code: CodeType, offset: int, name: str) -> Need:
    """Return whether the code that continues at an offset reads a variable before assigning it."""
    is_local = name in (*code.co_varnames, *code.co_cellvars)
    if name.startswith(HIDDEN_GLOBAL) or (code.co_flags & inspect.CO_OPTIMIZED and not is_local):
        return Need.CERTAIN  # any other function may read it
    flow = _find_flow(code, offset)
    if flow.reads(name, has_rare_paths=False):
        return Need.CERTAIN
    return Need.POSSIBLE if flow.reads(name, has_rare_paths=True) else Need.NONE
