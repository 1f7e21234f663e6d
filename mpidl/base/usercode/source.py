"""Extracts a class or function of a script or notebook, with its dependencies, into a source file.

A run can then rebuild its model without executing the program. The source code comes from
`linecache`, which Python keeps for tracebacks.
"""

from __future__ import annotations
import __future__

import ast
import builtins
import linecache
import symtable
import sys
import textwrap
import types
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpidl.base.usercode.execution import public_name
from mpidl.errors import ConfigError

FUTURE = "from __future__ import annotations"
MAIN = "__main__", "__mp_main__"  # the second is what `multiprocessing` calls it
MAX_CHARACTERS = 10_000  # characters of a constant
_PARTS = (staticmethod, classmethod)


class Unwritable(Exception):
    """An object cannot be reproduced as source code. The message gives the reason."""


def write_source(thing: Callable[..., Any]) -> str:
    """Return the source of a file that defines `thing` under its own name.

    Args:
        thing: A class or function of the running program.

    Raises:
        ConfigError: Its source is unavailable, or it uses a value that source code cannot
            reproduce.
    """
    definitions = Definitions()
    name = thing.__name__
    try:
        if not name.isidentifier():
            raise Unwritable("it has no name")
        definitions.add(name, thing)
    except Unwritable as error:
        shown = name if name.isidentifier() else "Net"
        raise ConfigError(
            f"cannot extract the source code of {name!r}, which checkpoints need: {error}",
            where="mpidl.fit",
            remedy="move the definition to a file such as net.py (in a notebook: %%writefile "
            f'net.py), and pass model="net.py:{shown}"',
        ) from None
    return definitions.text()


class Definitions:
    """Collects the source code of definitions and of their dependencies, in dependency order.

    Args:
        whole: Also inline definitions from the program's other files, instead of importing them.
    """

    def __init__(self, *, whole: bool = False) -> None:
        self._whole = whole
        self._known: dict[str, Any] = {}
        self._imports: list[str] = []
        self._lines: list[str] = []
        self._future = False

    def text(self) -> str:
        """Return the source of the whole file."""
        future = [FUTURE] if self._future else []
        return "\n\n".join(["\n".join([*future, *self._imports]), *self._lines]).strip() + "\n"

    def add(self, name: str, value: Any) -> None:
        """Add an import, definition or constant that binds `name` to `value`.

        Raises:
            Unwritable: The value cannot be reproduced as source code.
        """
        if name in self._known:
            if self._known[name] is not value:
                raise Unwritable(f"two different objects are both named {name!r}")
            return
        self._known[name] = value
        if (line := _import_of(name, value, whole=self._whole)) is not None:
            self._imports.append(line)
        elif isinstance(value, type | types.FunctionType):
            self._define(name, value)
        else:
            self._lines.append(f"{name} = {_constant(name, value)}")

    def write(self, text: str) -> None:
        """Append source lines, which may use the definitions added so far."""
        self._lines.append(text)

    def _define(self, name: str, value: Any) -> None:
        functions = list(_functions(value))
        text = _find_source(value, functions)
        if value.__name__ != name:
            text += f"\n\n{name} = {value.__name__}"
        flag = __future__.annotations.compiler_flag
        self._future |= any(function.__code__.co_flags & flag for function in functions)
        for used in sorted(_free_names(symtable.symtable(text, name, "exec"))):
            if used not in (name, value.__name__):
                for scope in map(_scope, functions):
                    if used in scope:
                        self.add(used, scope[used])
                        break
        self._lines.append(text)


def _functions(value: Any) -> Iterator[types.FunctionType]:
    """Yield a function itself, or the methods that the body of a class defines."""
    if isinstance(value, types.FunctionType):
        yield value
        return
    for part in vars(value).values():
        inner = part.__func__ if isinstance(part, _PARTS) else getattr(part, "fget", part)
        inner = getattr(inner, "__wrapped__", inner)
        is_member = getattr(inner, "__qualname__", "").startswith(f"{value.__qualname__}.")
        if isinstance(inner, types.FunctionType) and is_member:
            yield inner


