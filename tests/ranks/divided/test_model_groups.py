"""Ranks that have a model of fields together: own rows, errors of one of them, and reloads."""

from __future__ import annotations

import gc
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.assembly.inputs import Inputs
from mpidl.comm import mpi
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.errors import MpidlError
from mpidl.inference.model_group import ModelGroup
from mpidl.inference.predict import Predictor
from mpidl.parallel.section import ParallelConfig
from mpidl.task import Evaluation
from mpidl.train.trainer import Trainer
from tests.support.training.model_parallel import alone

pytestmark = pytest.mark.mpi
SAMPLES, ROWS = 14, 48
RNG = np.random.default_rng(0)
FIELDS = {
    "x": RNG.normal(size=(SAMPLES, ROWS, 8)).astype(np.float32),
    "y": RNG.normal(size=(SAMPLES, ROWS, 8, 2)).astype(np.float32) + 1,
    "mask": RNG.integers(0, 3, (SAMPLES, ROWS, 8)),
}
UNET = {"name": "unet", "channels": [6, 12], "groups": 3}
RUNS: dict[str, dict[str, Any]] = {
    "values": {
        "model": {"name": "fno", "width": 6, "modes": 3, "depth": 2},
        "loss": {"name": "relative_l2"},
        "data": {"label": "y"},
    },
    "masks": {"model": UNET, "data": {"label": "mask"}, "task": {"name": "segmentation"}},
}


@pytest.fixture(scope="module")
def folder() -> Iterator[Path]:
    """A data set of fields, in a folder that all ranks see."""
    from mpidl.comm.context import init

    context = init()
    made = Path(context.on_root(tempfile.mkdtemp, "making a folder", str))
    source = Source(
        SAMPLES,
        lambda low, high: {name: array[low:high] for name, array in FIELDS.items()},
        {"x": {"role": "feature"}, "y": {"role": "label"}, "mask": {"role": "label"}},
    )
    write_dataset(source, made / "data", WriteOptions(2), context, lambda count: None)
    yield made
    context.barrier()
    if context.is_root:
        shutil.rmtree(made)


def train(context: Any, folder: Path, name: str, output: str, rows: int, **parallel: int) -> Any:
    """The last evaluation of a short run, in which each rank reads so many rows of a sample."""
    tree = RUNS[name] | {
        "data": RUNS[name]["data"] | {"train": f"{folder}/data", "test": f"{folder}/data"},
        "train": {"max_steps": 2, "global_batch": 12, "output": f"{folder}/{name}-{output}"},
        "parallel": parallel,
    }
    trainer = Trainer(build_config(tree, "test"), context, observers=[])
    trainer.prepare(overwrite=True)
    try:
        quality = trainer.run().quality
        read = trainer.parts.data.test.read([(0, 1), (3, 5)])
        assert {array.shape[:2] for array in read.values()} == {(3, rows)}
        return quality
    finally:
        trainer.close()


def check_alike(found: Evaluation, wanted: Evaluation) -> None:
    assert found.samples == wanted.samples
    assert found.loss == pytest.approx(wanted.loss, rel=1e-5)
    assert found.metrics == pytest.approx(wanted.metrics, abs=1e-3)  # classes that are ties


@pytest.mark.ci("values")
@pytest.mark.slow
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("name", RUNS)
def test_each_rank_reads_and_compares_its_own_rows(context: Any, folder: Path, name: str) -> None:
    whole = train(context, folder, name, "whole", ROWS)
    size = context.size
    check_alike(train(context, folder, name, "parts", ROWS // size, sequence=size), whole)
    if size == 4:
        mixed = train(context, folder, name, "mixed", ROWS // 2, sequence=2, pipeline=2)
        check_alike(mixed, whole)


def held() -> tuple[int, int]:
    """Areas of memory that groups of ranks share, and the number that a new communicator gets."""
    new = mpi.load().COMM_SELF.Dup()
    number = new.py2f()
    new.Free()
    return Path("/proc/self/maps").read_text().count("/mpidl-"), number


@pytest.mark.ci
@pytest.mark.ranks(2, 3)
def test_a_group_goes_on_after_errors_and_reloads(
    context: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    train(context, folder, "values", "run", ROWS)
    run, arrays = folder / "values-run", {"x": FIELDS["x"]}
    wanted = Predictor(run, alone(context)).outputs(arrays)
    gc.collect()
    before, _ = held()
    group = ModelGroup(context, ParallelConfig(sequence=context.size))
    let_fail(monkeypatch, context.rank, 0, context.size - 1)
    if not group.is_lead:
        group.follow()
    else:
        try:
            predictor, after = group.open(run), set()
            for _ in range(2):
                with pytest.raises(MpidlError, match="memory"):
                    predictor.outputs(arrays)
            for _ in range(3):
                np.testing.assert_allclose(predictor.outputs(arrays), wanted, atol=1e-5)
                group.close(predictor)
                predictor = group.open(run)
                after.add(held())
            assert len(after) == 1
        finally:
            group.end()
    assert held()[0] <= before


def let_fail(monkeypatch: pytest.MonkeyPatch, rank: int, *failing: int) -> None:
    """Let one rank after the other have no memory for samples."""
    turns, features = iter(failing), Inputs.features

    def run_out(self: Inputs, arrays: Any) -> Any:
        if next(turns, None) == rank:
            raise MemoryError
        return features(self, arrays)

    monkeypatch.setattr(Inputs, "features", run_out)
