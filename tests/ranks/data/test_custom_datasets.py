"""Custom datasets on several ranks: the bits of one rank, and errors that reach every rank."""

import numpy as np
import pytest

pytest.importorskip("torch")

import mpidl
from mpidl.comm.context import single_rank
from mpidl.config import build_config
from mpidl.errors import DataError
from mpidl.train.feed.custom_data import open_custom_readers
from tests.support import seeded_datasets
from tests.support.custom_datasets import Images
from tests.support.custom_runs import FILE, settings, train
from tests.support.raising import raises

pytestmark = pytest.mark.mpi
IMAGES = {"dataset": "Images", "model": "mlp"}
VALIDATION = {"validation": f"{FILE}:Noisy", "trust_held_out": True}
JOBS = {
    "step": {"data": VALIDATION | {"workers": 1}},
    "built-in": IMAGES | {"data": {"train_args": {"size": 300}, "epoch_samples": 26}},
    "zero": {"data": VALIDATION, "sync": {"strategy": "zero", "stage": 3}},
}


@pytest.fixture
def folder(tmp_path, context, monkeypatch):
    monkeypatch.chdir(context.bcast_object(str(tmp_path), str))


@pytest.mark.ci("step")
@pytest.mark.slow
@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize("job", JOBS)
def test_ranks_train_as_one_rank_does(context, folder, job):
    values, loss = train(settings("run", **JOBS[job]), context)
    alone = settings(f"alone{context.rank}", **JOBS[job])
    expected_values, expected_loss = train(alone, single_rank())
    if context.size == 3:  # the micro-batches, and so the seeds of the collate method, differ
        assert len(set(context.allgather_object(loss, float))) == 1
        return
    assert loss == (expected_loss if job == "step" else pytest.approx(expected_loss))
    if job != "zero":
        np.testing.assert_array_equal(values, expected_values)


@pytest.mark.core("read")
@pytest.mark.slow
@pytest.mark.parametrize(
    "job",
    [
        pytest.param({"data": {"train_args": {"broken": 20}}}, id="read"),
        pytest.param(
            {"data": {"train_args": {"broken": 20}}, "sync": {"strategy": "zero", "stage": 3}},
            id="zero",
        ),
        pytest.param(
            {"data": {"train_args": {"broken": 20}}, "model": "Normalized"}, id="norm in a step"
        ),
        pytest.param(
            {
                "dataset": "Flaky",
                "model": "Convolution",
                "data": {"train_args": {"real": True}, "mean": 0, "std": 1},
                "task": {"name": "regression", "normalize": False},
            },
            id="norm",
        ),
        pytest.param({"data": {"train_args": {"fatal": 20}, "workers": 1}}, id="worker"),
        pytest.param(
            {"data": VALIDATION | {"validation_args": {"broken": 20}}},
            id="validation",
        ),
    ],
)
def test_a_failed_read_reaches_every_rank(context, folder, job):
    with raises(DataError, match="sample 20 "):
        train(settings("run", **job), context)


def test_lengths_must_agree(context, folder):
    with raises(DataError, setting="data.train", match="rank 1"):
        train(settings("run", data={"train_args": {"size": 26 + context.rank}}), context)


@pytest.mark.slow
@pytest.mark.parametrize("store", [True, False])
def test_fit_counts_a_random_dataset_once(context, folder, store):
    data = {"trust_fields": ["features"]}  # each axis of (2, 3, 4) could be the channels
    run = mpidl.fit(
        Images(), model="mlp", epochs=1, batch_size=8, store=store, data=data, verbose=False
    )
    assert run.metrics["samples"] == [5]


@pytest.mark.ranks(2, 3)
def test_one_rank_with_other_samples_is_an_error(context, folder, monkeypatch):
    last = context.size - 1
    monkeypatch.setenv("SCALE", "2" if context.rank == last else "1")
    tree = settings("run", data={"train": f"{seeded_datasets.__file__}:External"})
    with raises(DataError, setting="data.train", match=f"rank {last}"):
        open_custom_readers(build_config(tree, "test"), context, collates=True)


@pytest.mark.core("curriculum_part")
@pytest.mark.slow
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("name", ["nested", "curriculum_part", "generate"])
def test_owned_generators_and_epochs_do_not_depend_on_the_ranks(context, folder, name):
    file = seeded_datasets.__file__
    data = {"train": f"{file}:{name}", "validation": f"{file}:generate"}
    sections = {"data": data, "model": {"name": f"{file}:Regression"}}
    actual = train(settings("run") | sections, context)
    expected = train(settings(f"alone{context.rank}") | sections, single_rank())
    np.testing.assert_equal(actual, expected)
