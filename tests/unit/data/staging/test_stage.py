"""Data sets copied by one process, from folders and by fsspec, and read meanwhile."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import mpidl
from mpidl.comm import losses
from mpidl.data import Reader
from mpidl.data.staging.receiver import CopyTask
from mpidl.data.staging.stage import Staging, close_stagings, stage
from mpidl.data.staging.store import Store, describe_original
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.locations import LocalSource, RemoteSource, StageConfig
from mpidl.data.storage.staged_copy import NodeCopy
from mpidl.errors import DataError, MpidlError, RankLostError
from mpidl.importers.planning.index import IndexOptions, index_files
from mpidl.storage.sealed import requiring
from scripts.netns.file_server import FileServer
from tests.support.raising import raises
from tests.support.security.keys import keys as keys
from tests.support.threads import TIMEOUT, Pause


@pytest.fixture
def begin(tmp_path: Path, context: Any) -> Iterator[Any]:
    """begin(place, ...) -> Staging, closed at the end of the test."""
    made: list[Staging] = []

    def call(*places: str | Path, verify: bool = True) -> Staging:
        config = StageConfig(folder=str(tmp_path / "local"))
        made.append(stage([str(place) for place in places], config, context, verify=verify))
        return made[-1]

    yield call
    for staging in made:
        staging.close()


def check(folder: Path, arrays: dict[str, np.ndarray]) -> None:
    with Reader(folder) as reader:
        found = reader.read([(0, len(reader))])
        reader.wait_checked()
    for name, array in arrays.items():
        assert (found[name] == array).all()


class Forbidding(SimpleHTTPRequestHandler):
    """Refuses all requests."""

    def send_head(self) -> None:  # type: ignore[override]
        self.send_error(403)


@pytest.mark.ci
@pytest.mark.parametrize("protocol", ["folder", "file", "memory", "http"])
def test_sources(make_dataset: Any, begin: Any, protocol: str) -> None:
    folder, arrays = make_dataset(500)
    place = str(folder)
    if protocol == "file":
        place = f"file://{folder}"
    elif protocol == "memory":
        import fsspec

        place = f"memory:/{folder}"
        fsspec.filesystem("memory").put(f"{folder}/", f"{folder}/", recursive=True)
    elif protocol == "http":
        server = FileServer(folder)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        place = server.url
    staging = begin(place)
    check(staging.folders[0], arrays)
    staging.wait()
    size = sum(path.stat().st_size for path in folder.glob("*.h5"))
    assert staging.bytes_read == size
    if protocol == "http":
        assert server.sent == size + sum(path.stat().st_size for path in folder.glob("manifest.*"))
        server.shutdown()
        server.server_close()


def test_a_server_that_sends_whole_files(tmp_path: Path) -> None:
    (tmp_path / "shard.h5").write_bytes(bytes(3000))
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        source = RemoteSource(f"http://127.0.0.1:{server.server_port}")
        with pytest.raises(DataError, match="range requests"):
            source.read_into("shard.h5", 1000, np.empty(1000, np.uint8))
        server.shutdown()


def test_the_next_run_reads_nothing(make_dataset: Any, begin: Any) -> None:
    folder, arrays = make_dataset(300)
    first = begin(folder)
    first.wait()
    first.close()
    second = begin(folder)
    check(second.folders[0], arrays)
    assert second.bytes_read == 0


def test_files_are_on_disk_before_they_count(
    make_dataset: Any, begin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, _ = make_dataset(300)
    synced: dict[str, bool] = {}

    def note(path: Path) -> None:
        copy = NodeCopy(path.parent)
        synced[path.name] = bool(copy.done[copy.numbers[path.name]])

    monkeypatch.setattr("mpidl.data.staging.receiver.sync", note)
    begin(folder).wait()
    assert synced == {path.name: False for path in folder.glob("*.h5")}


def test_a_copy_is_completed_though_the_original_was_touched(
    make_dataset: Any, begin: Any, tmp_path: Path
) -> None:
    """As against purging: job 1 was killed, job 2 completes its copy, job 3 uses it too."""
    folder, arrays = make_dataset(300)
    Store(str(tmp_path / "local")).hold(describe_original(str(folder))).release()
    for path in folder.glob("*.h5"):
        os.utime(path, ns=(7, 7))
    second = begin(folder)
    second.wait()
    third = begin(folder)
    assert third.folders == second.folders and NodeCopy(third.folders[0]).is_complete
    check(second.folders[0], arrays)


@pytest.mark.ci
def test_readers_get_what_they_wait_for_first(
    make_dataset: Any, begin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The source hands out pieces only while the reader waits for one, and yet it can go on."""
    folder, arrays = make_dataset(100_000, shards=1)
    read = LocalSource.read_into
    access, given, begun = threading.Event(), [], threading.Event()

    def somebody_waits() -> bool:
        if not begun.is_set():  # copying goes on before `begin` returns
            return False
        copy = NodeCopy(staging.folders[0])
        return bool((copy.present[copy.wishes[copy.wishes > 0] - 1] == 0).any())

    def slow(self: LocalSource, name: str, offset: int, out: Any) -> None:
        if name.endswith(".h5") and self._folder == folder:
            while len(given) > 3 and not somebody_waits() and not access.wait(0.001):
                pass
            given.append(offset)
        read(self, name, offset, out)

    monkeypatch.setattr(LocalSource, "read_into", slow)
    staging = begin(folder)
    begun.set()
    with Reader(staging.folders[0], fields=["x"]) as reader:
        found = reader.read([(99_990, 100_000)])
        early = len(given)
        access.set()
        assert early < 20  # of 22 pieces
        assert (found["x"][:, 0, 0] == np.arange(99_990, 100_000)).all()
    check(staging.folders[0], arrays)


