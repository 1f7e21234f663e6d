"""The file of a prediction: what is done, what is left, and what must be the same."""

from __future__ import annotations

import fcntl
import json
import os
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.base.files import lock as lock_file
from mpidl.comm.context import init
from mpidl.data.storage.hdf5 import open_file
from mpidl.errors import DataError
from mpidl.inference.results.layout import Notes, PredictionLayout
from mpidl.inference.results.lock import lock_partial
from mpidl.inference.results.store import OtherPrediction, PredictionFile
from tests.support.inference.store import LAYOUT, fill
from tests.support.raising import raises


def test_an_interrupted_file_is_gone_on_with(tmp_path: Path) -> None:
    whole, parts = tmp_path / "whole.h5", tmp_path / "parts.h5"
    store = PredictionFile(whole, LAYOUT, init(), restart=False)
    assert store.pending.tolist() == [0, 1, 2, 3, 4]
    fill(store, [0, 1, 2, 3, 4])
    store.close()
    store.verify()
    assert store.sums().tolist() == [5.0, 10.0]
    store.finish(overwrite=False)
    first = PredictionFile(parts, LAYOUT, init(), restart=False)
    fill(first, [3, 1])
    first.close()
    with raises(DataError, match=r"3 chunk.*\b0\b", file=first.path):
        first.verify()
    second = PredictionFile(parts, LAYOUT, init(), restart=False)
    assert second.pending.tolist() == [0, 2, 4] and second.done == 10
    fill(second, [4, 0, 2])
    second.close()
    second.verify()
    second.finish(overwrite=False)
    assert parts.read_bytes() == whole.read_bytes()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["parts.h5", "whole.h5"]
    with open_file(whole) as file:
        np.testing.assert_array_equal(file["label"][...], np.arange(23))
        assert list(file["key"].asstr()[5:8]) == ["ü5", "ü6", "ü0"]
        assert file["probability"][22].tolist() == [22, 22.5, -22]
        assert [name.decode() for name in file["class_names"]] == ["a", "b", "ü"]
        assert LAYOUT.about.items() <= json.loads(file.attrs["prediction"]).items()


