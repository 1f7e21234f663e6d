"""Series whose samples overlap are stored once, and read as if they were not."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from mpidl.comm.context import Context
from mpidl.data.prepare import written_source
from mpidl.data.prepare.split import divide_series
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.field import Part
from mpidl.data.schema.manifest import load_manifest, parse_manifest
from mpidl.data.schema.windows import StoredWindows, WindowCutter
from mpidl.data.sources.selection import subset
from mpidl.data.sources.series_windows import Windows, cut_series
from mpidl.data.sources.source import Source, source_from_arrays
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from tests.support.raising import raises

pytestmark = pytest.mark.ci

STEPS = 90
Write = Callable[[Source, str], Path]


@pytest.fixture
def series() -> Source:
    rng = np.random.default_rng(0)
    arrays = {
        "features": rng.normal(size=(STEPS, 5)).astype(np.float32),
        "label": rng.integers(0, 3, STEPS),
        "id": np.arange(STEPS),
    }
    return source_from_arrays(arrays, "a table")


@pytest.fixture
def write(tmp_path: Path, context: Context) -> Write:
    def run(source: Source, name: str) -> Path:
        write_dataset(source, tmp_path / name, WriteOptions(3), context, lambda count: None)
        return tmp_path / name

    return run


def both(series: Source, write: Write, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    """The same samples, written whole and as steps; without a part in the middle."""
    source = cut_series(series, Windows(12, ahead=2), "a table")
    kept = subset(source, np.r_[0:30, 55 : source.samples])
    whole = write(kept, "whole")
    monkeypatch.setattr(written_source, "WHOLE_BYTES", 0)
    return whole, write(kept, "once")


def test_samples_are_the_same(
    series: Source, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole, once = both(series, write, monkeypatch)
    with Reader(whole) as one, Reader(once) as other:
        assert other.manifest.windows is not None and len(one) == len(other)
        assert other.manifest.rows < STEPS < one.manifest.rows * 12 / 5
        for pieces in ([(0, len(one))], [(3, 4), (7, 9), (29, 31)], [], [(50, 52)]):
            expected, found = one.read(pieces), other.read(pieces)
            assert expected.keys() == found.keys()
            for name, array in expected.items():
                np.testing.assert_array_equal(array, found[name])
        place = np.array([2, 0, 1])
        found = other.read([(5, 8)], place=place)
        np.testing.assert_array_equal(found["features"][place], one.read([(5, 8)])["features"])
        assert other.locate(40)[0].endswith(".h5")


@pytest.mark.core
def test_the_description_is_the_same(
    series: Source, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    """But for statistics, which count each step once."""
    one, other = (load_manifest(folder) for folder in both(series, write, monkeypatch))
    assert one.samples == other.samples
    for name, field in one.fields.items():
        found = other.fields[name]
        assert (field.shape, field.dtype, field.role) == (found.shape, found.dtype, found.role)
        assert (field.classes, field.reference) == (found.classes, found.reference)
        if field.statistics is not None:
            assert found.statistics is not None
            assert len(field.statistics.channel_means) == len(found.statistics.channel_means)


def test_ranks_may_divide_the_steps_of_samples(
    series: Source, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole, once = both(series, write, monkeypatch)
    found = []
    for folder in (whole, once):
        with Reader(folder) as reader:
            reader.select(["features"])
            reader.divide(["features"], Part(1, 3))
            found.append(reader.read([(2, 9)])["features"])
    assert found[0].shape == (7, 4, 5)
    np.testing.assert_array_equal(*found)


def test_parts_of_a_series_have_their_own_steps(
    series: Source, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(written_source, "WHOLE_BYTES", 0)
    source = cut_series(series, Windows(10, ahead=1), "a table")
    assert source.spans is not None
    parts = divide_series(source.spans, {"train": 0.7, "test": 0.3})
    seen = []
    for name, numbers in parts.items():
        with Reader(write(subset(source, numbers), name)) as reader:
            seen.append(set(reader.read([(0, len(reader))])["features"][..., 0].ravel()))
            assert reader.manifest.rows == len(numbers) + 10
    assert not seen[0] & seen[1]


def test_wrong_windows_are_refused(
    series: Source, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, once = both(series, write, monkeypatch)
    path = once / "manifest.json"
    text = path.read_text()
    for old, new in (('"frames": 12', '"frames": 13'), ('"ahead": 2', '"ahead": 40')):
        head, mark, rest = text.rpartition(old)
        assert mark
        with raises(DataError, match=r"\bwindows\b", file=path):
            parse_manifest(f"{head}{new}{rest}".encode(), path)


@pytest.mark.core
@pytest.mark.parametrize("seed", range(30))
def test_runs_and_covers(seed: int) -> None:
    """Any first steps come back from their runs, and each sample is found in what is read."""
    rng = np.random.default_rng(seed)
    firsts = np.unique(rng.integers(0, 80, rng.integers(1, 40)))
    windows = StoredWindows(4, 1, (), ("x",)).starting_at(firsts)
    np.testing.assert_array_equal(windows.starts.values, firsts)
    assert windows.samples == len(firsts) and windows.steps == firsts[-1] + 5
    stops = np.sort(rng.integers(0, len(firsts) + 1, 4)).tolist()
    pieces = [(stops[0], stops[1]), (stops[2], stops[3])]
    ranges, places = WindowCutter(windows).cover(pieces)
    steps = np.concatenate([np.empty(0, int), *(np.arange(low, high) for low, high in ranges)])
    wanted = np.concatenate([firsts[low:high] for low, high in pieces])
    assert len(np.unique(steps)) == len(steps)
    for place, first in zip(places, wanted, strict=True):
        assert steps[place : place + 5].tolist() == list(range(first, first + 5))
