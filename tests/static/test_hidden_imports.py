"""No import escapes the rules of the tiers by naming its module in a string."""

import ast
import re
import tomllib
from functools import cache

import pytest

from tests.paths import ROOT
from tests.static.names import module_name
from tests.static.source_tree import parse, tracked

pytestmark = pytest.mark.static

CONTRACTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"][
    "contracts"
]
TIERS = {  # 0 is the highest
    package.strip(): tier
    for tier, layer in enumerate(CONTRACTS[0]["layers"])
    for package in layer.split(":")
}
MODULE = re.compile(r"(mpidl\.(\w+)[\w.]*?)\.?(:[\w. ]*)?")
# These only compare the names with stack frames or `sys.modules`, and import nothing by them.
NAMES_ONLY = {
    ("mpidl.comm.hangs.stacks", "*"),
    ("mpidl.comm.hangs.waits", "collectives"),
    ("mpidl.launch.observer", "train"),
    ("mpidl.launch.rank", "fleet"),
    ("mpidl.launch.verify.script", "train"),
    ("mpidl.base.usercode.generators", "torch"),
}
# The exceptions in strings. pyproject.toml has the exceptions in import statements.
NAMED_EXCEPTIONS = {
    ("mpidl.migrations.model_options_14", "finetune"),  # only names models, as stored settings do
    ("mpidl.comm.protected", "security"),  # a registry loads the encrypted channel by name
    ("mpidl.base.usercode.code", "finetune"),  # loads Hugging Face models like a user's module
}


@cache
def parse_sources():
    paths = [path for path in tracked(".py") if path.is_relative_to(ROOT / "mpidl")]
    trees = {module_name(path): parse(path.read_text()) for path in paths}
    del trees["mpidl"]  # it is above all tiers
    return trees


def find_literal_imports(tree):
    """Yield the modules of mpidl that a call imports by a fixed name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant):
            function = getattr(node.func, "attr", getattr(node.func, "id", ""))
            name = str(node.args[0].value)
            if function in ("import_module", "__import__") and name.startswith(("mpidl.", ".")):
                yield name


def find_named_packages(trees):
    """Return (module, package) for the strings that name a package which is not below it.

    That includes the entries of registries, and the beginnings of f-strings. A package of the same
    tier is below another one that has an import statement for it.
    """
    stated, named = set(), set()
    for module, tree in trees.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and (match := MODULE.fullmatch(node.module or "")):
                stated.add((module.split(".")[1], match[2]))
            elif isinstance(node, ast.Constant) and (match := MODULE.fullmatch(str(node.value))):
                named.add((module, match[2]))

    def is_below(package, other):
        if TIERS[package] == TIERS[other]:
            return package == other or (other, package) in stated
        return TIERS[package] > TIERS[other]

    return {
        (module, package)
        for module, package in named
        if package in TIERS and not is_below(package, module.split(".")[1])
    }


def test_a_fixed_module_is_imported_by_a_statement():
    trees = parse_sources().items()
    hidden = {(module, name) for module, tree in trees for name in find_literal_imports(tree)}
    assert hidden == {("mpidl.backend.kernels", "mpidl._kernels")}  # it exists only after a build


def test_each_exception_is_declared():
    named = {
        (module, package)
        for module, package in find_named_packages(parse_sources())
        if NAMES_ONLY.isdisjoint({(module, package), (module, "*")})
    }
    # Those of the tiers and the cycles, without the public names of the package itself
    ignored = [line for contract in CONTRACTS[:2] for line in contract["ignore_imports"]]
    pairs = (line.split(" -> ") for line in ignored if not line.startswith("mpidl ->"))
    declared = {(module.rstrip(".*"), target.split(".")[1]) for module, target in pairs}
    assert named - declared == NAMED_EXCEPTIONS


@pytest.mark.parametrize(
    "source",
    [
        'import_module("mpidl.train.loop")',
        'importlib.import_module(f"mpidl.train.{name}")',
        'Registry("kind", "setting", {"name": "mpidl.train.loop:TrainingLoop"})',
        'NAME = "mpidl.train"',
    ],
)
def test_a_hidden_import_is_found(source):
    trees = {"mpidl.nn.model": ast.parse(source), "mpidl.cli.train": ast.parse(source)}
    assert find_named_packages(trees) == {("mpidl.nn.model", "train")}
