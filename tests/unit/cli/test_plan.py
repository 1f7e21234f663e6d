"""`mpidl plan`."""

from __future__ import annotations

import json
import math
import tomllib
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.config import build_config
from mpidl.errors import ConfigError
from mpidl.report.performance.machine import Machine
from tests.support.raising import REMEDY

pytestmark = pytest.mark.ci


def test_plan_shows_its_calculation(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert main(["plan", "--ranks", "2..1024", "--plot", str(tmp_path / "plan.png")]) == 0
    text = capsys.readouterr().out
    assert "1024 ranks" in text and "rabenseifner" in text and " 1024" in text
    assert (tmp_path / "plan.png").stat().st_size > 10_000
    assert (
        main(["plan", "--ranks", "64", "--json", "--bandwidth-gbit", "10", "--ranks-per-node", "4"])
        == 0
    )
    found = json.loads(capsys.readouterr().out)
    assert found["machine"]["bandwidth_gb_s"] == 1.25 and found["steps"][0]["nodes"] == 16


def test_figures_calibrate_the_range(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["plan", "--ranks", "8..32", "--ranks-per-node", "8", "--gpu-link-gb-s", "150"]
    arguments += ["--measured", "16=340", "--measured", "8=280", "--gradient-mb", "440"]
    assert main([*arguments, "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    one_node, two_nodes, four_nodes = result["steps"]
    assert one_node["seconds_range"] == pytest.approx([0.28, 0.28])
    assert two_nodes["seconds_range"] == pytest.approx([0.34, 0.34])
    low, high = four_nodes["efficiency_range"]
    assert low < four_nodes["efficiency"] < high and high - low == pytest.approx(0.15)
    assert result["notes"] == []
    assert main(arguments) == 0
    text = capsys.readouterr().out
    assert f"{100 * low:.0f}-{100 * high:.0f} %" in text
    assert result["accuracy"] in " ".join(text.split())


def test_unlike_nodes_come_with_the_notes_on_the_machine(
    capsys: pytest.CaptureFixture[str],
) -> None:
    notes = []
    for arguments in ["--ranks", "64"], ["--unlike", "8x250,4x750"]:
        assert main(["plan", "--json", *arguments]) == 0
        notes.append(json.loads(capsys.readouterr().out)["notes"])
    assert notes[0] == notes[1] != []


@pytest.mark.parametrize(
    "arguments",
    [
        ["--ranks", "4..2"],
        ["--ranks", "x"],
        ["--compute-ms", "0"],
        ["--bandwidth-gbit", "-1"],
        ["--bandwidth-gbit", "inf"],
        ["--oversubscription", "0.5"],
        ["--spread", "no-such-run"],
        ["--unlike", "8x250", "--plot", "plan.png"],
        ["--gpu-link-gb-s", "-1"],
        ["--algorithm", "rnig"],
        ["--algorithm", "tree", "--zero-stage", "2"],
        ["--measured", "1=250"],
        ["--measured", "1=250", "--ranks-per-node", "8", "--unlike", "8x250"],
        ["--measured", "1=250", "--ranks-per-node", "8", "--compute-ms", "100"],
        ["--measured", "1=250", "--ranks-per-node", "8", "--measured", "1=260"],
        ["--measured", "16=250", "--ranks-per-node", "8"],
        ["--measured", "8=0.1", "--ranks-per-node", "8"],
        ["--measured", "8=0", "--ranks-per-node", "8"],
        ["--measured", "no-such-run"],
    ],
)
def test_plan_refuses_nonsense(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", *arguments]) == 1
    assert REMEDY in capsys.readouterr().err


@pytest.mark.parametrize("entry", ['"latency_us": "5"', '"nodes_per_switch": 2.5'])
def test_a_machine_file_with_a_wrong_type_is_refused(
    entry: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "m.json").write_text(f"{{{entry}}}")
    assert main(["plan", "--machine", str(tmp_path / "m.json")]) == 1
    assert entry.split('"')[1] in capsys.readouterr().err


def test_a_machine_file_with_an_unknown_key_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "m.json").write_text('{"latency": 3}')
    assert main(["plan", "--machine", str(tmp_path / "m.json")]) == 1
    assert "unknown key 'latency'" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="latency_us"):
        Machine(latency_us=0)


def test_the_spread_of_a_run_is_taken(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    records = [
        {"kind": "step", "step": step, "seconds": step + 0.2 * (step % 2)} for step in range(1, 40)
    ]
    (tmp_path / "metrics.jsonl").write_text("\n".join(map(json.dumps, records)))
    slowest = []
    for spread in (str(tmp_path), "0"):
        assert main(["plan", "--ranks", "64", "--json", "--spread", spread]) == 0
        slowest.append(json.loads(capsys.readouterr().out)["steps"][0]["slowest"])
    assert slowest[0] > 1.2 * slowest[1]


@pytest.fixture(scope="module")
def run_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A small run on images."""
    folder = tmp_path_factory.mktemp("split")
    rng = np.random.default_rng(0)
    np.savez(folder / "raw.npz", x=rng.random((64, 16, 16), np.float32), y=rng.integers(0, 4, 64))
    assert main(["shard", str(folder / "raw.npz"), "--out", str(folder / "data")]) == 0
    path = folder / "run.toml"
    path.write_text(f'[data]\ntrain = "{folder / "data"}"\n[model]\nname = "vit"\nsize = "tiny"\n')
    return path


def test_split_compares_ways_and_writes_the_best(
    run_file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    split = ["plan", str(run_file), "--split", "--ranks", "4", "--gflops", "50"]
    assert main(split) == 0
    text = capsys.readouterr().out
    section = tomllib.loads(text[text.index("[parallel]") :])["parallel"]
    build_config({"data": {"train": "data"}, "parallel": section}, "the output")
    assert math.prod(section.values()) == 4 and "no experts" in text
    assert main([*split, "--json", "--memory-gib", "1e-9"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["best"] is None and found["ways"]
    assert all(way["refused"] for way in found["ways"])


@pytest.mark.parametrize(
    "settings",
    [
        ["train.shares=measured"],
        ["parallel.schedule=zero-bubble", "model.recompute=true"],
        ["parallel.schedule=zero-bubble", "sync={strategy='zero', stage=3}"],
    ],
)
def test_split_refuses_what_the_run_would(
    run_file: Path, settings: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["--split", "--ranks", "4", "--gflops", "50"]
    arguments += [f"--set={setting}" for setting in settings]
    assert main(["plan", str(run_file), "--json", *arguments]) == 0
    possible = [way for way in json.loads(capsys.readouterr().out)["ways"] if not way["refused"]]
    assert [way["mesh"]["data"] for way in possible] == [4]


def test_split_counts_one_pass_unless_there_is_a_pipeline(run_file, capsys):
    def plan(setting):
        main(f"plan {run_file} --json --split --ranks 2 --gflops 50 --set {setting}".split())
        ways = json.loads(capsys.readouterr().out)["ways"]
        return [next(way for way in ways if way["mesh"][key] == 2) for key in ("data", "pipeline")]

    one, four = plan("train.micro_batches=1"), plan("train.micro_batches=4")
    assert plan("train.seed=0") == [one[0], four[1]] != four


@pytest.mark.parametrize(
    "arguments", [["--split"], ["run.toml", "--split"], ["run.toml", "--split", "--ranks", "2..8"]]
)
def test_split_needs_a_run_and_a_number(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["plan", "--gflops", "50", *arguments]) == 1
    assert REMEDY in capsys.readouterr().err
