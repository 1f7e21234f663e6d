"""The sample order of runs: defaults, resuming, weighted custom datasets and sorted shards."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.sources.source import source_from_arrays
from mpidl.errors import ConfigError, DataError
from mpidl.importers.planning import split
from tests.support.custom_runs import settings, start, train
from tests.support.raising import raises

CODE = """
import torch

def pairs(classes=(0, 1)):
    return [(torch.tensor([float(index), 1.0]), y) for index, y in enumerate(classes)]

def rare():
    return pairs([0] * 36 + [1] * 4)

def dicts():
    return [{"x": x, "kind": torch.tensor(y)} for x, y in rare()]

def joined():
    return torch.utils.data.ConcatDataset([rare(), pairs([1, 2] * 4)])

class Job(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 1)

    def training_step(self, batch):
        return self(batch["x"] if isinstance(batch, dict) else batch[0]).mean()
"""


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def shard(labels, *options):
    np.savez("raw.npz", x=np.arange(len(labels), dtype=np.float32)[:, None], y=labels)
    assert main(["shard", "raw.npz", "--out", "data", "--overwrite", *options]) == 0


def stored(output="run", steps=0, batch=8, **data):
    train = {"max_steps": steps, "global_batch": batch}
    return settings(output, model="mlp", data={"train": "data"} | data, train=train)


def custom(name, model="job.py:Job", **data):
    pytest.importorskip("torch")
    Path("job.py").write_text(CODE)
    return settings("run", data={"train": f"job.py:{name}"} | data) | {"model": {"name": model}}


def draw_epoch(tree, context):
    with closing(start(tree, context)) as trainer:
        return np.concatenate([batch.samples for batch in trainer.parts.feed.loader.epoch(0)])


def read_meta(run):
    return ckpt.read_checkpoint(ckpt.list_checkpoints(Path(run, "checkpoints"))[0]).meta


@pytest.mark.core("lanes")
@pytest.mark.slow
@pytest.mark.parametrize("order", ["lanes", "uniform", "auto"])
def test_a_resumed_run_keeps_its_order(context, order):
    shard(np.arange(45) // 15)
    expected, _ = train(stored("whole", order=order), context)
    train(stored(steps=3, order=order), context)
    train(stored(steps=8), context, resume=True)
    np.testing.assert_array_equal(train(stored(), context, resume=True)[0], expected)


def test_drop_last_shortens_the_epoch_and_cannot_change_on_a_resume(context):
    shard(np.arange(45) // 15)
    train(stored(drop_last=True), context)
    assert read_meta("run").step == 2 * 5
    with raises(ConfigError, setting="data.drop_last"):
        start(stored(drop_last=False), context, resume=True)


@pytest.mark.ci
def test_fit_permutes_arrays_uniformly_unless_it_resumes_another_order():
    x, y = np.arange(80.0).reshape(40, 2), np.arange(40) // 20
    mpidl.fit(x, y, epochs=1, output="new", verbose=False)
    assert read_meta("new").config["data"]["order"] == "uniform"
    mpidl.fit(x, y, epochs=1, output="old", verbose=False, data={"order": "lanes"})
    mpidl.fit(x, y, epochs=2, output="old", verbose=False, resume=True)
    assert read_meta("old").epoch == 2 and read_meta("old").config["data"]["order"] == "lanes"


@pytest.mark.core("rare-options1")
@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "options"), [("rare", {}), ("rare", {"model": "mlp"}), ("dicts", {"label": "kind"})]
)
def test_a_custom_dataset_is_balanced(context, name, options):
    counts = np.bincount(draw_epoch(custom(name, balance="classes", **options), context))
    assert counts[36:].tolist() == [5] * 4 and counts[:36].sum() == 20 and counts[:36].max() == 1


def test_the_parts_of_a_custom_dataset_are_weighted_and_balanced(context):
    samples = draw_epoch(custom("joined", weights=[1, 2], balance="classes"), context)
    assert np.histogram(samples, [0, 36, 40, 48])[0].tolist() == [8, 8, 32]


def test_balancing_needs_the_key_of_the_class(context):
    with raises(DataError, setting="data.balance"):
        start(custom("dicts", balance="classes"), context)


@pytest.mark.ci("windows")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("labels", "data", "verdict"),
    [
        (np.arange(2000) // 200, {}, ""),
        (np.arange(2000) // 200, {"window_bytes": 8000}, "error"),
        (np.arange(2000) / 7, {"window_bytes": 8000}, "error"),
        (np.arange(40_000) // 10, {}, "warning"),
    ],
    ids=["cached", "windows", "continuous", "small classes"],
)
def test_sorted_shards_are_reported_with_remedies_that_work(context, labels, data, verdict):
    def judge(**more):
        notes = []
        try:
            start(stored(batch=32, **data, **more), context, notes=notes).close()
        except ConfigError as error:
            return "error" if error.setting == "data.order" else error
        return "warning" * any("sorted by" in note for note in notes)

    shard(labels)
    assert judge() == verdict
    assert judge(order="uniform") == judge(order="blocks") == ""
    shard(labels, "--shuffle")
    assert not judge()
    with Reader("data") as reader:
        x, y = reader.read([(0, len(labels))]).values()
    assert sorted(x[:, 0]) == list(range(len(labels)))
    np.testing.assert_allclose(y.reshape(-1), labels[x[:, 0].astype(int)], rtol=1e-6)


def test_a_source_that_exceeds_memory_is_shuffled_in_runs(monkeypatch):
    for name, value in {"HELD_BYTES": 0, "RUN_BYTES": 80, "GROUP_RUNS": 50}.items():
        monkeypatch.setattr(split, name, value)
    source = split.shuffle_source(source_from_arrays({"x": np.arange(2003)}, "test"), 0)
    x = np.concatenate([source.read(low, min(low + 700, 2003))["x"] for low in (0, 700, 1400)])
    assert sorted(x) == list(range(2003))
    assert np.abs(np.diff(x)).mean() == pytest.approx(2003 / 3, rel=0.1)
