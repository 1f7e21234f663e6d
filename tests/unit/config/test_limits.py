"""Absurd settings are refused at once, by the name of the right one."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import pytest

from mpidl.cli.arguments import whole
from mpidl.config import build_config, load_config
from mpidl.data.loading.training import Draw
from mpidl.errors import ConfigError
from tests.support.raising import raises


@pytest.mark.parametrize(
    ("section", "settings", "words"),
    [
        ("model", {"name": "gpt", "depth": 10**9}, "1,000,000,000"),
        ("model", {"name": "fno", "depth": 10**6}, "1,000,000"),
        ("optim", {"warmup_epochs": 1e9}, r"1e\+09.* 1 epoch"),
    ],
)
def test_absurd_settings(section: str, settings: dict[str, Any], words: str) -> None:
    with raises(ConfigError, match=words, setting=f"{section}.{list(settings)[-1]}"):
        build_config({"data": {"train": "data"}, section: settings}, "run.toml")


def test_a_warm_up_that_a_short_trial_does_not_end_is_noted() -> None:
    notes: list[str] = []
    tree = {"data": {"train": "data"}, "optim": {"warmup_epochs": 4}, "train": {"epochs": 1}}
    build_config(tree, "run.toml", note=notes.append)
    (note,) = notes
    assert all(term in note for term in ("optim.warmup_epochs", "25%", "optim.lr"))


@pytest.mark.parametrize(
    ("text", "limit"),
    [
        ("a." * 50_000 + "a = 1", "dots"),
        ("a . 'b' . " * 60 + "a = 1", "dots"),
        ("#" * 5_000_000, "MiB"),
    ],
    ids=["long key", "quoted key", "large file"],
)
def test_files_that_are_no_settings(tmp_path: Path, text: str, limit: str) -> None:
    (tmp_path / "run.toml").write_text(text)
    with raises(ConfigError, match=limit, file=tmp_path / "run.toml"):
        load_config(tmp_path / "run.toml")


def test_a_device_without_an_end() -> None:
    with raises(ConfigError, match="4 MiB", file="/dev/zero"):
        load_config("/dev/zero")


def test_an_epoch_is_no_thousand_times_the_data() -> None:
    class Samples:
        def __len__(self) -> int:
            return 1000

    with pytest.raises(ConfigError, match=r"epoch_samples.*1,000,000,000,000.*1,000"):
        Draw(epoch_samples=10**12).strata(Samples())  # type: ignore[arg-type]


@pytest.mark.parametrize("text", ["0", "-1"])
def test_counts_of_nothing(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match=f"'{text}'.* 1"):
        whole(1)(text)


@pytest.mark.ci
@pytest.mark.parametrize("given", [{}, {"depth": 8}])
def test_depth_of_a_custom_model_is_its_own_option(tmp_path: Path, given: dict[str, Any]) -> None:
    (tmp_path / "net.py").write_text("def net(outputs, depth: int = 2):\n    return []\n")
    model = {"name": f"{tmp_path}/net.py:net"} | given
    config = build_config({"data": {"train": "data"}, "model": model}, "run.toml")
    assert config.model.to_tree().get("depth") == given.get("depth")
