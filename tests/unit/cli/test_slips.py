"""Ordinary slips: the message names the cause, and what was probably meant."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.cli.main import main

TABLE = "a,b,kind\n" + "".join(f"{n}.5,{n % 3},{'oak' if n % 2 else 'elm'}\n" for n in range(12))
DESCRIBED = "mpidl init DATA --out run.toml"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A table, a data set of it in two parts, and a configuration."""
    made = tmp_path_factory.mktemp("slips")
    (made / "trees.csv").write_text(TABLE)
    split = ("--split=0.5,0.5", "--label=kind", f"--out={made}/data")
    assert main(["shard", str(made / "trees.csv"), *split]) == 0
    (made / "run.toml").write_text('[data]\ntrain = "data/train"\n[model]\nname = "mlp"\n')
    return made


@pytest.mark.ci
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("train run.tmol", "'run.toml'?"),
        ("train data/train", DESCRIBED),
        ("train trees.csv", DESCRIBED),
        ("shard tress.csv --out x", "'trees.csv'?"),
        ("shard trees.csv --out x --label knid", "a, b, kind\n"),
        ("init trees.csv --out r.toml", "mpidl shard trees.csv --out FOLDER"),
        ("init dat --out r.toml", "'data'?"),
        ("train run.toml --set data.train=data", "data/test, data/train"),
        ("evaluate runs/mine", "such path"),
    ],
)
def test_the_cause_is_named(
    folder: Path,
    words: str,
    message: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(folder)
    assert main(words.split()) == 1
    assert message in capsys.readouterr().err
