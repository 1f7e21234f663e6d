"""What keeps the code readable: short files, short functions, few parameters, no import circles."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.paths import ROOT
from tests.static.names import module_name, statements
from tests.static.source_tree import parse, tracked

pytestmark = pytest.mark.static

FILE, FUNCTION, PARAMETERS, COLUMNS = 700, 60, 8, 100
SUFFIXES = {".py", ".md", ".c", ".h", ".cu", ".cuh", ".sh", ".toml", ".sbatch"}
FINE_TUNED = ROOT / "mpidl/finetune/modules.py"  # its classes are models too
GROWN_METHODS = {"iterate_epochs": 10}  # its released arguments, `ignore` and `accept_changes`
# The limits of constructors whose released arguments have gained one, such as `pad_mode` or `comm`
GROWN_CONSTRUCTORS = {
    ROOT / "mpidl/nn/layers/conv.py": 9,
    ROOT / "mpidl/data/writing/shard_writer.py": 11,
    ROOT / "mpidl/data/loading/sampler.py": 13,
    ROOT / "mpidl/fleet/optimizer.py": 10,
    ROOT / "mpidl/nn/model.py": 9,
}
FREE = {"LICENSE"}
# (importer, imported): imports in functions or for types that may close a cycle
BACK_REFERENCES = [
    ("cli.key_actions", "cli.keys"),  # the types of the actions' arguments
    ("nn.copying", "nn.model"),  # the type of the model that calls it
    ("nn.ranks", "nn.model"),  # the type of the model that calls it
    ("nn.replay", "nn.model"),  # the type of the model that calls it
    ("nn.runtime", "nn.model"),  # the type of the model that owns it
    ("serving.access.rules", "serving.access.secured"),  # an implementation that needs cryptography
    ("train.callbacks.runner", "train.trainer"),  # callbacks see the whole run
]


PYTHON = tracked(".py")


class Outline(NamedTuple):
    """What the tests below look at in a file.

    Attributes:
        functions: Place and name -> lines of code, and parameters.
        imports: The modules that it imports anywhere.
    """

    functions: dict[str, tuple[int, int]]
    imports: frozenset[str]


@cache
def outline(path: Path) -> Outline:
    tree = parse(path.read_text())
    return Outline(
        {
            f"{path.relative_to(ROOT)}:{node.lineno} {node.name}": (
                code_lines(node),
                parameters(node, has_settings=path == FINE_TUNED),
            )
            for node in statements(tree)
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        },
        frozenset(imports(tree, is_package=path.name == "__init__.py")),
    )


def code_lines(node: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Lines of the body, without the docstring."""
    body = node.body[1:] if ast.get_docstring(node) is not None else node.body
    return (node.end_lineno or 0) - body[0].lineno + 1 if body else 0


def parameters(node: ast.FunctionDef | ast.AsyncFunctionDef, *, has_settings: bool) -> int:
    """Count the parameters. The keyword-only ones of a model are its settings."""
    is_model = any(ast.unparse(line).startswith("model(") for line in node.decorator_list)
    is_model |= has_settings and node.name == "__init__"
    args = [*node.args.posonlyargs, *node.args.args, *(() if is_model else node.args.kwonlyargs)]
    return len([arg for arg in args if arg.arg not in ("self", "cls")])


def test_files_are_short() -> None:
    long = {str(path.relative_to(ROOT)): len(path.read_text().splitlines()) for path in PYTHON}
    assert {path: lines for path, lines in long.items() if lines > FILE} == {}


def test_functions_are_short() -> None:
    found = {
        name: lines
        for path in PYTHON
        for name, (lines, _) in outline(path).functions.items()
        if lines > FUNCTION
    }
    assert found == {}


def test_functions_have_few_parameters() -> None:
    """Of the backend the table of kernels is the rule: a kernel has as many arrays as it needs."""
    found = {
        name: count
        for path in PYTHON
        if path.relative_to(ROOT).parts[0] in ("mpidl", "scripts")
        and path.relative_to(ROOT).parts[1] != "backend"
        for name, (_, count) in outline(path).functions.items()
        if count > GROWN_METHODS.get(name.split()[-1], PARAMETERS)
        and not (name.endswith("__init__") and count <= GROWN_CONSTRUCTORS.get(path, 0))
    }
    assert found == {}


def test_lines_have_at_most_100_columns() -> None:
    found = [
        f"{path.relative_to(ROOT)}:{number}"
        for path in tracked(*SUFFIXES)
        if path.name not in FREE
        for number, line in enumerate(path.read_text().splitlines(), 1)
        # rows of tables cannot be broken, and what linters are told is no text
        if len(line.partition("  # type: ")[0]) > COLUMNS and not line.startswith("|")
    ]
    assert found == []


def test_no_module_imports_itself_through_others() -> None:
    """Also through imports in functions and for type checkers, except for `BACK_REFERENCES`."""
    sources = [path for path in PYTHON if path.relative_to(ROOT).parts[0] == "mpidl"]
    graph = {module_name(path): set(outline(path).imports) for path in sources}
    for module, imported in BACK_REFERENCES:
        graph[f"mpidl.{module}"].remove(f"mpidl.{imported}")
    graph = {module: found & graph.keys() - {module} for module, found in graph.items()}
    done: set[str] = set()

    def visit(module: str, trail: tuple[str, ...]) -> None:
        assert module not in trail, " -> ".join((*trail[trail.index(module) :], module))
        if module in done:
            return
        for other in sorted(graph[module]):
            visit(other, (*trail, module))
        done.add(module)

    for module in sorted(graph):
        visit(module, ())


def test_types_are_analyzed_before_msgspec_decodes_them() -> None:
    """Two threads that decode a type for the first time would crash; see `files.decoding`."""
    unsafe = re.compile(r"msgspec\.convert\(|decode\([^()]*\btype=(?!analyzed)")
    sources = [path for path in PYTHON if path.is_relative_to(ROOT / "mpidl")]
    assert [path.name for path in sources if unsafe.search(path.read_text())] == ["decoding.py"]


def test_no_module_imports_from_a_test_module() -> None:
    """Shared code belongs in tests/support."""
    imported = [
        f"{path.relative_to(ROOT)}: {module}"
        for path in PYTHON
        for module in outline(path).imports
        if re.fullmatch(r"tests(\.\w+)*\.(test_\w+|conftest)", module)
    ]
    assert imported == []


def imports(tree: ast.Module, *, is_package: bool) -> Iterator[str]:
    """Yield the imported modules, without the names that a package exports lazily."""
    body = [node for node in tree.body if not (is_package and isinstance(node, ast.If))]
    for node in statements(ast.Module(body, [])):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            inner = [f"{node.module}.{alias.name}" for alias in node.names]
            modules = [each for each in inner if is_module(each)]
            yield from modules
            if len(modules) < len(inner):
                yield node.module


@cache
def is_module(dotted: str) -> bool:
    path = ROOT.joinpath(*dotted.split("."))
    return path.with_suffix(".py").is_file() or path.joinpath("__init__.py").is_file()
