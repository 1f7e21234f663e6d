"""Whole jobs on records: kills, and the memory for a long input."""

import json
from pathlib import Path

import pytest

from mpidl.cli.main import main
from tests.jobs.helpers import finish, require, start
from tests.paths import ROOT
from tests.support.peak_memory import peak_bytes

MODULES = ROOT / "tests/unit/inference/jobs/modules.py"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    require("torch")
    monkeypatch.chdir(tmp_path)


def write_records(count, width):
    with open("in.jsonl", "w") as file:
        for number in range(count):
            text = f"é{number}".ljust(width, "x")
            print(json.dumps({"id": f"r{number}", "x": number, "text": text}), file=file)


@pytest.mark.slow
def test_output_is_complete_and_ordered_after_three_kills():
    write_records(400, 0)
    command = "predict", f"{MODULES}:Killed", "in.jsonl", "--batch-size=4", "--out=out.jsonl"
    for ranks, value in (2, 101), (1, 202), (1, 303):
        Path("kill-at").write_text(str(value))
        job = finish(start(ranks, "mpidl", *command))
        assert job.status and "mpidl: error" not in job.err and not Path("out.jsonl").exists(), (
            job.err
        )
    Path("kill-at").write_text("1000")
    job = finish(start(2, "mpidl", *command))
    assert job.status == 0, job.err
    rows = map(json.loads, Path("out.jsonl").read_text().splitlines())
    actual = [(row["id"], 2 * row["half"], row["loud"]) for row in rows]
    assert actual == [(f"r{n}", n, f"É{n}") for n in range(400)]
    assert Path("computed").read_text().split().count("21") == 1


@pytest.mark.slow
def test_memory_does_not_grow_with_ten_times_the_input():
    peaks = []
    for count in (1_000, 10_000):
        write_records(count, 10_000)
        out = f"--out={count}.parquet"
        peaks.append(peak_bytes(1, "predict", f"{MODULES}:Echo", "in.jsonl", out))
    assert peaks[1] - peaks[0] < 0.2 * Path("in.jsonl").stat().st_size


@pytest.mark.slow
def test_hanging_rank_is_reported_and_diagnosed(monkeypatch, capsys):
    write_records(400, 0)
    monkeypatch.setenv("MPIDL_WATCHDOG", "3")
    job = finish(start(2, "mpidl", "predict", f"{MODULES}:Hanging", "in.jsonl", "--out=out.h5"))
    assert job.status and "rank 1" in job.err and "predict_step" in job.err, job.err
    assert main(["why", "out.h5", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["ranks"] == [1]
