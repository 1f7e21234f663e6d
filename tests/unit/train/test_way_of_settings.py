"""How far a reader follows a setting: the files whose functions are handed what has it."""

from __future__ import annotations

import sys
import tomllib
from itertools import pairwise
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.config import Config, DataConfig, OptimConfig, SyncConfig
from tests.paths import ROOT
from tests.support.training.trainer import BATCH, folder  # noqa: F401

PACKAGE = Path(mpidl.__file__).parent
SETTINGS = {"optim.lr": OptimConfig, "data.window_bytes": DataConfig, "sync.strategy": SyncConfig}
FILES, CLIMBS = 25, 8  # at most


def follow(command: list[str]) -> dict[str, list[str]]:
    """Run a command; for each setting the files that are handed what has it, in their order."""
    visited: dict[str, list[str]] = {setting: [] for setting in SETTINGS}

    def look(frame: FrameType, event: str, argument: Any) -> None:
        code = frame.f_code
        if event != "call" or not code.co_filename.startswith(str(PACKAGE)):
            return
        names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        given = [frame.f_locals.get(name) for name in names if name not in ("self", "cls")]
        for setting, section in SETTINGS.items():
            if any(isinstance(one, Config | section) for one in given):
                path = str(Path(code.co_filename).relative_to(PACKAGE))
                if visited[setting][-1:] != [path]:
                    visited[setting].append(path)

    sys.setprofile(look)
    try:
        assert main(command) == 0
    finally:
        sys.setprofile(None)
    return visited


@pytest.mark.ci
def test_a_setting_is_found_in_few_files(folder: Path) -> None:
    run = folder / "run.toml"
    data = f'train = "{folder}/data"\ntest = "{folder}/data"\n'
    train = f'epochs = 1\nglobal_batch = {BATCH}\noutput = "{folder}/run"\n'
    run.write_text(f'[data]\n{data}[model]\nname = "mlp"\nhidden = [8]\n[train]\n{train}')
    rules = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]
    layers = rules["contracts"][0]["layers"]
    tiers = {name: tier for tier, names in enumerate(layers) for name in names.split(" : ")}
    followed = follow(["train", str(run), "--overwrite"])
    assert followed
    for setting, visited in followed.items():
        heights = [tiers[Path(path).parts[0].removesuffix(".py")] for path in visited]
        climbs = sum(after < before for before, after in pairwise(heights))
        assert 0 < len(set(visited)) <= FILES and climbs <= CLIMBS, (setting, visited)
