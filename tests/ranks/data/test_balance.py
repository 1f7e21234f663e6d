"""Class balancing gives the batches of one rank, although no rank holds all labels."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.loading.sampler import sample_numbers
from mpidl.data.loading.training import Draw, build_sampler, sort_by_class
from mpidl.data.schema import manifest
from mpidl.data.storage import verification
from mpidl.data.storage.mixture import Mixture
from mpidl.errors import DataError
from tests.unit.data.storage.generated import drop_block_checksums

pytestmark = pytest.mark.mpi


def batches(sampler: Any) -> list[list[int]]:
    return [
        sample_numbers(window.pieces, rows).tolist()
        for epoch in range(2)
        for window in sampler.windows(epoch)
        for rows in window.rows
    ]


@pytest.mark.ci("shuffled")
@pytest.mark.slow
@pytest.mark.ranks(1, 2, 3, 4)
@pytest.mark.parametrize("order", ["shuffled", "sorted", "tiny"])
def test_batches_are_those_of_one_rank(context: Any, tmp_path: Path, order: str) -> None:
    folder = Path(context.comm.bcast(str(tmp_path)))
    labels = np.random.default_rng(0).choice(5, 1003, p=[0.6, 0.2, 0.15, 0.04, 0.01])
    labels = {"shuffled": labels, "sorted": np.sort(labels), "tiny": np.array([1, 0, 1])}[order]
    if context.is_root:
        np.savez(folder / "a.npz", x=np.zeros((len(labels), 2), np.float32), label=labels)
    context.barrier()
    assert main(["shard", str(folder / "a.npz"), "--out", str(folder / "set"), "--shards=2"]) == 0
    with Reader(folder / "set", comm=context) as reader:
        alone = sort_by_class((reader,), "label", None, apart=False)
        np.testing.assert_array_equal(alone.members, np.argsort(labels, kind="stable"))
        for data, draw, window_bytes in (
            (reader, Draw(None, "classes", 500, "label"), 1 << 30),
            (Mixture([reader, reader]), Draw((1.0, 3.0), "sqrt", 3000, "label"), 4000),
        ):
            options = {"global_batch": 16, "seed": 3, "shuffle": True, "window_bytes": window_bytes}
            ours, reference = (
                build_sampler(data, strata, ranks=(context.rank, context.size), **options)
                for strata in (draw.strata(data, context), draw.strata(data))
            )
            uneven = (*range(context.size), 16)
            for borders, kind in (None, "lanes"), (uneven, "blocks"), (None, "uniform"):
                replace(ours, borders=borders, order=kind).fetch_members()
                expected = batches(replace(reference, borders=borders, order=kind))
                assert batches(replace(ours, borders=borders, order=kind)) == expected
        with pytest.raises(DataError, match=r"data\.balance.*'x'"):
            sort_by_class((reader,), "x", context, apart=False)
    context.barrier()


@pytest.mark.ranks(2, 3)
def test_ranks_share_the_labels_the_manifest_and_the_checksums(
    context: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = Path(context.comm.bcast(str(tmp_path)))
    if context.is_root:
        np.savez(folder / "a.npz", x=np.zeros((600, 2), np.float32), label=np.arange(600) % 4)
    context.barrier()
    assert main(["shard", str(folder / "a.npz"), "--out", str(folder / "set"), "--shards=6"]) == 0
    names, read_limited = [], manifest.read_limited
    monkeypatch.setattr(
        manifest, "read_limited", lambda path, n: names.append(path.name) or read_limited(path, n)
    )
    ranges, read = [], Reader.read
    monkeypatch.setattr(
        Reader, "read", lambda self, pieces: ranges.extend(pieces) or read(self, pieces)
    )
    with Reader(folder / "set", comm=context) as reader:
        classes = sort_by_class((reader,), "label", context, apart=False)
    assert classes.counts.tolist() == [[150] * 4]
    assert sum(stop - start for start, stop in ranges) == 600 // context.size
    assert names.count("manifest.json") == context.is_root
    hashed, compute = [], verification._compare_with_progress
    monkeypatch.setattr(
        verification,
        "_compare_with_progress",
        lambda p, shard: hashed.append(p) or compute(p, shard),
    )
    context.on_root(lambda: drop_block_checksums(folder / "set"), "rewriting the manifest")
    deferred = verification.ChecksumPolicy(0, on_first_read=True)
    with Reader(folder / "set", comm=context, verification=deferred) as reader:
        reader.verify_together([0, 599])
        reader.read([(0, 1), (599, 600)])
    assert sum(context.allgather_object(len(hashed), int)) == 2
    context.barrier()
