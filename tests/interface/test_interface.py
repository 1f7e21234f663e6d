"""What a release has offered stays: nothing that a list of the public interface has is lost."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.interface import history, lists
from tests.paths import ROOT

HINT = (
    "give it back, or let the former name work and warn (mpidl/compat); "
    "python -m tests.interface shows this list"
)


@pytest.mark.parametrize("name", lists.NAMES)
@pytest.mark.static
def test_nothing_public_is_lost(name: str) -> None:
    lost = lists.losses(name)
    assert not lost, "\n".join([f"lost since {name}:", *lost, HINT])


@pytest.mark.static
def test_what_is_left_out_has_a_reason_and_is_still_needed() -> None:
    pytest.importorskip("torch")
    found = lists.left_out()
    assert all(found.values())
    lines = [line for name in lists.NAMES for line in lists.all_losses(name)]
    assert [start for start in found if not any(line.startswith(start) for line in lines)] == []


@pytest.mark.static
def test_lists_hold_nothing_of_this_machine() -> None:
    paths = list(lists.FOLDER.iterdir())
    assert paths
    for path in paths:
        text = path.read_text()
        assert not re.search(r"PosixPath\('/|/home/|/root/|/tmp/|0x[0-9a-f]{6}", text), path.name
        assert str(ROOT) not in text


def test_a_line_is_stored_once_with_its_releases(tmp_path: Path) -> None:
    path = tmp_path / "interface.txt"
    stored = {"1": {"a": "0"}, "2": {"a": "1", "b": "2"}, "3": {"a": "0"}, "4": {"a": "0"}}
    history.write_lists(stored, path)
    assert path.read_text() == "1 2 3 4\na\t1 3-4\t0\na\t2\t1\nb\t2\t2\n"
    assert history.read_lists(path) == stored


CHANGES = {  # what is edited in a copy -> the loss that must be noticed
    ("distributed/operations.py", ", tag: int = 0", ""): "distributed:send: .*'tag'",
    (
        "cli/train.py",
        "    auto_resume: bool",
        "    auto: bool",
    ): "train --auto-resume: gone",
    ("config/sections.py", "    keep_every: ", "    keep_all: "): "checkpoint.keep_every: gone",
    ("config/sections.py", "lr: Rate = 0.05", "lr: Rate = 0.1"): r"optim\.lr: .*0\.1",
    (  # a new field of a base class moves the positional arguments of its subclasses
        "registry.py",
        "    options: Section = NoOptions()\n",
        "    options: Section = NoOptions()\n    inserted: int = 0\n",
    ): "config:OptimConfig: 'name'.* 3.* 2",
    ("serving/endpoints/http.py", '("load" | "unload") as', '("load") as'): "/unload: gone",
    ("torch/__init__.py", "__all__ = [", "del allreduce\n__all__ = ["): "torch:allreduce: gone",
    ("storage/operation.py", "def load_signer", "def signer"): "Operation: .*'load_signer'",
    (  # an equal value of another type
        "nn/runtime.py",
        '_DEFAULT_WEIGHT = float("1")',
        '_DEFAULT_WEIGHT = type("Marker", (float,), {})(1)',
    ): "Runtime: 'sample_weight' is Marker",
    ("errors.py", "STOPPED = 75", "STOPPED = 74"): "exit STOPPED",
    ("environment.py", 'GUARD",\n    "auto"', 'GUARD",\n    "on"'): "env MPIDL_GUARD: is 'on'",
}


def test_changes_of_the_interface_are_noticed(tmp_path: Path) -> None:
    """Of arguments, flags, settings, defaults, routes, exit statuses and variables."""
    shutil.copytree(ROOT / "mpidl", tmp_path / "mpidl", ignore=shutil.ignore_patterns("_kernels"))
    (tmp_path / "kernels").symlink_to(ROOT / "kernels")
    for file, old, new in CHANGES:
        path = tmp_path / "mpidl" / file
        text = path.read_text()
        assert old in text, f"{file} has no {old!r} any more: change this test"
        path.write_text(text.replace(old, new))
        shutil.rmtree(path.parent / "__pycache__", ignore_errors=True)
    done = subprocess.run(
        [sys.executable, "-m", "tests.interface"],
        env={**os.environ, "PYTHONPATH": f"{tmp_path}:{ROOT}"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1, done.stderr
    assert [loss for loss in CHANGES.values() if not re.search(loss, done.stdout)] == []