def test_a_damaged_shard_ends_the_run_with_node_and_file(make_dataset: Any, begin: Any) -> None:
    folder, _ = make_dataset(300)
    path = folder / "shard-00001.h5"
    raw = bytearray(path.read_bytes())
    raw[-5] ^= 1
    path.write_bytes(raw)
    staging = begin(folder)
    with pytest.raises(DataError, match="SHA-256") as caught:
        staging.wait()
    assert "node " in caught.value.where and caught.value.file.endswith("shard-00001.h5")
    assert str(folder) in str(caught.value)
    staging.close()
    unchecked = StageConfig(folder=str(folder.with_name("unchecked")))
    with closing(stage([str(folder)], unchecked, mpidl.init(), verify=False)) as staging:
        staging.wait()
    tiny = StageConfig(folder=str(folder.with_name("tiny")), quota_gib=1e-6)
    with closing(stage([str(folder)], tiny, mpidl.init(), verify=True)) as staging:
        assert staging.folders == (folder,)
    raw[-5] ^= 1
    path.write_bytes(raw)
    again = begin(folder)  # after the remedy
    again.wait()
    assert 0 < again.bytes_read <= 3 * path.stat().st_size


@pytest.mark.ci
def test_files_in_place_are_copied_with_their_time(
    tmp_path: Path, begin: Any, context: Any
) -> None:
    values = np.random.default_rng(0).normal(size=(2, 50, 4)).astype("f4")
    paths = []
    for name, part in zip(("one", "two"), values, strict=True):
        (tmp_path / name).mkdir()
        paths.append(tmp_path / name / "same.h5")
        with h5py.File(paths[-1], "w") as file:
            file["x"], file["y"] = part, np.arange(50) % 3
    index_files(paths, tmp_path / "set", IndexOptions(), context)
    staging = begin(tmp_path / "set")
    staging.wait()
    for path in paths:
        path.unlink()
    check(staging.folders[0], {"x": values.reshape(100, 4)})


@pytest.mark.parametrize("options", [{"compression": "gzip"}, {"seal_for": ("alice",)}])
def test_compressed_and_sealed_data(
    make_dataset: Any, begin: Any, keys: Path, options: dict[str, Any]
) -> None:
    folder, arrays = make_dataset(500, **options)
    check(begin(folder).folders[0], arrays)


