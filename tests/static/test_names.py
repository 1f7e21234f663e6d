"""Names and descriptions tell what a thing is, and folders hold few of them."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

from tests.static import names
from tests.static.source_tree import tracked

FILES = 15  # of a folder, without __init__.py
# One file for each entry of a registry, or for each thing of a kind
REGISTRIES = {
    "mpidl/augment",
    "mpidl/cli",
    "mpidl/data/formats",
    "mpidl/models",
    "mpidl/nn/layers",
    "mpidl/nn/torch/convert",
    "mpidl/optim",
}


def test_a_public_name_has_one_meaning() -> None:
    assert list(names.lines()) == [], "see tests/static/names.py"


def test_descriptions_say_what_an_argument_is() -> None:
    """As "Seed of the first parameters", not "Of the first parameters"."""
    found = [
        f"{path.relative_to(names.ROOT)}: {line.strip()}"
        for path in names.PACKAGE.rglob("*.py")
        for line in re.findall(r"^ +\*{0,2}\w+: Of .*$", path.read_text(), re.MULTILINE)
    ]
    assert found == []


def test_folders_have_few_files() -> None:
    files = [path.relative_to(names.ROOT) for path in tracked(".py")]
    counts = Counter(str(path.parent) for path in files if _counts(path))
    assert {folder: n for folder, n in counts.items() if n > FILES} == {}


def _counts(path: Path) -> bool:
    flat = path.name == "__init__.py" or str(path.parent) in REGISTRIES
    return path.parts[0] in ("mpidl", "scripts") and not flat
