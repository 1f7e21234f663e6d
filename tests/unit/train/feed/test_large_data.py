"""Datasets that exceed data.window_bytes: growing windows, and checksums on first read."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import h5py
import numpy as np
import pytest
from msgspec.structs import replace

from mpidl.config import DataConfig, build_config
from mpidl.config import data as data_section
from mpidl.data.loading.drawing import single_stratum
from mpidl.data.loading.training import (
    WindowSize,
    build_sampler,
    check_window_memory,
    read_memory_limit,
)
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.data.storage import verification
from mpidl.errors import ConfigError, DataError
from mpidl.train.feed.data_sets import choose_verification
from mpidl.train.trainer import Trainer
from tests.support.raising import raises
from tests.unit.data.storage.generated import drop_block_checksums

SAMPLES, SHARDS, BATCH, BUDGET = 2400, 8, 2, 600  # a budget for windows of 4 steps


@pytest.fixture
def folder(tmp_path: Path, context: Any) -> Path:
    rng = np.random.default_rng(0)
    arrays = {"x": rng.standard_normal((SAMPLES, 4), np.float32), "y": rng.integers(0, 3, SAMPLES)}
    source = source_from_arrays(arrays, "test")
    write_dataset(source, tmp_path / "data", WriteOptions(SHARDS), context, lambda count: None)
    return tmp_path


@pytest.fixture
def hashed(folder: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make the dataset one of 0.5.0, and return the names of its shards as they are hashed."""
    drop_block_checksums(folder / "data")
    names, compute = [], verification._compare_with_progress
    monkeypatch.setattr(
        verification,
        "_compare_with_progress",
        lambda path, shard: names.append(path.name) or compute(path, shard),
    )
    return names


def configure(folder: Path, steps: int, output: str = "run", **data: Any) -> Any:
    tree = {
        "data": {"train": str(folder / "data"), "window_bytes": BUDGET} | data,
        "model": {"name": "mlp", "hidden": [4]},
        "train": {"global_batch": BATCH, "max_steps": steps, "output": str(folder / output)},
    }
    return build_config(tree, "test")


def train(context: Any, *args: Any, **data: Any) -> tuple[int | None, bytes]:
    """Start or resume a run; return its steps per window and its final parameters."""
    trainer = Trainer(configure(*args, **data), context, observers=[])
    try:
        trainer.prepare(auto_resume=True)
        with h5py.File(trainer.run().checkpoint) as file:
            return trainer.parts.feed.sampler.window, file["parameters"][:].tobytes()
    finally:
        trainer.close()


def damage(path: Path) -> None:
    """Flip a bit of the first sample, and restore the modification time."""
    status = path.stat()
    with h5py.File(path) as file:
        sample = file["x"][0].tobytes()
    raw = bytearray(path.read_bytes())
    raw[raw.index(sample)] ^= 1
    path.write_bytes(raw)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.ci
def test_shards_are_verified_on_first_read_and_once_for_all_jobs(folder, context, hashed):
    train(context, folder, 2, shuffle=False)
    assert sorted(hashed) == ["shard-00000.h5", "shard-00004.h5"]
    train(context, folder, 310, shuffle=False)
    assert sorted(hashed) == [f"shard-0000{index}.h5" for index in (0, 1, 4, 5)]


@pytest.mark.ci
@pytest.mark.parametrize("checksums", ["blocks", "shards"])
def test_a_damaged_shard_is_rejected_before_its_samples_are_used(folder, context, checksums):
    if checksums == "shards":
        drop_block_checksums(folder / "data")
    damage(folder / "data" / "shard-00001.h5")
    train(context, folder, 300, shuffle=False)
    with raises(DataError, file=folder / "data" / "shard-00001.h5", match="SHA-256"):
        train(context, folder, 301, shuffle=False)


