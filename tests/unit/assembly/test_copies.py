"""A run recognizes its training samples after they are gone, or reports that it cannot."""

import shutil
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.assembly.history import copies
from mpidl.data import ShardWriter
from mpidl.errors import ConfigError
from tests.support.data.planned import make_runner

pytestmark = pytest.mark.ci

BRIEF = {"epochs": 1, "verbose": False}
MODEL = {"name": "mlp", "hidden": [2]}


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    return make_runner(tmp_path, monkeypatch, capsys)


def draw(rows, seed=0):
    x = np.random.default_rng(seed).normal(size=(rows, 5))
    return x, x.sum(axis=1)


def write(folder, x, y):
    with ShardWriter(folder) as writer:
        writer.append(x=x, y=y)
    return Path(folder)


def count_scored(trained):
    return max(trained.metrics.get("samples", [0]), default=0)


@pytest.mark.parametrize("dtype", ["u1", "i8", "f4", "f8"])
def test_hashes_find_exactly_the_equal_samples(run, dtype):
    rng = np.random.default_rng(0)
    x = rng.integers(0, 40, (3000, 3)).astype(dtype)
    x = np.unique(x, axis=0)[rng.permutation(2500)]
    known = copies.take_fingerprints(write("a", x[:2000], np.zeros(2000, int)))
    new = copies.take_fingerprints(write("b", x[1900:], np.zeros(600, int)))
    assert known.find(new).tolist() == [True] * 100 + [False] * 500


def test_stored_hashes_never_change(run):
    known = copies.take_fingerprints(write("a", np.float32([[1, 2, 3]]), np.float32([4])))
    assert known.features.tolist() == [17072277946917453824]
    assert known.labeled.tolist() == [3529795528844030243]


def test_a_chain_of_runs_remembers_deleted_samples(run):
    x, y = draw(300)
    trained = mpidl.fit(x[:150], y[:150], model=MODEL, validation=0.0, **BRIEF)
    first = trained.path
    trained.fit(x[150:290], y[150:290], validation=0.0, **BRIEF)
    shutil.rmtree("runs/data")
    shutil.rmtree(first)
    trained.fit(x.astype("f4"), y.astype("f4"), validation=0.5, **BRIEF)
    assert 0 < count_scored(trained) <= 10


def test_a_comparison_that_cannot_run_has_not_passed(run):
    x, y = draw(200)
    trained = mpidl.fit(x[:100], y[:100], model=MODEL, **BRIEF)
    shutil.rmtree("runs/data")
    (trained.path / "samples.bin").unlink()
    with pytest.raises(ConfigError, match="cannot be compared") as stop:
        trained.fit(x, y, **BRIEF)
    assert stop.value.setting == "data.trust_held_out"
    with ShardWriter("new/test") as writer:
        writer.append(features=x[100:], label=y[100:])
    assert "cannot be compared" in run(f"evaluate {trained.path} new/test")
    trained.fit(x[100:], y[100:], data={"trust_held_out": True}, **BRIEF)
    assert count_scored(trained) == 20


def test_a_partial_record_is_completed_from_the_dataset_or_stops(run, monkeypatch):
    monkeypatch.setattr(copies, "MAX_SAMPLES", 40)
    x, y = draw(300)
    path = mpidl.fit(x[:290], y[:290], model=MODEL, validation=0.0, **BRIEF).path
    assert (path / "samples.bin").stat().st_size < 1000
    trained = mpidl.load(path)
    trained.fit(x, y, **BRIEF)
    assert count_scored(trained) <= 10
    shutil.rmtree("runs/data")
    with pytest.raises(ConfigError, match="cannot be compared"):
        mpidl.load(path).fit(x, y, **BRIEF)


def test_a_new_split_in_another_folder_is_found_after_the_old_one_is_deleted(run):
    x, y = draw(200)
    write("old/train", x[:150], y[:150])
    path = mpidl.fit("old/train", model=MODEL, **BRIEF).path
    shutil.rmtree("old")
    write("new/test", x[100:], y[100:])
    assert "about 50 %" in run(f"evaluate {path} new/test", fails=True)
    hashes = copies.HASHES.read(path).popitem()[1].features.tobytes()
    assert hashes[:8] not in next(path.glob("checkpoints/*.h5")).read_bytes()


def test_a_private_run_keeps_no_hashes(run):
    x, y = draw(200)
    data = {"mean": 0.0, "std": 1.0}
    privacy = {"noise": 1.0, "clip": 1.0, "delta": 1e-5}
    trained = mpidl.fit(x, (y > 0).astype(int), model=MODEL, data=data, privacy=privacy, **BRIEF)
    assert not (trained.path / "samples.bin").exists()
    assert not mpidl.Predictor(trained.path).spec.features[0].sentinel_limits
