"""Files of earlier releases open as they are, and give the same numbers.

`test_releases.py` opens all files; these tests look at some more closely.
"""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from tests.jobs.pool import drawing
from tests.promise.stored import FIRST, FOURTH, RELEASES, SECOND, THIRD, read_losses, unpack


@pytest.fixture(scope="module", params=RELEASES)
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def expected(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """In a folder with the files of a release."""
    monkeypatch.chdir(tmp_path)
    with drawing(curves=False):
        yield unpack(release, tmp_path)


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[dict[str, Any], str]:
    """A command's result, and what it says."""
    capsys.readouterr()
    status = main([*words, "--json"])
    found = capsys.readouterr()
    assert status == 0, found.err
    return json.loads(found.out.splitlines()[-1]), found.err


def test_data_sets_open(expected: Any) -> None:
    folders = [path.parent for path in Path().glob("*/**/manifest.json")]
    assert len(folders) > 9
    for folder in folders:
        reader = Reader(folder)
        arrays = reader.read([(1, 3)])
        assert arrays.keys() == reader.manifest.fields.keys()
        for name, field in reader.manifest.fields.items():
            assert field.ragged or arrays[name].shape[1:] == field.shape
        reader.close()


def test_runs_give_their_numbers_and_stay_as_they_are(
    expected: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    names = {"vit", "cnn", "resnet1", "col", "seg", "orders", "stations"} & {*expected["evaluate"]}
    assert names
    for name in sorted(names):
        found, _ = run(capsys, "evaluate", f"runs/{name}")
        assert found["loss"] == pytest.approx(expected["evaluate"][name], rel=2e-3, abs=1e-6)
    assert {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()} == files


@pytest.mark.parametrize("release", [FIRST], indirect=True)
def test_a_run_goes_on_with_the_same_numbers(
    expected: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    """In the middle of an epoch, with dropout and LAMB, and once more from its new checkpoint."""
    settings = ["--set", "train.epochs=4", "--set"]
    run(capsys, "train", "configs/mid.toml", "--resume", *settings, "train.max_steps=10")
    run(capsys, "train", "configs/mid.toml", "--resume", *settings, "train.max_steps=14")
    found = read_losses(Path("runs/mid"))
    assert [*found][-7:] == [str(step) for step in range(8, 15)]
    wanted = expected["resume"]["mid"]
    assert {step: found[step] for step in [*found][-7:]} == pytest.approx(
        {step: wanted[step] for step in [*found][-7:]}, abs=1e-5
    )


@pytest.mark.parametrize("release", [FIRST], indirect=True)
def test_predictions_and_weights_stay(expected: Any, capsys: pytest.CaptureFixture[str]) -> None:
    run(capsys, "predict", "runs/mid", "im.npz", "--out", "new.npz")
    found, before = np.load("new.npz"), np.load("mid.npz")
    np.testing.assert_array_equal(found["label"], before["label"])
    np.testing.assert_allclose(found["probability"], before["probability"], atol=1e-5)
    start = ["--set", "model.weights=mid.safetensors", "--set", "optim.lr=1e-12"]
    start += ["--set", "train.max_steps=1", "--set", "train.output=runs/again"]
    again, _ = run(capsys, "train", "configs/mid.toml", *start)
    assert again["loss"] == pytest.approx(run(capsys, "evaluate", "runs/mid")[0]["loss"], rel=1e-4)


@pytest.mark.parametrize("release", [FIRST], indirect=True)
def test_runs_are_compared_by_present_settings(
    expected: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    found, _ = run(capsys, "runs", "runs/vit", "runs/col")
    assert [one["settings"]["model.name"] for one in found["runs"]] == ["vit", "mlp"]
    assert not [name for one in found["runs"] for name in one["settings"] if "options" in name]


@pytest.mark.core("resnet-0.4.0")
@pytest.mark.slow
@pytest.mark.parametrize("release", [FOURTH], indirect=True)
@pytest.mark.parametrize("name", ["adam", "resnet", "orders", "custom"])
def test_a_resumed_run_keeps_its_order_seeds_and_micro_batches(
    name: str, expected: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    if name == "custom":
        pytest.importorskip("torch")
    newest = max(int(path.stem[5:]) for path in Path("runs", name).glob("checkpoints/step-*.h5"))
    settings = ["--set", "train.epochs=3", "--set", f"train.max_steps={newest + 5}"]
    result, _ = run(capsys, "train", f"configs/{name}.toml", "--resume", *settings)
    assert result["loss"] == pytest.approx(expected["resume"][name], rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("release", [FIRST, SECOND, THIRD], indirect=True)
def test_all_runs_continue_with_their_losses(expected, run_on_ranks):
    for name, loss in expected["evaluate"].items():
        result = run_on_ranks(2, "evaluate", f"runs/{name}", "--json").result
        assert result["loss"] == pytest.approx(loss, abs=2e-3), name
    for name, wanted in expected["resume"].items():
        newest = max(int(path.stem[5:]) for path in Path("runs", name).glob("*/step-*.h5"))
        steps, epochs = (len(wanted), 4) if isinstance(wanted, dict) else (5, 3)
        settings = f"--set train.max_steps={newest + steps} --set train.epochs={epochs}"
        line = f"train configs/{name}.toml --resume --json {settings}"
        actual = run_on_ranks(2, *line.split()).result["loss"]
        if isinstance(wanted, dict):
            actual = {step: read_losses(Path("runs", name))[step] for step in wanted}
        assert actual == pytest.approx(wanted, abs=2e-3), name


def read_csv(path: str) -> list[list[str]]:
    return list(csv.reader(Path(path).read_text().splitlines()))


@pytest.mark.parametrize("release", [THIRD], indirect=True)
def test_stored_reading_plan_gives_the_same_prediction_table(
    expected: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    run(capsys, "predict", "runs/orders", "raw/orders-new.csv", "--out", "new.csv")
    (header, *rows), (old_header, *old_rows) = map(read_csv, ("new.csv", "orders-predicted.csv"))
    assert header == old_header
    del rows[1], old_rows[1]  # its category "pink" is unknown, and counts as a missing value
    for name, column, old in zip(header, np.array(rows).T, np.array(old_rows).T, strict=True):
        if name.startswith("probability"):
            np.testing.assert_allclose(column.astype(float), old.astype(float), atol=1e-5)
        else:
            np.testing.assert_array_equal(column, old)
