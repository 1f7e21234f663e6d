"""Streams are entered through `using_stream`: CuPy 14.2's `with stream:` forgets `use()`."""

import ast
import re

import pytest

from tests.paths import ROOT
from tests.static.source_tree import parse, tracked

pytestmark = pytest.mark.static


def enters_stream(entered: ast.expr) -> bool:
    if isinstance(entered, ast.BoolOp):
        return any(map(enters_stream, entered.values))
    if isinstance(entered, ast.IfExp):
        return enters_stream(entered.body) or enters_stream(entered.orelse)
    if not isinstance(entered, ast.Call):
        return "stream" in ast.unparse(entered).lower()
    name = ast.unparse(entered.func)
    if name.endswith("enter_context"):
        return enters_stream(entered.args[0])
    return bool(re.search(r"Stream(\.from_external)?$|(current|cupy|\b_new)_stream$", name))


def find_blocks(source: str) -> list[int]:
    """Return the lines that enter a stream directly."""
    nodes = list(ast.walk(parse(source)))
    entered = [n.context_expr for n in nodes if isinstance(n, ast.withitem) and not n.optional_vars]
    entered += [n for n in nodes if isinstance(n, ast.Call) and hasattr(n.func, "attr")
                and n.func.attr == "enter_context"]  # fmt: skip
    return sorted(node.lineno for node in entered if enters_stream(node))


@pytest.mark.parametrize(
    ("statement", "is_found"),
    [
        ("with stream: pass", True),
        ("with lock, self._stream or nullcontext(): pass", True),
        ("with cupy.cuda.Stream(non_blocking=True): pass", True),
        ("with cupy_stream(other): pass", True),
        ("stack.enter_context(stream)", True),
        ("with using_stream(stream), torch.cuda.stream(other): pass", False),
        ("with path.open() as stream: pass", False),
    ],
)
def test_the_rule_finds_each_form(statement, is_found):
    assert bool(find_blocks(statement)) == is_found


def test_no_module_enters_a_stream_directly():
    package, owner = ROOT / "mpidl", ROOT / "mpidl/base/accelerator/streams.py"
    sources = {path: path.read_text() for path in tracked(".py") if package in path.parents}
    blocks = [
        f"{path.relative_to(ROOT)}:{line}"
        for path, source in sources.items()
        if path != owner and re.search("cupy|accelerator|transport", source)
        for line in find_blocks(source)
    ]
    assert not blocks, f"use using_stream: {blocks}"
