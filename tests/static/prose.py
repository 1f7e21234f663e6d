"""Find tests that depend on the wording of a message: `python -m tests.static.prose [PATH]...`.

Messages are not part of the public interface. A test checks an error's type and fields, and at
most the one term that matters. Names, options, paths and numbers are data, and are not counted.
Text that is itself the contract, such as a file format, is marked with `# exact: REASON`.
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.paths import ROOT
from tests.static.source_tree import parse

MAX_WORDS = 2  # the longest term, as in "checksum mismatch"
EXEMPT = "# exact: "
_WORD = re.compile(r"[A-Za-z][a-z]*(?:'s)?[,.:;?]?")
_SEARCHES = {"startswith", "endswith", "count", "search", "match", "fullmatch", "findall"}


def count_words(text: str) -> int:
    """Count the ordinary words in the longest alternative of a text or pattern."""
    return max(
        sum(bool(_WORD.fullmatch(token.strip("^$()"))) for token in re.split(r"\s+|\.[*+]", part))
        for part in text.split("|")
    )


def _patterns(function: ast.AST) -> Iterator[ast.expr]:
    """Yield the expressions that a function looks for in a message."""
    for node in ast.walk(function):
        if isinstance(node, ast.keyword) and node.arg == "match":
            yield node.value
        elif isinstance(node, ast.Assert):
            for part in ast.walk(node.test):
                yield from _asserted(part)


def _asserted(node: ast.AST) -> Iterator[ast.expr]:
    if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
        yield node.left
    elif isinstance(node, ast.Compare) and _is_message(node.left):
        yield from node.comparators
    elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") in _SEARCHES:
        yield from node.args[:1]


def _is_message(node: ast.expr) -> bool:
    return isinstance(node, ast.Attribute) and node.attr in ("what", "remedy")


def _bindings(function: ast.AST, constants: dict[str, ast.expr]) -> dict[str, list[ast.expr]]:
    """Map each variable to the values that parametrization, loops and assignments give it."""
    values = {name: [value] for name, value in constants.items()}
    for node in ast.walk(function):
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "parametrize":
            names = re.findall(r"\w+", ast.unparse(node.args[0]))
            rows = _rows(node.args[1], constants)
        elif isinstance(node, ast.For | ast.comprehension):
            names, rows = re.findall(r"\w+", ast.unparse(node.target)), _rows(node.iter, values)
        elif isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            names, rows = [node.targets[0].id], [node.value]
        else:
            continue
        for row in rows:
            cells = [row] if len(names) == 1 else getattr(row, "elts", getattr(row, "args", []))
            for name, cell in zip(names, cells, strict=False):
                values.setdefault(name, []).append(cell)
    return values


def _rows(node: ast.expr, known: dict) -> list[ast.expr]:
    if isinstance(node, ast.Name):
        value = known.get(node.id, [])
        return [
            row
            for each in (value if isinstance(value, list) else [value])
            for row in _rows(each, {})
        ]
    if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "items":
        return _rows(node.func.value, known)
    if isinstance(node, ast.Dict):
        return [ast.Tuple([key, value]) for key, value in zip(node.keys, node.values, strict=True)]
    return getattr(node, "elts", [])


def _literals(node: ast.expr, values: dict[str, list[ast.expr]]) -> Iterator[tuple[ast.expr, str]]:
    """Yield the string literals that an expression can evaluate to."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node, node.value
    elif isinstance(node, ast.JoinedStr):
        yield (
            node,
            "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values),
        )
    elif isinstance(node, ast.Name):
        others = {name: value for name, value in values.items() if name != node.id}
        for value in values.get(node.id, []):
            yield from _literals(value, others)
    elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "escape":
        yield from _literals(node.args[0], values)
    elif isinstance(node, ast.IfExp | ast.BinOp):
        for child in ast.iter_child_nodes(node):
            if child is not getattr(node, "test", None):
                yield from _literals(child, values)


def find_prose(source: str) -> list[tuple[int, str]]:
    """Return the line and text of each expected message that is longer than a term."""
    tree, lines = parse(source), source.splitlines()
    constants = {
        node.targets[0].id: node.value
        for node in tree.body
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name)
    }
    phrases = set()
    for function in (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)):
        patterns = list(_patterns(function))
        values = _bindings(function, constants) if patterns else {}
        for pattern in patterns:
            for node, text in _literals(pattern, values):
                numbers = (node.lineno, node.end_lineno, pattern.lineno, pattern.lineno - 1)
                if count_words(text) > MAX_WORDS and not any(
                    EXEMPT in lines[n - 1] for n in numbers
                ):
                    phrases.add((node.lineno, text))
    return sorted(phrases)


def report(paths: list[Path]) -> list[str]:
    """Return one line for each phrase in the given files and directories."""
    files = [file for path in paths for file in sorted(path.rglob("*.py")) or [path]]
    return [f"{file}:{n}: {text!r}" for file in files for n, text in find_prose(file.read_text())]


if __name__ == "__main__":
    problems = report([Path(name) for name in sys.argv[1:]] or [ROOT / "tests"])
    print(*problems, sep="\n")
    sys.exit(bool(problems))
