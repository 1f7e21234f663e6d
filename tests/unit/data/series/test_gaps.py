"""Windows skip or insert missing steps, as a record that pandas has reindexed shows."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.data.prepare import written_source
from tests.support.commands import configure
from tests.support.data.opened import read_all

pandas = pytest.importorskip("pandas")
FORECAST = "--feature u --label u --ahead 2 --overwrite --out data"


def write_record(path, frequency, lost, seed=0, steps=200):
    """Write a record whose values count its steps, and return it with NaN for the missing ones."""
    times = pandas.date_range("2001", periods=steps, freq=frequency, name="time")
    full = pandas.Series(np.arange(steps) + 0.5, times, name="u")
    is_kept = np.random.default_rng(seed).random(steps) >= lost
    is_kept[[0, -1]] = True
    if path.endswith(".csv"):
        full[is_kept].to_csv(path)
    else:
        pytest.importorskip("xarray")
        full[is_kept].to_xarray().to_netcdf(path)
    return full.where(is_kept).to_numpy()


def read_windows():
    """Return the inputs of each window, followed by its label."""
    arrays = read_all("data")
    names = ("u_past", "u") if "u_past" in arrays else ("features", "label")
    return np.hstack([arrays[name].reshape(len(arrays[name]), -1) for name in names])


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2, 3))])
@pytest.mark.parametrize("path", ["a.csv", pytest.param("a.nc", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("frequency", "lost"), [("h", 0.05), ("h", 0.55), ("B", 0.05), ("MS", 0.05)]
)
def test_missing_steps_are_skipped_or_inserted(shell, monkeypatch, frequency, lost, path, seed):
    if seed % 2:  # the steps are stored instead of the windows
        monkeypatch.setattr(written_source, "WHOLE_BYTES", 0)
    values = write_record(path, frequency, lost, seed)
    spans = np.lib.stride_tricks.sliding_window_view(values, 14)
    windows = np.delete(spans, 12, axis=1)
    command = f"shard {path} {FORECAST} --frames 12"
    if lost < 0.5:
        assert "windows, which span missing" in shell(command)
        np.testing.assert_array_equal(read_windows(), windows[~np.isnan(spans).any(axis=1)])
    else:
        message = shell(command, fails=True)
        assert "--missing mean" in message and "--rows-as-steps" in message
    assert "inserted" in shell(f"{command} --missing mean")
    np.testing.assert_array_equal(read_windows(), windows[~np.isnan(windows[:, -2:]).any(axis=1)])
    shell(f"{command} --rows-as-steps")
    assert len(read_windows()) == np.isfinite(values).sum() - 13


def test_only_days_of_the_week_are_days_off(shell):
    hours = pandas.date_range("2024", periods=500, freq="h", name="time")
    record = pandas.Series(np.arange(500) + 0.5, hours, name="u")
    record[hours.dayofweek < 5].to_csv("a.csv")
    shell(f"shard a.csv {FORECAST} --frames 8")
    assert len(read_windows()) == (hours.dayofweek < 5).sum() - 9
    record[np.arange(500) % 7 > 0].to_csv("a.csv")
    shell(f"shard a.csv {FORECAST} --frames 8", fails=True)


def test_skip_gaps_accepts_the_loss_of_most_windows(shell):
    write_record("a.csv", "h", 0.15)
    command = f"shard a.csv {FORECAST} --frames 12"
    assert "--skip-gaps" in shell(command, fails=True)
    shell(f"{command} --skip-gaps --missing mean")
    assert (np.ptp(read_windows(), axis=1) == 13).all()


@pytest.mark.ci
@pytest.mark.parametrize(("option", "rows"), [("", [2, 6, 7]), ("--missing mean", [2, 4, 5, 6, 7])])
def test_a_model_treats_new_gaps_as_its_training_did(shell, option, rows):
    write_record("a.csv", "B", 0)
    shell(f"shard a.csv {FORECAST} --frames 3 {option}")
    shell(f"train {configure(Path.cwd())}")
    days = pandas.bdate_range("2024-01-02", periods=12, name="time")
    pandas.Series(1.5, days[:8].delete(3), name="u").to_csv("b.csv")  # lacks a Friday
    shell("predict run b.csv --out p.csv")
    expected = [row - (row > 3) for row in rows]
    assert pandas.read_csv("p.csv")["sample"].tolist() == expected


def test_thinned_windows_end_at_missing_rows(shell):
    write_record("a.csv", "h", 0.02)
    shell(f"shard a.csv {FORECAST} --frames 2 --isel time=::6")
    assert (np.diff(read_windows()) == [6, 12]).all()
