"""A data set takes its place as a whole, and takes nothing else's."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import pytest

from mpidl.data.schema.manifest import load_manifest
from mpidl.data.storage.folder import finish_folder, start_folder
from mpidl.errors import DataError
from tests.support.raising import raises


@pytest.mark.parametrize("name", ["iris.csv", "set/iris.csv", "set/part/x.h5", "shard-00000.h5"])
def test_only_data_sets_are_replaced(make_dataset: Any, tmp_path: Path, name: str) -> None:
    make_dataset(name="out/set")
    path = tmp_path / "out" / name
    path.parent.mkdir(exist_ok=True)
    path.write_text("a,b\n")
    foreign = re.escape(name.removeprefix("set/").split("/")[0])
    with raises(DataError, match=foreign, file=tmp_path / "out", option="--overwrite"):
        make_dataset(name="out", overwrite=True)
    assert path.read_text() == "a,b\n"
    path.unlink()


def test_parts_and_signatures_are_replaced_with_their_data_set(
    make_dataset: Any, tmp_path: Path
) -> None:
    for part in ("train", "test"):
        make_dataset(name=f"out/{part}")
        (tmp_path / "out" / part / "model.sig").write_text("")
    make_dataset(name="out", overwrite=True)
    assert not (tmp_path / "out/train").exists() and len(list(tmp_path.iterdir())) == 1


def test_inputs_are_not_deleted(make_dataset: Any) -> None:
    folder, _ = make_dataset()
    shard = folder / "shard-00000.h5"
    with raises(DataError, option="--overwrite") as caught:
        make_dataset(overwrite=True, inputs=(shard,))
    assert caught.value.file.endswith(str(shard)) and shard.exists()


def test_a_link_leads_to_the_place(make_dataset: Any, tmp_path: Path) -> None:
    make_dataset(name="scratch/set")
    (tmp_path / "set").symlink_to("scratch/set")
    make_dataset(7, overwrite=True)
    assert (tmp_path / "set").is_symlink()
    assert load_manifest(tmp_path / "scratch/set").samples == 7


def test_the_working_folder_is_a_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with raises(DataError, option="--out"):
        start_folder(Path(), [], overwrite=False)


def test_what_a_killed_job_has_left_goes_a_day_later(tmp_path: Path) -> None:
    old = start_folder(tmp_path / "set", [], overwrite=False)
    (old / "shard").write_text("")
    start_folder(tmp_path / "set", [], overwrite=False)
    assert old.exists()
    for path in (old / "shard", old):
        os.utime(path, (0, 0))
    start_folder(tmp_path / "set", [], overwrite=False)
    assert not old.exists()


def test_two_jobs_with_one_place(tmp_path: Path) -> None:
    place = tmp_path / "set"
    first, second = (start_folder(place, [], overwrite=False) for _ in range(2))
    assert first != second
    (first / "mine").write_text("")
    finish_folder(first, place, overwrite=False)
    with raises(DataError, file=place, option="--out"):
        finish_folder(second, place, overwrite=False)
    assert (place / "mine").exists()
