"""Routes, environment variables, exit statuses, and extras."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import mpidl.errors
import mpidl.serving
from mpidl.base.environment import VARIABLES
from tests.interface.facts import Facts, Interface
from tests.paths import ROOT

SERVER = Path(mpidl.serving.__path__[0])


def _paths(node: ast.AST) -> list[str]:
    """The paths that a pattern of the HTTP server matches."""
    if isinstance(node, ast.MatchSequence):
        paths = [""]
        for choices in map(_paths, node.patterns):
            paths = [f"{path}/{one}" for path in paths for one in choices]
        return paths
    if isinstance(node, ast.MatchValue) and isinstance(node.value, ast.Constant):
        return [str(node.value.value)]
    if isinstance(node, ast.MatchOr):
        return [one for pattern in node.patterns for one in _paths(pattern)]
    if isinstance(node, ast.MatchAs) and node.pattern is not None:
        return _paths(node.pattern)
    return ["..." if isinstance(node, ast.MatchStar) else "*"]


def http_routes() -> Iterator[tuple[str, Facts]]:
    """What the HTTP server tells apart."""
    for node in ast.walk(ast.parse((SERVER / "endpoints" / "http.py").read_text())):
        if isinstance(node, ast.match_case) and isinstance(node.pattern, ast.MatchSequence):
            yield from ((f"http {path or '/'}", {}) for path in _paths(node.pattern))


def grpc_calls(path: Path) -> Iterator[tuple[str, Facts]]:
    """Calls and messages of a protocol."""
    scope: list[str] = []
    for line in path.read_text().splitlines():
        line = line.partition("//")[0].strip()
        within = ".".join(scope)
        closed = line.count("}")
        if match := re.match(r"rpc (\w+)\s*\((.*?)\)\s*returns\s*\((.*?)\)", line):
            yield f"grpc {match[1]}", {"from": match[2], "to": match[3]}
            closed -= line.count("{")
        elif match := re.match(r"(?:message|oneof|enum|service) (\w+)", line):
            scope.append(match[1])
            closed -= line.count("{") - 1
        elif match := re.match(r"(?:repeated |optional )?([\w.<>, ]+) (\w+) = (\d+);", line):
            yield f"grpc {within}.{match[2]}", {"type": match[1], "number": match[3]}
        elif match := re.match(r"(\w+) = (\d+);", line):
            yield f"grpc {within}.{match[1]}", {"number": match[2]}
        for _ in range(closed):
            scope and scope.pop()


def collect() -> Interface:
    """All of them."""
    found = dict(http_routes())
    for path in sorted(SERVER.rglob("*.proto")):
        found |= dict(grpc_calls(path))
    for one in VARIABLES:
        found[f"env {one.name}"] = {"default": one.default, "choices": [*one.choices]}
    for name in ("STOPPED", "LOST"):
        found[f"exit {name}"] = {"status": getattr(mpidl.errors, name)}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return found | {f"extra {name}": {} for name in sorted(project["optional-dependencies"])}
