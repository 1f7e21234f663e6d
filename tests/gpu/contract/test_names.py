"""Every function of CuPy that mpidl uses is there, and takes what it is called with."""

from __future__ import annotations

import ast
import importlib
import inspect
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest

from mpidl.backend.array import Array
from tests.paths import ROOT

pytestmark = [pytest.mark.environments("real-cupy"), pytest.mark.slow]

SHORT = {"cp": "cupy", "cupy": "cupy", "cupyx": "cupyx", "xp": "cupy"}
# Only the `xp` of the PyTorch backend has these
OF_TENSORS = {"cupy.device", "cupy.pinned_tensor", "cupy.empty_pinned"}
FILES = sorted((ROOT / "mpidl").rglob("*.py"))


def dotted(node: ast.AST) -> str | None:
    """`cp.cuda.Stream` and `self.ops.xp.empty` as names of CuPy."""
    if isinstance(node, ast.Name):
        return SHORT.get(node.id)
    if isinstance(node, ast.Attribute):
        if node.attr == "xp":
            return "cupy"
        if node.attr == "setter":  # of the property `xp`
            return None
        before = dotted(node.value)
        return f"{before}.{node.attr}" if before else None
    return None


def uses() -> Iterator[tuple[str, str, ast.Call | None]]:
    """(name, where, call) of everything that is taken from CuPy."""
    for path in FILES:
        file = path.relative_to(ROOT)
        for node in ast.walk(ast.parse(path.read_text())):
            where = f"{file}:{getattr(node, 'lineno', 0)}"
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("cupy"):
                for alias in node.names:
                    yield f"{node.module}.{alias.name}", where, None
            elif isinstance(node, ast.Call) and (name := dotted(node.func)):
                yield name, where, node
            elif isinstance(node, ast.Attribute) and (name := dotted(node)):
                yield name, where, None


@cache
def list_used() -> list[tuple[tuple[str, str], ast.Call | None]]:
    of_cupy = [use for use in uses() if "." in use[0] and use[0] not in OF_TENSORS]
    return sorted({(name, where): call for name, where, call in of_cupy}.items())


def find(name: str) -> Any:
    """The object with a dotted name: a module that is not imported yet, or an attribute."""
    found: Any = None
    for end, part in enumerate(parts := name.split(".")):
        try:
            found = getattr(found, part)
        except AttributeError:
            found = importlib.import_module(".".join(parts[: end + 1]))
    return found


def test_all_names_are_there() -> None:
    missing = []
    for (name, where), _ in list_used():
        try:
            find(name)
        except (AttributeError, ImportError) as error:
            missing.append(f"{where}: {name}: {error}")
    assert len(list_used()) > 60 and missing == []


def test_functions_take_the_arguments_that_they_are_given() -> None:
    refused = []
    for (name, where), call in list_used():
        if call is None or any(isinstance(arg, ast.Starred) for arg in call.args):
            continue
        try:
            signature = inspect.signature(find(name))
        except (ValueError, TypeError):  # compiled without one
            continue
        named = {keyword.arg: None for keyword in call.keywords if keyword.arg}
        try:
            signature.bind_partial(*call.args, **named)
        except TypeError as error:
            refused.append(f"{where}: {name}{signature}: {error}")
    assert refused == []


MEMBERS = sorted(set(vars(Array)) - set(vars(object)))


@pytest.mark.parametrize("member", [m for m in MEMBERS if m.startswith("__i") or m[0] != "_"])
def test_device_arrays_have_what_arrays_have(member: str) -> None:
    import cupy

    assert hasattr(cupy.ndarray, member)
