"""Inputs and labels in separate files: each label ends at its own sample, or the command stops."""

import re
from dataclasses import dataclass
from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.commands import configure
from tests.support.data.opened import read_all

pandas = pytest.importorskip("pandas")
xarray = pytest.importorskip("xarray")
Image = pytest.importorskip("PIL.Image")

TABLES = ("csv", "parquet")
ARRAYS = ("h5", "npz", "nc")
FOLDERS = ("images", "simulations")
FAULTS = ("none", "shuffled", "shuffled", "missing", "extra", "repeated")
START = np.datetime64("2024-03-13T00", "s")


@dataclass
class Side:
    """Sample n has the input n, the label n + 0.5, and a key that is spelled from n."""

    kind: str
    numbers: np.ndarray
    key: str
    keys: np.ndarray

    def write(self, stem, name):
        values = self.numbers + (0.5 if name == "drag" else 0.0)
        path = Path(f"{stem}.{self.kind}")
        if self.kind in FOLDERS:
            return self.write_folder(Path(stem))
        if self.kind in TABLES:
            table = pandas.DataFrame({self.key: self.keys, name: values})
            table.to_csv(path, index=False) if self.kind == "csv" else table.to_parquet(path)
        elif self.kind == "nc":
            xarray.Dataset({name: (self.key, values)}, {self.key: self.keys}).to_netcdf(path)
        elif self.kind == "npz":
            np.savez(path, **{self.key: self.keys, name: values})
        else:
            with h5py.File(path, "w") as file:
                file[self.key], file[name] = self.keys, values
        return [path]

    def write_folder(self, folder):
        folder.mkdir()
        for n in self.numbers:
            if self.kind == "images":
                Image.fromarray(np.full((2, 2), n, "u1")).save(folder / f"case_{n}.png")
            else:
                field = xarray.Dataset({"speed": (("y", "x"), np.full((2, 3), float(n)))})
                field.to_netcdf(folder / f"case_{n}.nc")
        return [folder] if self.kind == "images" else sorted(folder.iterdir())


def spell(form, numbers):
    return np.array([form.format(n) for n in numbers], object)


def draw_sides(rng, ours, theirs):
    first = str(rng.choice([*TABLES, *ARRAYS, *FOLDERS]))
    second = str(rng.choice(TABLES if first in FOLDERS else [*TABLES, *ARRAYS]))
    kinds = {first, second}
    if first in FOLDERS:
        suffix = "png" if first == "images" else "nc"
        forms = [
            f"case_{{}}.{suffix}",
            "case_{}",
            f"data\\\\x\\\\Case_{{}}.{suffix.upper()}",
            "{:03}",
        ]
        form = str(rng.choice(forms))
        key = "run" if form == "{:03}" else "file"
        return Side(first, ours, "", ours), Side(second, theirs, key, spell(form, theirs))
    if kinds <= {*TABLES, "nc"} and rng.random() < 0.4:
        hours = [START + np.timedelta64(1, "h") * numbers for numbers in (ours, theirs)]
        if second == "csv" and rng.random() < 0.5:
            hours[1] = pandas.to_datetime(hours[1]).strftime("%d.%m.%Y %H:%M").to_numpy()
        return Side(first, ours, "time", hours[0]), Side(second, theirs, "time", hours[1])
    if kinds <= {*TABLES}:
        forms = [("{}", "{:04}"), ("s{}", " S{} "), ("{}.0", "{}"), ("in_{}", "{}")]
        form, other = forms[rng.integers(len(forms))]
        key, partner = [("id", "ID"), ("sample_id", "sample_id"), ("case", "Case")][rng.integers(3)]
        return Side(first, ours, key, spell(form, ours)), Side(
            second, theirs, partner, spell(other, theirs)
        )
    return Side(first, ours, "id", ours), Side(second, theirs, "id", theirs)


