"""Page ownership and ordering without clocks. tests/jobs/hosts checks the caching of NFS."""

from __future__ import annotations

import errno
import time
from contextlib import closing
from itertools import chain, pairwise
from pathlib import Path

import numpy as np
import pytest

from mpidl.base.files import sharedfs
from mpidl.base.files.sharedfs import PAGE


@pytest.mark.parametrize("seed", range(10))
def test_writers_never_update_the_same_page(tmp_path: Path, seed: int) -> None:
    rng, path = np.random.default_rng(seed), tmp_path / "file"
    content = rng.integers(1, 256, 20 * PAGE + 7, np.uint8).tobytes()
    cuts = sorted([0, len(content), 4 * PAGE, *rng.integers(0, len(content), 12).tolist()])
    pages, fragments = [], []
    merged = np.zeros(len(content), np.uint8)
    for writer in range(3):  # each has its own copy, as in the cache of an NFS client
        path.write_bytes(bytes(len(content)))
        with closing(sharedfs.PageWriter(path)) as file:
            for start, stop in list(pairwise(cuts))[writer::3]:
                file.write(content[start:stop], start)
        written = np.fromfile(path, np.uint8)
        merged |= written
        pages.append(set(np.flatnonzero(written) // PAGE))
        fragments += file.fragments
    pages.append({offset // PAGE for offset, _ in fragments})
    assert sum(map(len, pages)) == len(set(chain(*pages)))
    merged.tofile(path)
    sharedfs.write_fragments(path, fragments)
    assert path.read_bytes() == content


def test_a_new_stamp_sorts_last_whatever_the_clock() -> None:
    now = time.strftime("%Y%m%d-%H%M%S")
    assert sharedfs.next_stamp(["20010101-000000", "notes"]) >= now
    assert sharedfs.next_stamp(["29991231-235959-3.sh", now]) == "30000101-000000"


def test_a_stale_handle_is_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    results = [b"new", OSError(errno.ESTALE, "replaced")]

    def read(path: Path) -> bytes:
        if isinstance(result := results.pop(), OSError):
            raise result
        return result

    monkeypatch.setattr(Path, "read_bytes", read)
    assert sharedfs.read_current(tmp_path / "missing/file") == b"new"
