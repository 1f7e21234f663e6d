"""Users copy examples, so each call of `fit` and `fleet.init` in them has the newest defaults."""

import ast
import re
import textwrap

import pytest

from mpidl.config.defaults import NEWEST
from tests.paths import ROOT
from tests.static.source_tree import parse, tracked

pytestmark = pytest.mark.static

CALL = re.compile(r"(?<![\w.])(mpidl\.fit|(mpidl\.)?fleet\.init|fit)\(")
FENCE = re.compile(r"^ *```py(?:thon)?\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
PORTS = {"docs/reference/paddle.md"}  # they show programs of other libraries


def find_docstring_code(source):
    """Yield the examples of docstrings: lines with a prompt, and indented calls."""
    for node in ast.walk(parse(source)):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
            text = ast.get_docstring(node) or ""
            lines = re.findall(r"(?m)^ *(?:>>>|\.\.\.) (.*)|^ {4}([\w =]*[\w.]+\(.*)", text)
            yield "\n".join(map("".join, lines))


def find_code(path):
    name, text = str(path.relative_to(ROOT)), path.read_text()
    if name in PORTS:
        return []
    if path.suffix == ".md":
        return map(textwrap.dedent, FENCE.findall(text))
    if name.startswith("mpidl/"):
        return find_docstring_code(text)
    return [text] if name.startswith("examples/") else []


def find_calls(code):
    """Yield the text of each call, up to its closing parenthesis."""
    code = re.sub(r"  # .*", "", code)
    for match in CALL.finditer(code):
        if match[1] == "fit" and not re.search(r"from mpidl import .*\bfit\b", code):
            continue
        depth, stop = 1, match.end()
        while depth and stop < len(code):
            depth += {"(": 1, ")": -1}.get(code[stop], 0)
            stop += 1
        yield code[match.start() : stop]


def test_each_call_passes_the_newest_defaults():
    calls = [
        (str(path.relative_to(ROOT)), call)
        for path in tracked(".md", ".py")
        for code in find_code(path)
        for call in find_calls(code)
    ]
    assert {"docs", "examples", "mpidl"} <= {name.partition("/")[0] for name, _ in calls}
    assert [(name, call) for name, call in calls if f'defaults="{NEWEST}"' not in call] == []


def test_each_setting_of_the_examples_and_the_guide_is_the_newest():
    stale = [
        f"{path.relative_to(ROOT)}: {release}"
        for path in tracked(".md", ".toml")
        if path.relative_to(ROOT).parts[0] in ("examples", "docs")
        for release in re.findall(r'(?m)^defaults = "(.*?)"', path.read_text())
        if release != NEWEST
    ]
    assert stale == []