def check_pairs(source, expected):
    arrays = source.read(0, source.samples)
    feature, label = (
        next(arrays[name] for name, field in source.fields.items() if field.role == role)
        for role in ("feature", "label")
    )
    numbers = feature.reshape(source.samples, -1)[:, 0]
    np.testing.assert_array_equal(label.ravel(), numbers + 0.5)
    np.testing.assert_array_equal(np.sort(numbers), np.sort(expected))


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.slow if n >= 16 else ()) for n in range(200)]
)
def test_each_label_ends_at_its_own_sample(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(seed)
    fault = rng.choice(FAULTS)
    ours = rng.choice(200, rng.integers(6, 20), replace=False)
    ours = np.sort(ours) if rng.random() < 0.5 else ours
    theirs = {
        "missing": ours[2:],
        "extra": np.append(ours, 222),
        "repeated": np.append(ours[1:], ours[1]),
    }.get(fault, ours)
    theirs = theirs if fault == "none" else rng.permutation(theirs)
    inputs, labels = draw_sides(rng, ours, theirs)
    paths, files = inputs.write("x", "speed"), labels.write("y", "drag")
    options = {"label_files": tuple(files)}
    options |= {"sample_per": "file"} if inputs.kind == "simulations" else {}
    options |= {"features": ["speed"]} if inputs.kind != "images" else {}
    if fault in ("none", "shuffled"):
        check_pairs(open_source(paths, "drag", **options), ours)
        return
    with pytest.raises(DataError, match="--by-position") as caught:
        open_source(paths, "drag", **options)
    assert ("--skip-unmatched" in str(caught.value)) == (fault != "repeated")
    if fault != "repeated":
        source = open_source(paths, "drag", skips_unmatched=True, **options)
        check_pairs(source, np.intersect1d(ours, theirs))


NUMBERS = np.arange(1, 25)


@pytest.mark.parametrize("kind", ["csv", "nc"])
def test_labels_an_hour_later_are_a_forecast(shell, kind):
    hours = START + np.timedelta64(1, "h") * NUMBERS
    Side(kind, NUMBERS, "time", hours).write("x", "speed")
    Side(kind, NUMBERS, "time", hours + 3600).write("y", "drag")
    command = f"shard x.{kind} --label-files y.{kind} --out data" + " --label drag" * (kind == "nc")
    message = shell(command, fails=True)
    assert "forecast" in message
    shell(f"{command} {re.search('add (--[a-z-]+)', message)[1]}")
    feature, label = (values.ravel() for values in read_all("data").values())
    np.testing.assert_array_equal(np.abs(label - feature), np.full(24, 0.5))


def test_files_and_a_table_without_their_names_need_confirmation(shell):
    Side("images", NUMBERS, "", NUMBERS).write("x", "speed")
    Side("csv", NUMBERS, "weight", NUMBERS[::-1]).write("y", "drag")
    command = "shard x --label-files y.csv --label drag --out data"
    assert "--by-position" in shell(command, fails=True)
    shell(f"{command} --by-position")


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["csv", "npz", "images"])
def test_evaluate_joins_its_labels(shell, kind):
    shuffled = np.random.default_rng(0).permutation(NUMBERS)
    inputs = Side(kind, NUMBERS, "id", NUMBERS).write("x", "speed")[0]
    Side("csv", shuffled, "id", shuffled).write("y", "drag")
    Side("csv", NUMBERS[3:], "id", NUMBERS[3:]).write("part", "drag")
    shell(f"shard {inputs} --label-files y.csv --label drag --out data")
    shell(f"train {configure(Path.cwd())} --set train.global_batch=4")
    for name, data in ("stored", "data"), ("raw", f"{inputs} --label-files y.csv"):
        shell(f"evaluate run {data} --out {name}.json")
    stored, raw = (pandas.read_json(f"{name}.json", typ="series") for name in ("stored", "raw"))
    assert raw["loss"] == pytest.approx(stored["loss"], rel=1e-5)
    assert "3 input(s)" in shell(f"evaluate run {inputs} --label-files part.csv", fails=True)
    shell(f"evaluate run {inputs} --label-files part.csv --skip-unmatched")
    shell(f"predict run {inputs} --out p.csv")
