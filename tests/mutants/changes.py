"""Finds the mutants of a module, and applies one to the functions that a process has loaded."""

import ast
import copy
import gc
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FunctionType

_PAIRS = [
    (ast.Lt, ast.LtE),
    (ast.Gt, ast.GtE),
    (ast.Eq, ast.NotEq),
    (ast.Is, ast.IsNot),
    (ast.In, ast.NotIn),
    (ast.Add, ast.Sub),
    (ast.FloorDiv, ast.Mod),
]
OPERATORS = dict(_PAIRS) | dict(map(reversed, _PAIRS)) | {ast.Mult: ast.Add, ast.Div: ast.Mult}
NAMES = {"min": "max", "max": "min", "any": "all", "all": "any"}


@dataclass(frozen=True)
class Mutant:
    """The replacement of one node. A test reaches it by running one of `lines`."""

    old: ast.AST
    new: ast.AST
    lines: range

    def __str__(self):
        return f"{self.old.lineno}  {ast.unparse(self.old)[:120]} -> {ast.unparse(self.new)[:120]}"


def _edit(node, **fields):
    node = copy.copy(node)
    vars(node).update(fields)
    return node


def _list_variants(node):
    match node:
        case ast.Compare(ops=ops):
            for index, op in enumerate(ops):
                yield _edit(node, ops=[*ops[:index], OPERATORS[type(op)](), *ops[index + 1 :]])
        case ast.BinOp(op=op) if type(op) in OPERATORS:
            yield _edit(node, op=OPERATORS[type(op)]())
        case ast.BoolOp(values=values):
            for dropped in values:
                rest = [value for value in values if value is not dropped]
                yield _edit(node, values=rest) if len(rest) > 1 else rest[0]
        case ast.UnaryOp(op=ast.Not()):
            yield node.operand
        case ast.IfExp():
            yield from (node.body, node.orelse)
        case ast.Constant(value=bool(value)):
            yield ast.Constant(not value)
        case ast.Constant(value=int(value)):
            yield ast.Constant(value + 1)
        case ast.Name(id=name) if name in NAMES:
            yield _edit(node, id=NAMES[name])
        case ast.Call(func=ast.Attribute(attr="copy", value=original), args=[]):
            yield original
        case ast.Call(keywords=keywords):
            for dropped in keywords:
                if dropped.arg != "strict":
                    yield _edit(node, keywords=[each for each in keywords if each is not dropped])
        case ast.Expr(value=ast.Call()) | ast.AugAssign() | ast.Assign(targets=[ast.Attribute()]):
            yield ast.Pass()


def _is_message(node):
    if isinstance(node, ast.Expr):
        return ast.unparse(node).startswith("logger.")
    return isinstance(node, ast.Raise | ast.JoinedStr)


def _find_mutants(node, first_line=0, *, is_in_function=False):
    if _is_message(node):
        return
    if isinstance(node, ast.stmt):
        first_line = node.lineno
    if is_in_function:
        for new in _list_variants(node):
            yield Mutant(node, new, range(first_line, node.end_lineno + 1))
    children = ast.iter_child_nodes(node)
    if isinstance(node, ast.FunctionDef):
        children = node.body
        is_in_function = True
    for child in children:
        if child is not getattr(node, "annotation", None):
            yield from _find_mutants(child, first_line, is_in_function=is_in_function)


def count_mutants(path):
    return len(list(_find_mutants(ast.parse(Path(path).read_text()))))


class _Replacement(ast.NodeTransformer):
    def __init__(self, mutant):
        self._mutant = mutant

    def visit(self, node):
        if node is not self._mutant.old:
            return self.generic_visit(node)
        # The old node stays as dead code, because a live closure must keep all its variables.
        if isinstance(node, ast.stmt):
            choice = ast.If(ast.Constant(True), [self._mutant.new], [node])
        else:
            choice = ast.IfExp(ast.Constant(True), self._mutant.new, node)
        return ast.copy_location(choice, node)


class LoadedModule:
    """The mutants and the live functions of a source file, which must have been imported."""

    def __init__(self, path):
        self.path = str(Path(path).resolve())
        self._tree = ast.parse(Path(path).read_text())
        self.mutants = list(_find_mutants(self._tree))
        self._functions = defaultdict(list)
        gc.unfreeze()
        for each in gc.get_objects():
            if type(each) is FunctionType and (code := each.__code__).co_filename == self.path:
                self._functions[code.co_qualname, code.co_firstlineno].append(each)
        gc.freeze()

    def apply(self, mutant):
        """Replace the code of the functions. This cannot be undone, so call it after a fork."""
        tree = ast.fix_missing_locations(_Replacement(mutant).visit(self._tree))
        codes = [compile(tree, self.path, "exec")]
        for code in codes:
            codes += [each for each in code.co_consts if isinstance(each, CodeType)]
            for function in self._functions[code.co_qualname, code.co_firstlineno]:
                # Two lambdas on one line have the same key.
                if code.co_freevars == function.__code__.co_freevars:
                    function.__code__ = code
