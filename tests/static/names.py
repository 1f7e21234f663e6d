"""Public classes and functions whose name has another meaning elsewhere in the package.

`python -m tests.static.names [PACKAGE...]` lists them. A class is known by its name alone, and so
is a function that others import by its name; one that is always called with its module before it,
as in `envelope.parse(text)`, is named by both. Not counted are

- what earlier releases had under these names: `mpidl.migrations`;
- functions of `mpidl.backend`: a kernel is called alike in its contract, versions and examples;
- names that are public in several packages (`tests.interface`), as `mpidl.collectives` and
  `mpidl.distributed` have `all_reduce`: programs use them.
"""

from __future__ import annotations

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.interface import declared
from tests.paths import ROOT
from tests.static.source_tree import parse

PACKAGE = ROOT / "mpidl"
MIGRATIONS = re.compile(r"mpidl\.migrations\b")


@dataclass(frozen=True)
class Definition:
    """A class or function at the top of a module."""

    module: str
    name: str
    is_class: bool

    @property
    def room(self) -> str:
        """The package of `mpidl` that it is in."""
        return self.module.split(".")[1]


def module_name(path: Path) -> str:
    """The dotted name of a file of the package."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """All statements in a module, class or function, at any depth; not the parts of these."""
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for inner in getattr(node, field, ()):
            yield inner
            yield from statements(inner)


@cache
def modules() -> tuple[list[Definition], dict[str, dict[str, tuple[str, str]]]]:
    """Return the results of `definitions` and `taken`."""
    defined: list[Definition] = []
    found: dict[str, dict[str, tuple[str, str]]] = defaultdict(dict)
    for path in PACKAGE.rglob("*.py"):
        module, tree = module_name(path), parse(path.read_text())
        for node in tree.body:
            if not isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            if not node.name.startswith("_") and not MIGRATIONS.match(module):
                definition = Definition(module, node.name, isinstance(node, ast.ClassDef))
                if defined[-1:] != [definition]:  # overloads repeat a name
                    defined.append(definition)
        for each in statements(tree):
            if isinstance(each, ast.ImportFrom) and (each.module or "").startswith("mpidl"):
                for alias in each.names:
                    found[module][alias.asname or alias.name] = (each.module or "", alias.name)
    return defined, found


def definitions() -> list[Definition]:
    """What is public and defined at the top of modules."""
    return modules()[0]


def taken() -> dict[str, dict[str, tuple[str, str]]]:
    """Module -> a name that it takes from another -> that one, and its name there."""
    return modules()[1]


def origin(module: str, name: str) -> tuple[str, str]:
    """Where a name that is imported from a module is defined: packages pass some on."""
    seen = set()
    while name in taken().get(module, {}) and (module, name) not in seen:
        seen.add((module, name))  # modules may import each other within functions
        module, name = taken()[module][name]
    return module, name


@cache
def imported_by_name() -> frozenset[tuple[str, str]]:
    """Every definition that another module imports by its name."""
    return frozenset(origin(*each) for names in taken().values() for each in names.values())


@cache
def public() -> frozenset[tuple[str, str]]:
    """Return the module and name of every definition that is declared public."""
    return frozenset(origin(*place.split(":")) for place in declared.places("documented"))


def ambiguous() -> dict[str, list[Definition]]:
    """Names with several meanings, and what has them."""
    found: dict[str, list[Definition]] = defaultdict(list)
    for one in definitions():
        by_name = (one.module, one.name) in imported_by_name() and one.room != "backend"
        if one.is_class or by_name:
            found[one.name].append(one)
    return {name: same for name, same in sorted(found.items()) if not _is_one(same)}


def _is_one(same: list[Definition]) -> bool:
    return len(same) == 1 or all((one.module, one.name) in public() for one in same)


def lines(rooms: Iterable[str] = ()) -> Iterator[str]:
    """A line for each name that a package has to itself no more."""
    for name, same in ambiguous().items():
        if not rooms or {one.room for one in same} & set(rooms):
            places = (f"{one.module}{_note(one)}" for one in same)
            yield f"{name}: {', '.join(places)}"


def _note(one: Definition) -> str:
    return " (public)" if (one.module, one.name) in public() else ""


if __name__ == "__main__":
    print("\n".join(lines(sys.argv[1:])))
