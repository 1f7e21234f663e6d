"""Tar archives of samples."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.formats import detect_format, open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci


def npy(array: np.ndarray) -> bytes:
    out = io.BytesIO()
    np.save(out, array)
    return out.getvalue()


def write(path: Path, members: dict[str, bytes], link: str = "") -> Path:
    with tarfile.open(path, "w") as archive:
        for name, content in members.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            archive.addfile(info, io.BytesIO(content))
        if link:
            info = tarfile.TarInfo(link)
            info.type, info.linkname = tarfile.SYMTYPE, "/etc/passwd"
            archive.addfile(info)
    return path


def test_archives_follow_each_other(tmp_path: Path) -> None:
    x = np.random.default_rng(0).standard_normal((6, 4, 3, 2)).astype(np.float32)
    paths = []
    for part in range(2):
        members = {}
        for row in range(3 * part, 3 * part + 3):
            members[f"d/{row:04d}.npy"] = npy(x[row])
            members |= (
                {f"d/{row:04d}.json": b'{"label": %d}' % row}
                if part
                else {f"d/{row:04d}.cls": b"%d\n" % row}
            )
        paths.append(write(tmp_path / f"{part}.tar", members))
    assert detect_format(paths[0]) == "webdataset"
    source = open_source(paths)
    assert source.samples == 6
    for start, stop in ((0, 6), (2, 4), (3, 3)):
        arrays = source.read(start, stop)
        np.testing.assert_array_equal(arrays["image"], x[start:stop])
        np.testing.assert_array_equal(arrays["label"], np.arange(start, stop))


def test_classes_may_be_words(tmp_path: Path) -> None:
    words = ["oak", "ash", "oak"]
    members = {f"{row}.npy": npy(np.full(3, row)) for row in range(3)}
    one = {f"{row}.cls": f"{word}\n".encode() for row, word in enumerate(words)}
    two = {f"{row}.json": b'{"tree": "%s"}' % word.encode() for row, word in enumerate(words)}
    paths = [write(tmp_path / "1.tar", members | one), write(tmp_path / "2.tar", members | two)]
    for path, label in zip(paths, (None, "tree"), strict=True):
        source = open_source([path], label)
        assert source.class_names == ("ash", "oak")
        assert source.read(0, 3)["label"].tolist() == [1, 0, 1]
    write(tmp_path / "3.tar", members | one | {"0.cls": b"7"})
    with raises(DataError, match="'ash'.*number", file=tmp_path / "3.tar"):
        open_source([tmp_path / "3.tar"]).read(0, 3)


def test_a_trained_model_needs_no_classes(tmp_path: Path) -> None:
    path = write(
        tmp_path / "a.tar", {"0.npy": npy(np.ones(3)), "0.cls": b"1", "1.npy": npy(np.ones(3))}
    )
    assert list(open_source([path], known={"features": {}}).read(0, 2)) == ["features"]
    for label, known in ((None, {}), ("label", {"features": {}})):
        with raises(DataError, match=r"'1\.npy'.*no class", file=path):
            open_source([path], label, known=known)


def test_files_of_macos_are_left_out(tmp_path: Path) -> None:
    members = {f"./{row}.{kind}": b"%d" % row for row in range(2) for kind in ("cls", "npy")}
    members |= {f"./{row}.npy": npy(np.full(3, row)) for row in range(2)}
    members |= {f"./._{row}.{kind}": b"\0\5\x16\7" for row in range(2) for kind in ("cls", "npy")}
    source = open_source([write(tmp_path / "a.tar", members | {"./.DS_Store": b"Bud1"})])
    assert source.samples == 2 and source.read(0, 2)["label"].tolist() == [0, 1]


def test_images(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    x = np.random.default_rng(0).integers(0, 256, (2, 5, 4, 3), np.uint8)
    members = {}
    for row in range(2):
        out = io.BytesIO()
        image.fromarray(x[row]).save(out, "png")
        members |= {f"{row}.png": out.getvalue(), f"{row}.cls": b"1"}
    source = open_source([write(tmp_path / "a.tar", members)])
    np.testing.assert_array_equal(source.read(0, 2)["image"], x)


def test_archives_that_cannot_be_used(tmp_path: Path) -> None:
    good = {"a.npy": npy(np.zeros(3)), "a.cls": b"1"}
    path = tmp_path / "a.tar"
    for members, link, words in (
        ({}, "", "no samples"),
        (good, "b.npy", r"'b\.npy'.*link"),
        ({"a.npy": good["a.npy"]}, "", "no class"),
        ({"a.cls": b"1"}, "", "no image"),
        (good | {"a.cls": b""}, "", r"class.*'a\.cls'"),
        (good | {"a.cls": b"a\0b"}, "", r"class.*'a\.cls'"),
        (good | {"a.npy": npy(np.array([{}], object))}, "", "allow_pickle"),
        (good | {"b.npy": npy(np.zeros(4)), "b.cls": b"1"}, "", r"'b\.npy'.*first sample"),
    ):
        with pytest.raises(DataError, match=words) as caught:
            source = open_source([write(path, members, link)])
            source.read(0, source.samples)
        assert "a.tar" in caught.value.file
    write(path, {"a.cls": b"1", "a.npy": npy(np.zeros(3000))})
    path.write_bytes(path.read_bytes()[:2000])
    with pytest.raises(DataError, match=r"a\.tar"):
        open_source([path])
