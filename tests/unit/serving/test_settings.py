"""Paths in models.toml."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.errors import ConfigError
from mpidl.serving.settings import read_settings


@pytest.mark.ci
def test_variables_and_home_are_expanded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNS", "/runs")
    monkeypatch.setenv("HOME", "/home/ada")
    (tmp_path / "$RUNS" / "old").mkdir(parents=True)
    models = {
        "a.b": {"path": "$RUNS/a", "tokenizer": "~/tokenizer.json"},
        "c": {"versions": {"1": "$RUNS/old", "2": "${RUNS}/new"}},
    }
    tree = {"models": models, "security": {"token_file": "~/lab.token"}}
    settings = read_settings(tree, tmp_path / "models.toml")
    model = settings.models["a.b"]
    assert (model.path, model.tokenizer) == ("/runs/a", "/home/ada/tokenizer.json")
    assert settings.models["c"].versions == {"1": "$RUNS/old", "2": "/runs/new"}
    assert settings.security.token_file == "/home/ada/lab.token"
    monkeypatch.delenv("RUNS")
    with pytest.raises(ConfigError, match=r"models\.a\.b\.path"):
        read_settings(tree, tmp_path / "models.toml")
