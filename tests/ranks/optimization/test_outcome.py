"""Baselines and pictures do not depend on the ranks, and a failing rank hangs none."""

import os
from pathlib import Path

import numpy as np
import pytest

from mpidl.checkpoint import read_checkpoint
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.report.stored import PICTURES
from tests.support.training.outcome import scores, train

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2, 3),
    pytest.mark.environments("host", "cuda", "rocm"),
]


@pytest.fixture(autouse=True)
def datasets(context, tmp_path, monkeypatch):
    monkeypatch.chdir(context.bcast_object(os.fspath(tmp_path), str))
    rng = np.random.default_rng(0)
    for split, count in {"train": 48, "validation": 70, "tiny": 2}.items():
        x = rng.normal(size=(count, 4)).astype("f4")
        source = source_from_arrays({"x": x, "y": x[:, 0] ** 2 + x[:, 1]}, split)
        write_dataset(source, Path("data", split), WriteOptions(2), context, lambda count: None)


@pytest.mark.slow
@pytest.mark.core("data/tiny", on="ranks2")
@pytest.mark.ci("data/tiny", on="cuda")
@pytest.mark.ci("data/tiny", on="rocm")
@pytest.mark.parametrize("validation", ["data/validation", "data/tiny"])
def test_all_ranks_give_the_result_of_one(context, validation):
    data = {"validation": validation}
    folder = f"alone{context.rank}"
    alone, _ = train(context=context.alone(), data=data, train={"output": folder})
    together, _ = train(data=data)
    assert scores(together) == scores(alone)
    ours, theirs = (run.record()["baselines"]["result"]["baselines"] for run in (together, alone))
    for name, baseline in theirs.items():
        assert ("interval" in baseline) == (validation == "data/validation")
        expected = pytest.approx(baseline.get("interval", []), rel=1e-5)
        assert ours[name].get("interval", []) == expected
    context.barrier()
    ours, theirs = (PICTURES.read(Path(name)).charts[0].lines[0] for name in ("run", folder))
    assert ours.x == theirs.x
    np.testing.assert_allclose(ours.y, theirs.y, atol=1e-5)


@pytest.mark.ci
@pytest.mark.ci(on="ranks2")
@pytest.mark.ci(on="cuda")
@pytest.mark.ci(on="rocm")
@pytest.mark.parametrize(
    "broken", ["assembly.baselines.scoring._pair", "report.pictures.keeper.SampleKeeper._cut"]
)
def test_a_failure_on_the_last_rank_gives_one_note(context, broken, monkeypatch):
    if context.rank == context.size - 1:
        monkeypatch.setattr(f"mpidl.{broken}", None)
    result, lines = train()
    assert lines.count("NoneType") == 1 and not result.stopped


@pytest.mark.ci("local_sgd", "parameter_server")
@pytest.mark.slow
@pytest.mark.ci("zero", "local_sgd", on="rocm")
@pytest.mark.parametrize("strategy", ["allreduce", "zero", "local_sgd", "parameter_server"])
def test_fitted_transforms_do_not_depend_on_the_ranks(context, strategy):
    data = {"robust": True, "ramps": 4, "validation": "data/tiny"}
    settings = {"data": data, "task": {"linear_path": True}}
    own = {"output": f"alone{context.rank}", "micro_batches": 2}
    alone, _ = train(context=context.alone(), train=own, **settings)
    together, _ = train(sync={"strategy": strategy}, **settings)
    ours, theirs = (read_checkpoint(Path(run.checkpoint)) for run in (together, alone))
    assert ours.meta.inputs["transforms"] == theirs.meta.inputs["transforms"]
    if (context.size, strategy) == (2, "allreduce"):
        np.testing.assert_array_equal(ours.buffers["parameters"], theirs.buffers["parameters"])