def test_what_another_version_has_begun_goes_on(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before, now = (replace(LAYOUT, about={"version": text}) for text in ("0.1.0", "0.3.0"))
    store = PredictionFile(tmp_path / "p.h5", before, init(), restart=False)
    fill(store, [1])
    store.close()
    again = PredictionFile(tmp_path / "p.h5", now, init(), restart=False)
    assert again.pending.tolist() == [0, 2, 3, 4]
    assert "another version" in capsys.readouterr().err
    again.close()


def test_a_job_of_another_version_with_other_sums_starts_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = replace(LAYOUT, about={"version": "0.15.0"})
    store = PredictionFile(tmp_path / "p.h5", before, init(), restart=False)
    fill(store, [1])
    store.close()
    now = replace(LAYOUT, about={"version": "0.16.0"}, sums=3)
    again = PredictionFile(tmp_path / "p.h5", now, init(), restart=False)
    again.close()
    assert again.pending.tolist() == [0, 1, 2, 3, 4]
    assert "starts again" in capsys.readouterr().err


@pytest.mark.parametrize(("version", "pending"), [("0.4.0", 5), ("0.5.0", 4)])
def test_several_nodes_do_not_trust_rows_without_checksums(
    tmp_path: Path, version: str, pending: int
) -> None:
    before, now = (replace(LAYOUT, about={"version": text}) for text in (version, "0.6.0"))
    store = PredictionFile(tmp_path / "p.h5", before, init(), restart=False)
    fill(store, [1])
    store.close()
    again = PredictionFile(store.final, now, replace(init(), nodes=2), restart=False)
    again.close()
    assert len(again.pending) == pending


def test_a_file_that_somebody_has_made_meanwhile_stays(tmp_path: Path) -> None:
    store = PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    fill(store, [0, 1, 2, 3, 4])
    store.close()
    store.verify()
    (tmp_path / "p.h5").write_text("of another program")
    with pytest.raises(DataError, match=r"p\.h5\.partial") as caught:
        store.finish(overwrite=False)
    assert caught.value.file == str(tmp_path / "p.h5")
    assert (tmp_path / "p.h5").read_text() == "of another program"
    again = PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    again.close()
    assert again.done == 23 and not again.pending.size
    again.finish(overwrite=True)
    assert [path.name for path in tmp_path.iterdir()] == ["p.h5"]


@pytest.mark.ci
@given(st.integers(1, 200), st.integers(1, 30), st.data())
def test_samples_of_chunks(samples: int, chunk: int, data: st.DataObject) -> None:
    layout = replace(LAYOUT, samples=samples, chunk=chunk)
    chosen = data.draw(st.sets(st.integers(0, layout.chunks - 1)))
    expected = sum(high - low for low, high in map(layout.rows, chosen))
    assert layout.count(np.array(sorted(chosen), np.int64)) == expected


def test_a_chunk_that_was_not_marked_is_not_done(tmp_path: Path) -> None:
    """As after `kill -9`: the rows are there, but nothing says that they are on disk."""
    store = PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    fill(store, [0, 1])
    os.close(store._writer.descriptor)
    assert left(tmp_path, restart=False) == 5
    again = PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    fill(again, [0, 1])
    again.close()
    assert left(tmp_path, restart=False) == 3
    assert left(tmp_path, restart=True) == 5


def test_the_locks_of_a_dead_node_do_not_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    store.close()
    folder = tmp_path / "p.h5.partial.lock"
    folder.mkdir()
    holder = lock_file.LockHolder("token", "launch", "n2", 1, path=str(folder), flocked=True)
    (folder / lock_file.LOCK_NAME).write_bytes(msgspec.json.encode(holder))
    monkeypatch.setattr(lock_file, "STALE_SECONDS", 0.05)
    with store.path.open("rb+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # NFS version 3 keeps it until that node reboots
        with lock_partial(store.path, init()):
            assert left(tmp_path, restart=False) == 5
    assert not folder.exists()


def left(folder: Path, *, restart: bool, layout: PredictionLayout = LAYOUT) -> int:
    store = PredictionFile(folder / "p.h5", layout, init(), restart=restart)
    store.close()
    return store.pending.size


def test_another_prediction_is_not_mixed_in(tmp_path: Path) -> None:
    def begin(layout: PredictionLayout) -> None:
        store = PredictionFile(tmp_path / "p.h5", layout, init(), restart=False)
        fill(store, [1])
        store.close()

    begin(LAYOUT)
    other = replace(LAYOUT, about=LAYOUT.about | {"checkpoint": "xyz"})
    with raises(OtherPrediction, match="checkpoint") as caught:
        PredictionFile(tmp_path / "p.h5", other, init(), restart=False)
    assert "--restart" in caught.value.remedy
    assert left(tmp_path, restart=True, layout=other) == 5
    begin(other)
    with raises(OtherPrediction, match="chunk"):
        left(tmp_path, restart=False, layout=replace(other, chunk=4))
    path = tmp_path / "p.h5.partial"
    with open_file(path, "r+") as file:
        del file["label"]
        file["label"] = np.zeros(3)
    with raises(OtherPrediction, file=path, column="label"):
        left(tmp_path, restart=False, layout=other)


def test_a_file_that_is_none(tmp_path: Path) -> None:
    (tmp_path / "p.h5.partial").write_text("no HDF5")
    with pytest.raises(OtherPrediction, match="damaged") as caught:
        PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    assert "--restart" in caught.value.remedy and caught.value.file.endswith("p.h5.partial")
    with open_file(tmp_path / "p.h5.partial", "w") as file:
        file.attrs["prediction"] = "[" * 10_000
    with pytest.raises(OtherPrediction):
        PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)


def test_damaged_chunks_are_not_published_and_are_computed_again(tmp_path: Path) -> None:
    layout = PredictionLayout(4000, 1000, {"x": ((3,), "<f8")}, 0, {}, Notes({}))
    values = np.arange(12000.0).reshape(4000, 3)

    def predict(most: int) -> PredictionFile:
        store = PredictionFile(tmp_path / "p.h5", layout, init(), restart=False)
        for chunk in store.pending[:most]:
            store.write(np.array([chunk]), {"x": values[slice(*layout.rows(chunk))]}, None)
        store.close()
        return store

    predict(2)
    store = predict(2)
    with open_file(store.path, "r+") as file:
        file["x"][2500] = 0
    with raises(DataError, match="checksums", file=store.path):
        store.verify()
    store = predict(4)
    assert store.pending.tolist() == [2, 3]
    store.verify()
    store.finish(overwrite=False)
    with open_file(store.final) as file:
        np.testing.assert_array_equal(file["x"][...], values)


def test_a_torn_journal_entry_is_not_done(tmp_path: Path) -> None:
    store = PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    fill(store, [2])
    store.close()
    (journal,) = (tmp_path / "p.h5.partial.parts").iterdir()
    whole = journal.read_bytes()
    for content in (whole[:5], whole[:-1], whole[:-1] + b"?", bytes(len(whole)), b"\xff" * 64):
        journal.write_bytes(content)
        again = PredictionFile(store.final, LAYOUT, init(), restart=False)
        again.close()
        assert again.done == 0


def test_a_newer_journal_is_rejected_and_kept(tmp_path: Path, monkeypatch) -> None:
    store = PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    with monkeypatch.context() as patch:
        patch.setattr("mpidl.inference.results.journal.JOURNAL_VERSION", 2)
        fill(store, [2])
        store.close()
    (journal,) = (tmp_path / "p.h5.partial.parts").iterdir()
    with pytest.raises(DataError, match="version 2"):
        PredictionFile(store.final, LAYOUT, init(), restart=False)
    assert journal.exists()
    PredictionFile(store.final, LAYOUT, init(), restart=True).close()


def test_the_done_flags_of_earlier_releases_count(tmp_path: Path) -> None:
    """Up to 0.4.0, ranks set the flags themselves and wrote no journals."""
    store = PredictionFile(tmp_path / "p.h5", LAYOUT, init(), restart=False)
    store.close()
    (tmp_path / "p.h5.partial.parts").rmdir()
    with open_file(store.path, "r+") as file:
        file["label"][5:10], file["done"][1] = np.arange(5, 10), 1
    store = PredictionFile(store.final, LAYOUT, init(), restart=False)
    assert store.pending.tolist() == [0, 2, 3, 4]
    fill(store, [0, 2, 3, 4])
    store.close()
    store.verify()
    store.finish(overwrite=False)
    with open_file(store.final) as file:
        assert file["label"][...].tolist() == list(range(23))
