"""Parse PTX into modules, functions and instructions."""

import ctypes
import re
from functools import cached_property
from typing import NamedTuple

from tests.gpu.ptx.memory import heap
from tests.gpu.ptx.numbers import TYPES, literal

_IGNORED = re.compile(r"//.*|\.pragma[^;]*;|\.loc\s.*|\.file\s.*")
_HEADER = re.compile(r"\.(?:entry|func)\s+(\([^)]*\))?\s*([\w$]+)\s*(\([^)]*\))?[^{;]*([{;])")
_DECLARATION = re.compile(
    r"\.(shared|local|param|global|const)\s+(?:\.align\s+(\d+)\s+)?\.(\w+)\s+"
    r"(?:\.ptr\s+(?:\.global\s+)?(?:\.align\s+\d+\s+)?)?([\w$]+)(?:\[(\d*)\])?"
)
_INITIALIZER = re.compile(r"\s*=\s*\{?([^;}]*)")
_LABEL = re.compile(r"([\w$]+):(?!:)")
_STATEMENT = re.compile(r"(?:@(!?[%\w$]+)\s+)?([\w.:]+)\s*(.*)", re.S)
_OPERAND = re.compile(r"\{[^}]*\}|\([^)]*\)|[^,\s][^,]*")
_BRACE = re.compile("[{}]")


class Variable(NamedTuple):
    """A declared array. The size of dynamic shared memory is 0."""

    space: str
    name: str
    alignment: int
    size: int


class Instruction(NamedTuple):
    """One statement, such as `@!%p1 ld.global.v2.f32 {%f1, %f2}, [%rd1+8]`.

    Attributes:
        types: The dtypes among the modifiers.
        space: The state space of its address: "shared", "local", "param" or "global".
        operands: Strings; a tuple of strings for a vector or a list of arguments.
        guard: Its predicate, with "!" if negated, or None.
    """

    opcode: str
    modifiers: tuple
    types: tuple
    space: str
    operands: tuple
    guard: str | None
    text: str


def _variable(match):
    space, alignment, kind, name, length = match.groups()
    item = TYPES[kind].itemsize
    count = 1 if length is None else int(length or 0)
    return Variable(space, name, int(alignment or item), item * count)


def parse_instruction(text):
    guard, name, rest = _STATEMENT.match(text).groups()
    opcode, *modifiers = name.split(".")
    spaces = {modifier.partition(":")[0] for modifier in modifiers} & {"shared", "local", "param"}
    operands = tuple(
        tuple(re.findall(r"[^\s,{}()]+", operand)) if operand[0] in "{(" else operand.strip()
        for operand in _OPERAND.findall(rest)
    )
    types = tuple(TYPES[modifier] for modifier in modifiers if modifier in TYPES)
    space = min(spaces, default="global")
    return Instruction(opcode, tuple(modifiers), types, space, operands, guard, text)


class Body(NamedTuple):
    """The code of a function.

    Attributes:
        labels: Index into `code` by label.
        tables: The labels of each jump table.
    """

    code: list
    labels: dict
    tables: dict
    variables: dict


class Function:
    """A kernel or a device function. Its body is parsed on first use."""

    def __init__(self, module, header, text):
        self.module, self.name, self.text = module, header[2], text
        self.results, self.parameters = (
            [_variable(match) for match in _DECLARATION.finditer(header[group] or "")]
            for group in (1, 3)
        )

    @cached_property
    def body(self):
        body, label = Body([], {}, {}, {}), None
        for text in self.text.split(";"):
            while match := _LABEL.match(text := text.lstrip("{} \t\n")):
                label, text = match[1], text[match.end() :]
                body.labels[label] = len(body.code)
            if text.startswith(".branchtargets"):
                body.tables[label] = text.replace(",", " ").split()[1:]
            elif match := _DECLARATION.match(text):
                body.variables[match[4]] = _variable(match)
            elif text and text[0] != ".":
                body.code.append(parse_instruction(text.strip()))
        body.code.append(parse_instruction("ret"))
        return body

    @cached_property
    def variables(self):
        """The shared and local arrays of this function and of those that it calls."""
        variables = {name: v for name, v in self.module.shared.items() if name in self.text}
        for name, callee in self.module.functions.items():
            if callee is not self and re.search(rf"\b{re.escape(name)}\b", self.text):
                variables |= callee.variables
        return variables | self.body.variables


class Module:
    """The functions of a PTX file. Its global and constant arrays are allocated on the heap."""

    def __init__(self, text):
        text = _IGNORED.sub("", text)
        self.functions, self.shared, self.addresses = {}, {}, {}
        outside, end = "", 0
        for header in _HEADER.finditer(text):
            if header[4] == "{" and header.start() >= end:
                outside += text[end : header.start()]
                end = _find_closing_brace(text, header.end())
                self.functions[header[2]] = Function(self, header, text[header.end() : end])
        outside += text[end:]
        for match in _DECLARATION.finditer(outside):
            if match[1] == "shared":
                self.shared[match[4]] = _variable(match)
            elif match[1] != "param":
                self._allocate(match, _INITIALIZER.match(outside, match.end()))

    def _allocate(self, declaration, initializer):
        size = max(_variable(declaration).size, 8)
        address = self.addresses[declaration[4]] = heap.allocate(size)
        ctypes.memset(address, 0, size)
        if initializer and "generic" not in initializer[1]:
            values = initializer[1].replace(",", " ").split()
            data = b"".join(literal(value, TYPES[declaration[3]]).tobytes() for value in values)
            ctypes.memmove(address, data, len(data))


def _find_closing_brace(text, start):
    depth = 1
    for brace in _BRACE.finditer(text, start):
        depth += 1 if brace[0] == "{" else -1
        if not depth:
            return brace.start()
    raise ValueError("unbalanced braces")
