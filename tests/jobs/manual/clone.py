"""A stand-in for a clone of the project, for examples that use its Makefile or examples/."""

from __future__ import annotations

import re
import shutil
import sys

from tests.jobs.manual import inputs
from tests.jobs.manual.terminal import Terminal
from tests.paths import ROOT


def make_clone(terminal: Terminal) -> None:
    """Copy the project's Makefile, scripts and examples. Generate a tiny Fashion-MNIST."""
    folder = terminal.folder
    shutil.copy(ROOT / "Makefile", folder)
    for name in ("examples", "scripts"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "mpidl").symlink_to(ROOT / "mpidl")
    (folder / ".venv").symlink_to(sys.prefix)
    (folder / "data").mkdir()
    terminal.save("scripts/setup.sh", "#!/bin/sh")  # the environment exists already
    source = terminal.base / "fashion-mnist"
    source.mkdir()
    for part, count in (("train", 256), ("t10k", 50)):
        arrays = inputs.images(count)
        inputs.write_idx(source / f"{part}-images-idx3-ubyte.gz", arrays["image"])
        inputs.write_idx(source / f"{part}-labels-idx1-ubyte.gz", arrays["label"])
    terminal.env["FASHION_MNIST"] = str(source)


def copy_package(folder):
    """Copy the files that `pip install` needs."""
    for name in ("mpidl", "kernels", "docs"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("*.so", "*.pyc"))
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE", "mpidl_autoload.py"):
        shutil.copy(ROOT / name, folder)


def shrink(terminal: Terminal, name: str, **sizes: int) -> None:
    """Lower settings of a TOML file, or defaults of a script's options, in the copied examples."""
    path = terminal.folder / "examples" / name
    text = path.read_text()
    for key, size in sizes.items():
        option = key.replace("_", "-")
        pattern = rf'(^{key} = |"--{option}", type=int, default=)[\d_]+'
        text, count = re.subn(pattern, rf"\g<1>{size}", text, flags=re.MULTILINE)
        assert count == 1, f"examples/{name} has no {key}"
    path.write_text(text)
