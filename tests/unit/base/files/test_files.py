"""What is written is complete or absent."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from mpidl.base import files
from mpidl.base.files import (
    meant,
    publish,
    publish_new,
    read_toml,
    reserve,
    write_atomically,
    write_file,
)
from mpidl.errors import ConfigError
from tests.support.raising import raises


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    write_file(path, b"old")
    with pytest.raises(ValueError, match="no"), write_atomically(path) as partial:
        partial.write_bytes(b"half")
        raise ValueError("no")
    assert path.read_bytes() == b"old" and list(tmp_path.iterdir()) == [path]
    with pytest.raises(FileNotFoundError):
        write_file(tmp_path / "none" / "a.txt", b"")


def test_nothing_is_published_before_it_is_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """fsync of the file, rename, fsync of the folder; the same for a folder of files."""
    calls: list[str] = []
    replace, fsync, opened = Path.replace, os.fsync, os.open
    names: dict[int, str] = {}

    def note_open(path: Any, *args: Any, **options: Any) -> int:
        handle = opened(path, *args, **options)
        names[handle] = Path(path).name
        return handle

    def note_fsync(handle: int) -> None:
        calls.append(f"fsync {names[handle]}")
        fsync(handle)

    def note_replace(path: Path, target: Path) -> Path:
        calls.append(f"rename {path.name} {target.name}")
        return replace(path, target)

    monkeypatch.setattr(os, "open", note_open)
    monkeypatch.setattr(os, "fsync", note_fsync)
    monkeypatch.setattr(Path, "replace", note_replace)
    write_file(tmp_path / "a", b"x")
    folder = tmp_path.name
    assert calls == ["fsync a.partial", "rename a.partial a", f"fsync {folder}"]
    calls.clear()
    (tmp_path / "b.partial").mkdir()
    publish(tmp_path / "b.partial", tmp_path / "b")
    assert calls == ["fsync b.partial", "rename b.partial b", f"fsync {folder}"]


def test_an_interrupted_publication_leaves_the_old_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(handle: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    write_file(tmp_path / "a", b"old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="Input/output"):
        write_file(tmp_path / "a", b"new")
    assert (tmp_path / "a").read_bytes() == b"old"
    assert [path.name for path in tmp_path.iterdir()] == ["a"]


@pytest.mark.parametrize("links", [True, False])
def test_a_new_file_takes_no_place_of_another(
    tmp_path: Path, links: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also on file systems without hard links."""

    def refuse(*args: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    if not links:
        monkeypatch.setattr(os, "link", refuse)
    partial, final = tmp_path / "a.partial", tmp_path / "a"
    partial.write_text("ours")
    final.write_text("theirs")
    assert not publish_new(partial, final)
    assert (partial.read_text(), final.read_text()) == ("ours", "theirs")
    final.unlink()
    assert publish_new(partial, final)
    assert final.read_text() == "ours" and list(tmp_path.iterdir()) == [final]


def test_blocks_are_reserved_only_where_that_writes_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The C library writes into each block where the file system cannot allocate."""
    path = tmp_path / "a"
    path.write_bytes(b"x")
    reserve(path, 1 << 20)
    assert path.stat().st_blocks * 512 >= 1 << 20
    path.write_bytes(b"x")
    monkeypatch.setattr(files, "_allocates", lambda descriptor: False)
    reserve(path, 1 << 20)
    found = path.stat()
    assert found.st_size == 1 << 20 and found.st_blocks * 512 < 1 << 20


def test_no_blocks_are_reserved_for_an_empty_file(tmp_path: Path) -> None:
    (tmp_path / "a").touch()
    reserve(tmp_path / "a", 0)  # which posix_fallocate refuses
    assert (tmp_path / "a").stat().st_size == 0


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("train = data/cells", 'train = "data/cells"'),
        ("lr = 0,1", "lr = 0,1"),
        ("[data", "[data"),
    ],
)
def test_a_line_that_is_no_toml_is_shown(tmp_path: Path, line: str, remedy: str) -> None:
    (tmp_path / "run.toml").write_text(f"[model]\n{line}\n")
    with raises(ConfigError, file=tmp_path / "run.toml") as caught:
        read_toml(tmp_path / "run.toml")
    assert remedy in caught.value.remedy


def test_a_name_with_spaces_needs_quotes(tmp_path: Path) -> None:
    (tmp_path / "my data").mkdir()
    assert f"'{tmp_path}/my data'" in meant(tmp_path / "my")
