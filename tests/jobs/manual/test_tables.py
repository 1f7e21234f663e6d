"""A table from the laboratory: trained on from another folder, and given back with predictions."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from tests.jobs.helpers import mpidl

RUN = """
data.train = "train"
data.test = "train"
model = { name = "mlp", hidden = [8] }
optim = { name = "adam", lr = 0.02 }
train = { epochs = 4, global_batch = 16, output = "run" }
"""


def table(rows: range) -> str:
    """Days with a flow that follows from temperature and wind."""
    lines = [f"S0{n % 3},{n}.5,{n % 7},{2 * n - n % 7}" for n in rows]
    return "\n".join(["station,temp,wind,flow", *lines]) + "\n"


def test_a_run_of_another_folder_gives_its_tables_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = tmp_path / "lab"
    lab.mkdir()
    for name, rows in (("a.csv", range(200)), ("b.csv", range(200, 300))):
        (lab / name).write_text(table(rows))
    (lab / "run.toml").write_text(RUN)
    monkeypatch.chdir(tmp_path)
    refused = mpidl(2, "train", "lab/run.toml")
    assert refused.status == 1 and refused.err.count("data.train is 'train'") == 1, refused.err
    assert f"{tmp_path} and {lab}" in refused.err
    job = mpidl(2, "shard", "lab/a.csv", "--out", "lab/train", "--label", "flow")
    assert job.status == 0, job.err
    job = mpidl(2, "train", "lab/run.toml", "--json")
    assert job.status == 0 and job.err.count(f"taken from {lab}") == 1, job.err
    monkeypatch.chdir(lab)  # what the run has stored is found from any folder
    assert mpidl(1, "evaluate", "../run", "--json").result["loss"] == job.result["loss"]

    command = "predict", "../run", "a.csv", "b.csv", "--join", "--out"
    for ranks in (1, 3):
        job = mpidl(ranks, *command, f"{ranks}.csv")
        assert job.status == 0, job.err
    text = Path("1.csv").read_text()
    assert text == Path("3.csv").read_text()
    lines = [line.rpartition(",") for line in text.splitlines()]
    assert lines[0][2] == "flow_predicted"
    assert [line[0] for line in lines] == table(range(300)).splitlines()
    assert mpidl(2, "predict", "../run", "a.csv", "--out", "plain.csv").status == 0
    plain = np.loadtxt("plain.csv", delimiter=",", skiprows=1)
    assert [float(line[2]) for line in lines[1:201]] == plain[:, 0].tolist()
    for data, out, words in (
        ("a.csv", "p.h5", "only .csv"),
        ("train", "p.csv", "original table"),
    ):
        job = mpidl(2, "predict", "../run", data, "--join", "--out", out)
        assert job.status == 1 and words in job.err, job.err
