"""A lint rule: only `base.patches` uses private PyTorch names, or assigns to PyTorch or builtins.

`python -m tests.static.patch_rule` lists the violations. Types are not inferred. A private
attribute counts as PyTorch's if common PyTorch objects have it, or if mpidl never defines it.
Overriding a private method in a subclass is allowed, because it cannot fail on another version.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Set

from tests.paths import ROOT
from tests.static.source_tree import parse

PACKAGE = ROOT / "mpidl" / "base" / "patches"
OTHER_LIBRARIES = {
    "standard library": "_replace _asdict _make _fields _getframe _current_frames _exit _actions "
    "_current_exceptions "
    "_SubParsersAction _option_string_actions _value2member_map_ _inheriting _initializing _inst "
    "_HelpAction _choices_actions _get_formatter _expand_help _reconstruct",
    "NumPy and CuPy": "_rand _bit_generator _c_contiguous",
    "dp_accounting": "_orders _rdp",
    "torchmetrics": "_reductions _update_count _computed _enable_compute_groups",
    "Lightning": "_trainer _hparams_initial _results _early_exit _checkpoint_connector "
    "_signal_connector _last_train_dl_reload_epoch",
}
WRITERS = {"setattr", "delattr", "patch", "object"}  # the last two are of `unittest.mock`
LOOKUPS = WRITERS | {"getattr", "hasattr", "attrgetter", "methodcaller"}
# Walking all trees takes seconds, so regular expressions find the definitions and the suspects.
DEFINITION = re.compile(r"(?:def |class |self\.|^ *)(_\w+)", re.MULTILINE)
SUSPECT = re.compile(r"torch|builtins|(?<!self)\._[A-Za-z]|[\"']_[A-Za-z]")
PROTECTED = re.compile(r"(torch|builtins|__builtins__|mpidl\.patches\.private)\b")


def is_private(name: str) -> bool:
    return re.fullmatch(r"_[A-Za-z]\w*", name) is not None


def has_private_part(path: str) -> bool:
    return path.startswith("torch.") and any(map(is_private, path.split(".")))


def names_of_pytorch() -> set[str]:
    """Return the private attributes of the PyTorch objects that mpidl handles."""
    import torch

    layer = torch.nn.BatchNorm1d(1)
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.1)
    objects = (
        *(layer, layer.weight, layer.weight.untyped_storage(), optimizer),
        *(torch.optim.lr_scheduler.StepLR(optimizer, 1), torch.utils.data.DataLoader([])),
        *(torch.ops.aten.relu.default, torch.futures.Future(), torch.distributed.ProcessGroup),
    )
    return {name for each in objects for name in dir(each) if is_private(name)}


def defined_names(nodes: list[ast.AST]) -> set[str]:
    """Return the names of the functions, classes, variables and `self` attributes of a file."""
    names = set()
    for node in nodes:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                names.add(node.name)
            case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
    return names


class FileRule:
    """Finds the violations in one file.

    Args:
        known: The private names that mpidl or a library other than PyTorch defines.
        of_pytorch: The result of `names_of_pytorch`.
    """

    def __init__(self, tree: ast.AST, known: Set[str], of_pytorch: Set[str]) -> None:
        self.nodes, self.known, self.of_pytorch = list(ast.walk(tree)), known, of_pytorch
        self.inherited = of_pytorch - defined_names(self.nodes)
        self.aliases = {"__builtins__": "__builtins__"}
        self.aliases |= {name: path for node in self.nodes for name, path in imported(node)}
        for node in self.nodes:
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                    if PROTECTED.match(path := self.path(value)):
                        self.aliases[name] = path
        self.in_subclasses: set[ast.AST] = set()  # of PyTorch's classes
        self.in_f_strings: set[ast.AST] = set()
        for node in self.nodes:
            if isinstance(node, ast.JoinedStr):
                self.in_f_strings.update(node.values)
            elif any(PROTECTED.match(self.path(base)) for base in getattr(node, "bases", ())):
                self.in_subclasses.update(ast.walk(node))

    def path(self, node: ast.AST | None) -> str:
        """Return the dotted path of the imported object that an expression is part of, or ""."""
        match node:
            case ast.Name(name):
                return self.aliases.get(name, "")
            case ast.Attribute(value, name):
                return f"{parent}.{name}" if (parent := self.path(value)) else ""
            case ast.Call(
                ast.Name("import_module" | "load_extra"), [ast.Constant(str(path)), *_]
            ) | ast.Subscript(ast.Attribute(_, "modules"), ast.Constant(str(path))):
                return path
            case ast.Subscript(value) | ast.Call(ast.Name("vars"), [value]):
                return self.path(value)
        return ""

    def is_foreign(self, owner: ast.AST | None, name: str) -> bool:
        """Return whether `owner.name` may be a private attribute of a PyTorch object."""
        if not is_private(name):
            return False
        if owner is not None and ast.unparse(owner) in ("self", "cls", "super()"):
            return owner in self.in_subclasses and name in self.inherited
        is_listed = name in self.of_pytorch or name not in self.known
        return is_listed or self.path(owner).partition(".")[0] == "torch"

    def is_violation(self, node: ast.AST) -> bool:
        match node:
            case ast.Attribute(owner, _, ast.Store() | ast.Del()) | ast.Subscript(
                owner, _, ast.Store() | ast.Del()
            ) if PROTECTED.match(self.path(owner)):
                return True
            case ast.Attribute(owner, name):
                return self.is_foreign(owner, name)
            case ast.Constant(str(text)) if node not in self.in_f_strings:
                return has_private_part(text) or text in self.inherited
            case ast.Call(ast.Attribute(ast.Call(ast.Name("vars"))), [ast.Constant(str(name)), *_]):
                return self.is_foreign(None, name)
            case ast.Call(ast.Name(called) | ast.Attribute(_, called), [first, *others]):
                target = first.value if isinstance(first, ast.Constant) else self.path(first)
                if called in WRITERS and PROTECTED.match(str(target)):
                    return True
                names = [each.value for each in (first, *others[:1]) if type(each) is ast.Constant]
                return called in LOOKUPS and any(
                    self.is_foreign(first, str(name)) for name in names
                )
        return any(has_private_part(path) for _, path in imported(node, whole=True))

    def violations(self) -> list[int]:
        """Return the line numbers."""
        return sorted({node.lineno for node in self.nodes if self.is_violation(node)})


def imported(node: ast.AST, *, whole: bool = False) -> Iterator[tuple[str, str]]:
    """Yield each name that an import binds, and its path; for `import a.b`, "a" unless `whole`."""
    if isinstance(node, ast.ImportFrom):
        yield from ((each.asname or each.name, f"{node.module}.{each.name}") for each in node.names)
    elif isinstance(node, ast.Import):
        for each in node.names:
            top = each.name.partition(".")[0]
            yield each.asname or top, each.name if whole or each.asname else top


def find_violations() -> list[str]:
    """Return the file, line number and text of each violation in `mpidl/`."""
    paths = [path for path in sorted(PACKAGE.parent.rglob("*.py")) if PACKAGE not in path.parents]
    sources = {path: path.read_text() for path in paths}
    known = set(" ".join(OTHER_LIBRARIES.values()).split())
    known = known.union(*map(DEFINITION.findall, sources.values()))
    of_pytorch = names_of_pytorch()
    return [
        f"{path.relative_to(ROOT)}:{line}: {source.splitlines()[line - 1].strip()}"
        for path, source in sources.items()
        if SUSPECT.search(source)
        for line in FileRule(parse(source), known, of_pytorch).violations()
    ]


if __name__ == "__main__":
    raise SystemExit("\n".join(find_violations()) or None)