def test_plain_data_are_verified_while_an_encrypted_checkpoint_is_loaded(
    make_dataset: Any, begin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Resuming an encrypted run forbids plain files in all threads while it reads."""
    pause = Pause()
    monkeypatch.setattr(CopyTask, "_check", pause.before(CopyTask._check))
    staging = begin(make_dataset(300)[0])
    pause.wait_reached()
    with requiring(True):
        pause.resume.set()
        staging.wait()
    assert NodeCopy(staging.folders[0]).is_complete


def test_a_shard_that_is_missing(make_dataset: Any, begin: Any) -> None:
    folder, _ = make_dataset(300)
    (folder / "shard-00002.h5").unlink()
    with raises(MpidlError, match="not exist", file=folder / "shard-00002.h5"):
        begin(folder)


def test_an_empty_shard_is_named(make_dataset: Any, begin: Any) -> None:
    folder, _ = make_dataset(300)
    (folder / "shard-00002.h5").write_bytes(b"")
    with pytest.raises(MpidlError, match="has 0 bytes") as caught:
        begin(folder).wait()
    assert "shard-00002.h5" in caught.value.where


def test_a_url_that_leads_nowhere(begin: Any) -> None:
    with raises(MpidlError, match="not exist", file="memory://nothing/here/manifest.json"):
        begin("memory://nothing/here")
    with pytest.raises(MpidlError, match="nonsense"):
        RemoteSource("nonsense://x")
    with ThreadingHTTPServer(("127.0.0.1", 0), Forbidding) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        with pytest.raises(MpidlError, match="403"):
            begin(url)
        server.shutdown()
    with pytest.raises(MpidlError, match="Connection refused"):
        begin(url)


def test_the_manifest_of_a_url_is_checked(begin: Any) -> None:
    import fsspec

    fsspec.filesystem("memory").pipe("/bad/manifest.json", json.dumps({"format": "x"}).encode())
    with raises(
        MpidlError, match=r"manifest\b.*mpidl", file="memory://bad/manifest.json"
    ) as caught:
        begin("memory://bad")
    assert "memory://bad/manifest.json" in caught.value.where


def test_a_copy_is_completed_though_the_job_that_copies_is_suspended(
    make_dataset: Any, begin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, arrays = make_dataset(300)
    monkeypatch.setattr("mpidl.data.staging.stage._PATIENCE", 0.5)
    read, suspended, goes_on = LocalSource.read_into, threading.Event(), threading.Event()
    resumed = threading.Event()

    def stop_once(self: LocalSource, name: str, offset: int, out: Any) -> None:
        if name.endswith(".h5") and not suspended.is_set():
            suspended.set()
            goes_on.wait(2 * TIMEOUT)
            resumed.set()
        read(self, name, offset, out)

    monkeypatch.setattr(LocalSource, "read_into", stop_once)
    begin(folder)
    assert suspended.wait(TIMEOUT)
    second = begin(folder)
    try:
        check(second.folders[0], arrays)
        assert not resumed.is_set()
    finally:
        goes_on.set()


def test_files_of_a_job_that_ended_are_checked_once(
    make_dataset: Any, begin: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, arrays = make_dataset(300)
    monkeypatch.setattr("mpidl.data.staging.stage._WATCH", 0.001)
    checked: list[str] = []

    def slow(path: Path, *args: Any, **options: Any) -> None:
        checked.append(path.name)
        second._thread.join(0.1)  # which would ask for more checks

    monkeypatch.setattr("mpidl.data.staging.stage.verify_shard", slow)
    first = Store(str(tmp_path / "local")).hold(describe_original(str(folder)))
    second = begin(folder)
    first.release()
    check(second.folders[0], arrays)
    second.close()
    assert sorted(checked) == sorted(path.name for path in folder.glob("*.h5"))


def test_readers_do_not_wait_for_lost_ranks(
    make_dataset: Any, begin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, arrays = make_dataset(300)
    read, reached, goes_on = LocalSource.read_into, threading.Event(), threading.Event()

    def stop(self: LocalSource, name: str, offset: int, out: Any) -> None:
        if name.endswith(".h5"):
            reached.set()
            goes_on.wait(2 * TIMEOUT)
        read(self, name, offset, out)

    monkeypatch.setattr(LocalSource, "read_into", stop)
    staging = begin(folder)
    assert reached.wait(TIMEOUT)
    threading.Timer(0.2, lambda: monkeypatch.setattr(losses, "_count", losses.count() + 1)).start()
    with pytest.raises(RankLostError):
        staging.wait()
    goes_on.set()
    close_stagings()
    monkeypatch.setattr(LocalSource, "read_into", read)
    check(begin(folder).folders[0], arrays)


@pytest.mark.ci
def test_a_folder_that_does_not_fit_is_read_in_place(make_dataset, tmp_path, context, capfd):
    large, arrays = make_dataset(5000, name="large")
    small, _ = make_dataset(20, name="small")
    config = StageConfig(folder=str(tmp_path / "local"), quota_gib=1e-4)
    for places in ([large], [large, small]):
        with closing(stage(list(map(str, places)), config, context, verify=True)) as staging:
            staging.wait()
            assert staging.folders[0] == large and small not in staging.folders
            check(large, arrays)
        assert "in place" in capfd.readouterr().err
    with raises(DataError, match="quota_gib"):
        stage([f"file://{large}"], config, context, verify=True)
