"""One-hot columns are not standardized, except in runs that began that way."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.checkpoint import list_checkpoints, read_input_spec
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.cli.main import main


@pytest.mark.core("False")
@pytest.mark.ci
@pytest.mark.parametrize("is_standardized", [False, True])
def test_a_resumed_run_keeps_its_normalization(tmp_path, monkeypatch, is_standardized):
    monkeypatch.chdir(tmp_path)
    rows = (f"{n % 2 * 4},{'clay' if n % 5 else 'sand'},{n}.5\n" for n in range(20))
    Path("a.csv").write_text("T=300,soil,y\n" + "".join(rows))
    Path("run.toml").write_text(
        'data.train = "data"\nmodel = {name = "mlp", hidden = [2]}\n'
        'train = {epochs = 1, global_batch = 20, output = "run"}\n'
    )
    first = ["--set", "data.standardize_one_hot=true"] * is_standardized
    assert main(["shard", "a.csv", "--out", "data"]) == main(["train", "run.toml", *first]) == 0
    assert main(["train", "run.toml", "--resume", "--set", "train.epochs=2"]) == 0
    path = list_checkpoints(Path("run/checkpoints"))[0]
    with open_checkpoint(path) as file:
        (field,) = read_input_spec(read_meta(file, path), str(path)).features
    assert field.mean == pytest.approx((2, 0.8, 0.2) if is_standardized else (2, 0, 0))
    assert field.std == pytest.approx((2, 0.4, 0.4) if is_standardized else (2, 1, 1))
