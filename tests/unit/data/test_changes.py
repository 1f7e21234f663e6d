"""A file that changes while it is trained from is noticed, and named with what has changed."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.storage import shard_file
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.planning.index import IndexOptions, index_files
from tests.support.raising import raises

pytestmark = pytest.mark.ci

SAMPLES = 60


@pytest.fixture
def make(tmp_path: Path, context: Any) -> Callable[..., Path]:
    """make(checksum=...) -> the file; the data set is tmp_path / "set"."""

    def run(**options: Any) -> Path:
        path = tmp_path / "a.h5"
        with h5py.File(path, "w") as file:
            file["x"] = np.arange(SAMPLES, dtype=np.float32)[:, None] * np.ones(8, np.float32)
            file["y"] = np.arange(SAMPLES) % 3
        index_files([path], tmp_path / "set", IndexOptions(**options), context)
        return path

    return run


def touch(path: Path) -> None:
    state = path.stat()
    os.utime(path, ns=(state.st_atime_ns, state.st_mtime_ns + 3_000_000))


def overwrite_a_value(path: Path) -> None:
    with open(path, "r+b") as file:  # in place: threads that read ahead never see it shorter
        file.seek(-1, os.SEEK_END)
        last = file.read(1)[0]
        file.seek(-1, os.SEEK_END)
        file.write(bytes([last ^ 1]))
    touch(path)  # also where the clock of the file system is too coarse


def append(path: Path) -> None:
    with open(path, "ab") as file:
        file.write(b"more")


def replace(path: Path) -> None:
    other = path.with_name("other")
    other.write_bytes(path.read_bytes() + b"x")
    other.rename(path)


CHANGES: dict[str, tuple[Callable[[Path], Any], str]] = {
    "a new time": (touch, "modified"),
    "a new value": (overwrite_a_value, "modified"),
    "more bytes": (append, r"[\d,]+ bytes.*now"),
    "fewer bytes": (lambda path: os.truncate(path, 3000), "now.* 3,000"),
    "another file of its name": (replace, r"[\d,]+ bytes.*now"),
    "no file": (lambda path: path.unlink(), "removed"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_between_epochs(tmp_path: Path, make: Callable[..., Path], name: str) -> None:
    path = make()
    reader = Reader(tmp_path / "set")
    loader = Loader(reader, LaneSampler(SAMPLES, 10, window=2))
    assert len(list(loader.epoch(0))) == 6
    change, words = CHANGES[name]
    change(path)
    with pytest.raises(DataError, match=words) as caught:
        next(loader.epoch(1))
    assert caught.value.file == str(path) and "mpidl index" in caught.value.remedy
    loader.close()


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_within_an_epoch(tmp_path: Path, make: Callable[..., Path], name: str) -> None:
    """The window after the change, or the one that was being read ahead, is refused.

    A thread that reads ahead may open the file only then, and compares it with the manifest.
    """
    path = make()
    loader = Loader(Reader(tmp_path / "set"), LaneSampler(SAMPLES, 10, window=1))
    batches = loader.epoch(0)
    next(batches)
    change, words = CHANGES[name]
    change(path)
    with raises(DataError, match=f"{words}|manifest says", file=path):
        list(batches)
    loader.close()


def test_a_failed_read_is_explained_by_the_change(
    tmp_path: Path, make: Callable[..., Path]
) -> None:
    path = make()
    reader = Reader(tmp_path / "set")
    reader.read([(0, 1)])
    os.truncate(path, 100)
    with raises(DataError, match=r"now.* 100\b", file=path) as caught:
        reader.read([(0, SAMPLES)])
    assert "damaged" not in caught.value.what


@pytest.mark.parametrize("name", [name for name in CHANGES if name != "no file"])
def test_a_change_between_indexing_and_training(
    tmp_path: Path, make: Callable[..., Path], name: str
) -> None:
    path = make()
    CHANGES[name][0](path)
    with pytest.raises(DataError, match=r"was indexed|manifest says") as caught:
        Reader(tmp_path / "set")
    assert caught.value.file == str(path) and "mpidl index" in caught.value.remedy


def test_a_checksum_decides_where_there_is_one(tmp_path: Path, make: Callable[..., Path]) -> None:
    path = make(checksum=True)
    touch(path)  # as a copy of the file has another time
    with Reader(tmp_path / "set") as reader:
        reader.read([(0, SAMPLES)])
    with pytest.raises(DataError, match=r"data\.verify = true"):
        Reader(tmp_path / "set", verify=False)
    overwrite_a_value(path)
    with raises(DataError, match="SHA-256", file=path):
        Reader(tmp_path / "set")


def test_data_that_are_in_memory_do_not_change(
    tmp_path: Path, make: Callable[..., Path], capfd: pytest.CaptureFixture[str]
) -> None:
    """They are noted once, and the run goes on with what it has read."""
    path = make()
    loader = Loader(Reader(tmp_path / "set"), LaneSampler(SAMPLES, 10))
    before = [batch.arrays["x"].copy() for batch in loader.epoch(0)]
    overwrite_a_value(path)
    for epoch in (1, 2):
        after = [batch.arrays["x"].copy() for batch in loader.epoch(epoch)]
        assert sorted(np.concatenate(after)[:, 0]) == sorted(np.concatenate(before)[:, 0])
    err = capfd.readouterr().err
    assert err.count(str(path)) == 1 and "modified" in err
    loader.close()


@pytest.mark.core
def test_shards_that_change_are_noticed_too(make_dataset: Any) -> None:
    folder, _ = make_dataset(50, 3)
    loader = Loader(Reader(folder), LaneSampler(50, 10, window=2))
    list(loader.epoch(0))
    touch(folder / "shard-00001.h5")
    with raises(DataError, match="changed", file=folder / "shard-00001.h5"):
        next(loader.epoch(1))
    loader.close()


def test_a_file_that_goes_while_it_is_opened_is_gone(
    tmp_path: Path, make: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    path, open_file = make(), shard_file.open_file

    def late(*args: Any, **options: Any) -> Any:
        path.unlink(missing_ok=True)
        return open_file(*args, **options)

    reader = Reader(tmp_path / "set")
    monkeypatch.setattr(shard_file, "open_file", late)
    with raises(DataError, match="removed", file=path):
        reader.read([(0, 1)])
