"""`mpidl.fit` with dataset objects."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.api.inputs.samples import write_down
from mpidl.errors import ConfigError, DataError
from tests.support.custom_runs import FILE
from tests.support.raising import raises

torch = pytest.importorskip("torch")
from tests.support.custom_datasets import (  # noqa: E402  (needs PyTorch)
    Images,
    Mean,
    Noisy,
    Pool,
    scale,
)

FAST = {"verbose": False, "batch_size": 8, "optim": {"schedule": "constant", "warmup_epochs": 0}}
ONE_STEP = {"verbose": False, "test": None, "optim": {"lr": 0.5, "schedule": "constant"}}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def weights(run):
    newest = ckpt.list_checkpoints(run.path / "checkpoints")[0]
    return ckpt.read_checkpoint(newest).buffers["parameters"]


class Listed:
    def __init__(self, x, y):
        self.x, self.y, self.reads = x, y, 0

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        self.reads += 1
        return self.x[index], self.y[index]


@pytest.mark.ci("names")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["names", "numbers", "one-hot", "real", "images"])
def test_a_deterministic_dataset_trains_as_its_arrays_do(kind, rng):
    codes = rng.integers(3, size=40)
    x = (
        rng.integers(255, size=(40, 3, 5, 6), dtype="u1")
        if kind == "images"
        else rng.random((40, 4))
    )
    labels = {"names": np.array(["c", "a", "b"])[codes], "one-hot": np.eye(3)[codes]}
    y = (labels | {"real": rng.random(40), "numbers": 5 * codes + 1}).get(kind, codes)
    dataset = Listed(x, y)
    # With four micro-batches, no trial reads a whole batch.
    options = FAST | {"train": FAST.get("train", {}) | {"micro_batches": 4}}
    runs = [mpidl.fit(*data, model="mlp", epochs=2, **options) for data in ((x, y), (dataset,))]
    np.testing.assert_array_equal(*map(weights, runs))
    assert 0 < dataset.reads - (40 + 2 * 32) <= 24  # the start-up comparison reads some again


@pytest.mark.ci("True")
@pytest.mark.slow
@pytest.mark.parametrize("store", [True, False])
def test_random_transforms_are_fresh_and_resume_exactly(store):
    options = FAST | {"model": "mlp", "store": store, "data": {"trust_fields": ["features"]}}
    straight = mpidl.fit(Images(), epochs=3, **options)
    mpidl.fit(Images(), epochs=1, output="run", **options)
    run = mpidl.fit(Images(), epochs=2, output="run", resume=True, **options)
    np.testing.assert_array_equal(weights(run.fit(epochs=1, verbose=False)), weights(straight))
    assert Path("data").exists() == store
    if store:  # another process has only the stored copy
        with raises(ConfigError, setting="data.train", match="random transforms"):
            mpidl.load("run").fit(epochs=1, verbose=False)
        frozen = mpidl.load("run").fit(epochs=1, verbose=False, checkpoint={"accept_changes": True})
        assert (weights(frozen) != weights(straight.fit(epochs=1, verbose=False))).any()
    else:
        with raises(ConfigError, setting="data.train"):
            mpidl.load("run").fit(epochs=1, verbose=False)


@pytest.mark.ci("tensor")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("x", "data", "mean"),
    [
        pytest.param(torch.arange(4), {}, 1.5, id="tensor"),
        pytest.param(6, {}, 2.5, id="length"),
        pytest.param({"x": np.arange(4.0), "name": list("abcd")}, {}, 1.5, id="columns"),
        pytest.param(
            [{"x": torch.ones(2)}] * 4, {"collate": lambda s: scale(s, 3)}, 3, id="collate"
        ),
    ],
)
def test_a_custom_step_takes_anything_with_an_index(x, data, mean):
    assert weights(mpidl.fit(x, model=Mean, data=data, **ONE_STEP))[0] == mean


@pytest.mark.slow
def test_a_module_with_a_step_keeps_its_weights_and_learns_from_new_data():
    module = Pool()
    options = {"verbose": False, "batch_size": 8, "optim": {"lr": 1e-30}}
    data = {"trust_held_out": True}
    run = mpidl.fit(Noisy(), model=module, test=Noisy(5), validation=0.25, data=data, **options)
    assert weights(run)[0] == module.head.weight[0, 0].item()
    assert weights(run.fit(Noisy(12), **options))[0] == module.head.weight[0, 0].item()


@pytest.mark.slow
def test_the_code_of_a_dataset_is_scanned_and_can_be_continued():
    name = f"{FILE}:Images"
    data = {"validation_args": {"size": 5}, "trust_held_out": True}
    run = mpidl.fit(name, validation=name, data=data, epochs=1, **FAST)
    assert len(mpidl.load(run.path).fit(epochs=1, verbose=False).metrics["accuracy"]) == 2


def test_a_custom_step_rejects_an_iterator():
    with raises(DataError, setting="data.train", match="iterable-only"):
        mpidl.fit(iter(range(9)), model=Mean, **ONE_STEP)


@pytest.mark.parametrize("later", [[0.5, 1.5], [np.nan, 1], [300, -1]])
def test_an_iterator_whose_first_sample_has_a_narrower_dtype_loses_no_values(later):
    rows = [np.array([1, 2], np.uint8), [3, 4], later, [5, 6]]
    x, y = write_down(zip(rows, "abab", strict=True))
    np.testing.assert_array_equal(x, np.array(rows))
    assert y == list("abab")
