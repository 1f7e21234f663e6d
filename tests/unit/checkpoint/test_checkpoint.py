"""Checkpoints on one rank: what is kept, and what is refused."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.checkpoint.file.format import UntrustedCheckpoint
from mpidl.checkpoint.retention import newest_intact, set_aside_later
from mpidl.data.storage import hdf5
from mpidl.errors import CheckpointError
from mpidl.optim import RunState
from tests.support.checkpoints.files import meta, read_own, save


def test_round_trip_and_retention(tmp_path: Path, context: Any) -> None:
    for step in range(1, 6):
        save(tmp_path, step, context, best=step == 2)
    assert [path.name for path in ckpt.list_checkpoints(tmp_path)] == [
        "step-00000005.h5",
        "step-00000004.h5",
    ]
    assert ckpt.read_checkpoint(tmp_path / ckpt.BEST).meta.step == 2
    newest = ckpt.load_latest(tmp_path, print)
    assert newest.meta.step == 5 and (newest.buffers["parameters"] == 5).all()
    np.testing.assert_array_equal(newest.buffers["optimizer.momentum"], np.arange(1001.0))


@pytest.mark.parametrize("place", range(12))
def test_any_flipped_byte_is_noticed_or_harmless(tmp_path: Path, context: Any, place: int) -> None:
    """A byte flipped anywhere either is found, or lies where it changes nothing that is loaded."""
    path = save(tmp_path, 3, context)
    before = ckpt.read_checkpoint(path)
    raw = bytearray(path.read_bytes())
    raw[(len(raw) - 1) * place // 11] ^= 0x10
    path.write_bytes(raw)
    try:
        after = ckpt.read_checkpoint(path)
    except CheckpointError as error:
        assert error.file == str(path) and error.remedy
    else:
        assert after.meta == before.meta
        for name, array in before.buffers.items():
            assert after.buffers[name].tobytes() == array.tobytes()


def test_an_unfinished_file_is_not_a_checkpoint(tmp_path: Path, context: Any) -> None:
    path = save(tmp_path, 3, context)
    path.rename(path.with_name(path.name + ".partial"))
    with pytest.raises(CheckpointError, match="no usable"):
        ckpt.load_latest(tmp_path, print)
    path.write_bytes(b"")
    said: list[str] = []
    with pytest.raises(CheckpointError, match="no usable"):
        ckpt.load_latest(tmp_path, said.append)
    assert said and "passing over" in said[0]


def test_a_rejected_signature_is_no_reason_to_start_again(tmp_path: Path) -> None:
    def load(path: Path) -> Any:
        raise UntrustedCheckpoint("has changed", file=path, remedy="mpidl sign")

    with pytest.raises(CheckpointError) as caught:
        newest_intact(tmp_path, [tmp_path / "step-00000003.h5"], load)
    assert caught.value.remedy == "mpidl sign"


@pytest.mark.ci
def test_metadata_grows_beyond_what_an_attribute_can_hold(tmp_path: Path, context: Any) -> None:
    """As many parts as 64 ranks with a compressor have: attributes of HDF5 end at 64 KiB."""
    state = RunState(
        own={
            f"strategy.compression.residual:bucket {i} (dense.w)": np.full(3, i) for i in range(600)
        }
    )
    path = ckpt.save(
        tmp_path, meta(1), {"parameters": np.ones(5)}, context, keep=2, best=False, state=state
    )
    found = ckpt.read_checkpoint(path)
    assert len(found.meta.parts) == 601 and len(msgspec.json.encode(found.meta)) > 1 << 16
    own = read_own(path, 0)
    np.testing.assert_array_equal(own["strategy.compression.residual:bucket 7 (dense.w)"], [7] * 3)


@pytest.mark.parametrize(
    ("version", "what", "remedy"),
    [
        (99, r"version 99\b.*mpidl 0\.9\.0", "mpidl 0.9.0"),
        (3, r"version 3\b", "--resume-from FILE"),
    ],
)
def test_other_versions_are_refused_with_the_release_that_reads_them(
    tmp_path: Path, version: int, what: str, remedy: str
) -> None:
    tree = msgspec.to_builtins(meta(7)) | {"version": version, "release": "0.9.0"}
    encoded = msgspec.json.encode(tree)
    with hdf5.open_file(tmp_path / "step-00000007.h5", "w") as file:
        file["meta"] = np.frombuffer(encoded, np.uint8)
        file.attrs["meta_sha256"] = hashlib.sha256(encoded).hexdigest()
    with pytest.raises(CheckpointError, match=what) as caught:
        ckpt.load_latest(tmp_path, print)
    assert remedy in caught.value.remedy


def test_a_checkpoint_says_which_release_wrote_it(tmp_path: Path, context: Any) -> None:
    path = ckpt.save(tmp_path, meta(1), {"parameters": np.ones(5)}, context, keep=1, best=False)
    assert ckpt.read_checkpoint(path).meta.release == mpidl.__version__


@pytest.mark.parametrize(("resumed", "is_kept"), [(1, False), (2, True), (3, True)])
def test_resuming_sets_aside_only_a_later_best_checkpoint(tmp_path, context, resumed, is_kept):
    paths = {step: save(tmp_path, step, context, keep=3, best=step == 2) for step in (1, 2, 3)}
    set_aside_later(tmp_path, paths[resumed], resumed)
    assert (tmp_path / ckpt.BEST).exists() == is_kept
    assert ckpt.list_checkpoints(tmp_path)[0] == paths[resumed]