@pytest.mark.ci
@pytest.mark.parametrize("balance", ["none", "classes"])
def test_a_shard_that_changed_after_its_verification_is_verified_again(
    folder, context, hashed, balance
):
    data = {"balance": balance, "shuffle": balance != "none"}
    train(context, folder, 1, **data)
    hashed.clear()
    train(context, folder, 2, **data)
    assert hashed == []
    damage(folder / "data" / "shard-00000.h5")
    with raises(DataError, file=folder / "data" / "shard-00000.h5", match="SHA-256"):
        train(context, folder, 3, **data)


def test_a_truncated_shard_is_rejected_at_the_start(folder, context):
    os.truncate(folder / "data" / "shard-00007.h5", 100)
    with raises(DataError, file=folder / "data" / "shard-00007.h5"):
        Trainer(configure(folder, 1), context, observers=[])


@pytest.mark.ci
def test_a_corrupt_progress_file_only_repeats_the_verification(folder, context, hashed):
    train(context, folder, 1, shuffle=False)
    (progress,) = (folder / "run" / "flight").glob("verified-*")
    progress.write_bytes(b"\xff" * 40)
    train(context, folder, 2, shuffle=False)
    assert len(hashed) == 4


def test_signed_data_do_not_rely_on_a_progress_file(folder):
    config = configure(folder, 1)
    signed = replace(config, security=replace(config.security, require_signatures=True))
    assert choose_verification(config).folder and choose_verification(signed).folder is None


@pytest.mark.ci
@pytest.mark.parametrize("first", [{}, {"read_bytes": 0}], ids=["grown", "as in 0.3.0"])
def test_a_resumed_run_keeps_its_windows(folder, context, monkeypatch, first):
    monkeypatch.setattr(data_section, "WINDOW_BYTES", BUDGET)  # now the default budget
    expected = train(context, folder, 30, "whole", **first)
    assert expected[0] == (4 if first else 25)
    train(context, folder, 7, **first)
    train(context, folder, 19)
    assert train(context, folder, 30) == expected


class MockReader:
    def __init__(self, samples: int, sample_bytes: int) -> None:
        self.manifest = SimpleNamespace(samples=samples, sample_bytes=sample_bytes, shards=[None])

    def __len__(self) -> int:
        return self.manifest.samples


def sampler_of(samples: int, sample_bytes: int, batch: int, size: int = 4096, **data: Any) -> Any:
    return build_sampler(
        MockReader(samples, sample_bytes),
        single_stratum(samples),
        global_batch=batch,
        ranks=(size - 1, size),
        seed=0,
        shuffle=True,
        window_bytes=WindowSize(*DataConfig("data", **data).window_size),
        pairs=True,
    )


def test_reads_are_large_at_100_terabytes_on_any_number_of_ranks():
    sampler = sampler_of(10**9, 100_000, 32_768)
    pieces = next(sampler.windows(0)).pieces
    assert min(stop - start for start, stop in pieces) * 100_000 >= 8 << 20
    assert sampler_of(10**9, 100_000, 32_768, size=1).window == sampler.window


def test_mixup_is_accepted_on_imagenet_unless_the_budget_was_chosen():
    assert sampler_of(1_281_167, 224 * 224 * 3, 32_768).window == 2
    with raises(DataError, setting="data.window_bytes"):
        sampler_of(1_281_167, 224 * 224 * 3, 32_768, window_bytes=2 << 30)


def test_windows_that_exceed_the_memory_of_a_node_are_rejected():
    with raises(ConfigError, setting="data.read_bytes"):
        check_window_memory(sampler_of(10**12, 100_000, 1 << 22, size=1), 100_000, 1)


def test_the_memory_limit_of_an_enclosing_cgroup_counts(tmp_path):
    for name, text in {
        "proc/self/cgroup": "0::/job/step\n",
        "sys/fs/cgroup/job/memory.max": "4096\n",
        "sys/fs/cgroup/job/step/memory.max": "max\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert read_memory_limit(tmp_path) == 4096
