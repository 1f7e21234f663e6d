"""A sharded table in a program's own loop, and as the input of a saved model."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import data, nn
from mpidl.cli.main import main


@pytest.fixture(autouse=True)
def _table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = (f"{x},{2 * x},{3 * x}" for x in np.random.default_rng(0).normal(size=40))
    Path("wings.csv").write_text("\n".join(["mach,lift,drag", *rows]))


@pytest.mark.parametrize("factors", [{"lift": 2}, {"drag": 3, "lift": 2}])
def test_a_batch_has_its_labels_by_column(factors):
    assert not main(["shard", "wings.csv", "--out", "data", *(f"--label={n}" for n in factors)])
    sampler = data.LaneSampler(40, 8)
    with data.Reader("data") as reader, closing(data.Loader(reader, sampler)) as loader:
        batch = next(loader.epoch(0))
        mach = batch.arrays["features"][:, 0]
        for name, factor in factors.items():
            np.testing.assert_allclose(batch.get_label(name), factor * mach, rtol=1e-6)
        with pytest.raises(mpidl.errors.DataError):
            batch.get_label("thrust")


def test_a_folder_of_splits_is_named_as_such(capsys):
    assert not main(["shard", "wings.csv", "--out", "data", "--label=lift", "--split=0.5,0.5"])
    mpidl.save_model("m.h5", nn.Model([nn.Dense(1)], (2,), mpidl.create_ops("numpy")))
    for command in (["evaluate"], ["predict", "--out=p.csv"]):
        assert main([*command, "m.h5", "data"])
        assert "splits: data/test" in capsys.readouterr().err