def _scope(function: types.FunctionType) -> dict[str, Any]:
    """Return the globals and closure variables of a function, by name."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    inner = {}
    for name, cell in cells:
        with suppress(ValueError):  # not assigned yet
            inner[name] = cell.cell_contents
    return function.__globals__ | inner


def _free_names(table: symtable.SymbolTable) -> set[str]:
    """Return the global names that source code uses but does not define, except builtins."""
    names = {
        symbol.get_name()
        for symbol in table.get_symbols()
        if symbol.is_referenced() and symbol.is_global() and not symbol.is_assigned()
    }
    for inner in table.get_children():
        names |= _free_names(inner)
    return {name for name in names if not hasattr(builtins, name)}


def _import_of(name: str, value: Any, *, whole: bool) -> str | None:
    """Return an import statement that binds `name` to `value`; None if none can do so."""
    if isinstance(value, types.ModuleType):
        public = public_name(value.__name__)
        return f"import {public}" + _renamed(public, name)
    if is_plain(value):
        return None
    theirs = getattr(value, "__name__", name)
    home = getattr(value, "__module__", None)
    for module in (home, *list(sys.modules)):
        candidate = sys.modules.get(str(module)) if module not in MAIN else None
        if candidate is None or vars(candidate).get(theirs) is not value:
            continue
        if not (whole and _is_beside(candidate)):  # last, because it queries the file system
            return f"from {public_name(str(module))} import {theirs}" + _renamed(theirs, name)
    return None


def _is_beside(module: types.ModuleType | None) -> bool:
    """Return whether a module is a local file of the program, rather than an installed one."""
    file = getattr(module, "__file__", None)
    if module is None or not file or module.__name__.split(".")[0] == __name__.split(".")[0]:
        return False
    path, installed = Path(file).resolve(), (sys.prefix, sys.base_prefix)
    folders = Path.cwd(), Path(sys.path[0]).resolve()
    return any(map(path.is_relative_to, folders)) and not any(map(path.is_relative_to, installed))


def _renamed(theirs: str, name: str) -> str:
    return "" if theirs == name else f" as {name}"


def is_plain(value: Any) -> bool:
    """Return whether `repr(value)` is a literal that evaluates to an equal value."""
    try:
        return bool(ast.literal_eval(repr(value)) == value)
    except Exception:  # whatever the values of others do
        return False


def _constant(name: str, value: Any) -> str:
    text = repr(value)
    if not is_plain(value) or len(text) > MAX_CHARACTERS:
        kind = type(value).__name__
        raise Unwritable(f"it uses {name!r}, which is not a plain constant ({kind})")
    return text


def _find_source(value: Any, functions: list[types.FunctionType]) -> str:
    """Return the source code that defines a class or function.

    Raises:
        Unwritable: The source is unavailable, or has changed since the definition.
    """
    name = value.__name__
    if not functions:
        raise Unwritable(f"cannot locate the source of {name!r}, because it defines no method")
    code = functions[0].__code__
    lines = linecache.getlines(code.co_filename)
    try:
        tree = ast.parse("".join(lines))
    except SyntaxError:
        tree = ast.Module([], [])
    spans = [
        (
            min([node.lineno, *(decorator.lineno for decorator in node.decorator_list)]),
            node.end_lineno or 0,
        )
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name == name
    ]
    around = [(low, high) for low, high in spans if low <= code.co_firstlineno <= high]
    if not around:
        raise Unwritable(f"Python does not know the source of {name!r} ({code.co_filename})")
    low, high = max(around)
    if not _is_current("".join(lines), functions):
        raise Unwritable(f"{code.co_filename} has changed since {name!r} was defined")
    return textwrap.dedent("".join(lines[low - 1 : high])).rstrip()


def _is_current(text: str, functions: list[types.FunctionType]) -> bool:
    """Return whether source code still compiles to these functions, at the same lines."""
    compiled: dict[tuple[int, str], Any] = {}
    waiting = [compile(text, "", "exec", dont_inherit=True)]
    while waiting:
        code = waiting.pop()
        compiled[code.co_firstlineno, code.co_name] = code
        waiting += [item for item in code.co_consts if isinstance(item, types.CodeType)]
    return all(
        _meaning(compiled.get((item.__code__.co_firstlineno, item.__code__.co_name)))
        == _meaning(item.__code__)
        for item in functions
    )


def _meaning(code: types.CodeType | None) -> Any:
    """Return the bytecode, names and constants of a code object, for comparison."""
    if code is None:
        return None
    constants = [item for item in code.co_consts if not isinstance(item, types.CodeType)]
    return code.co_code, code.co_names, repr(constants)
