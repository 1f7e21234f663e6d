"""A program for the last release keeps working, unless the changelog has an upgrade step."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.interface import lists
from tests.paths import ROOT

HINT = "restore it, or give it an upgrade step in CHANGELOG.md that names it in backquotes"


@pytest.mark.static
def test_each_difference_from_the_last_release_is_in_the_changelog() -> None:
    omitted = lists.find_unannounced(lists.find_differences(), lists.CHANGELOG.read_text())
    assert not omitted, "\n".join([*omitted, HINT])


def test_only_the_newest_section_of_the_changelog_announces_a_difference() -> None:
    changelog = "# Changes\n## 2\nSet `optim.lr`, keep, and call `send()`.\n## 1\n`keep`, `tag`"
    announced = "toml run.toml optim.lr: is 0.1 by default, was 0.05"
    omitted = [
        "toml run.toml checkpoint.keep: gone",
        "python mpidl.distributed:send: has no parameter 'tag' any more",
    ]
    assert lists.find_unannounced([announced, *omitted], changelog) == omitted


@pytest.mark.static
def test_lists_hold_nothing_of_this_machine() -> None:
    paths = list(lists.FOLDER.iterdir())
    assert paths
    for path in paths:
        text = path.read_text()
        assert not re.search(r"PosixPath\('/|/home/|/root/|/tmp/|0x[0-9a-f]{6}", text), path.name
        assert str(ROOT) not in text


CHANGES = {  # what is edited in a copy -> the loss that must be noticed
    ("distributed/operations.py", ", tag: int = 0", ""): "distributed:send: .*'tag'",
    (
        "cli/train.py",
        "    auto_resume: bool",
        "    auto: bool",
    ): "train --auto-resume: gone",
    ("config/sections.py", "    keep_every: ", "    keep_all: "): "checkpoint.keep_every: gone",
    ("config/sections.py", "lr: Rate = 0.05", "lr: Rate = 0.1"): r"optim\.lr: .*0\.1",
    ("serving/endpoints/http.py", '("load" | "unload") as', '("load") as'): "/unload: gone",
    ("torch/__init__.py", "__all__ = [", "del allreduce\n__all__ = ["): "torch:allreduce: gone",
    ("storage/operation.py", "def load_signer", "def signer"): "Operation: .*'load_signer'",
    ("errors.py", "STOPPED = 75", "STOPPED = 74"): "exit STOPPED",
    ("base/environment.py", 'GUARD",\n    "auto"', 'GUARD",\n    "on"'): "env MPIDL_GUARD: is 'on'",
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
