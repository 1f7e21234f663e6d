"""Weighted losses and the parameters of a loss on several ranks, of which some have no samples."""

from pathlib import Path

import numpy as np
import pytest

from tests.unit.train.modules.runs import train

pytest.importorskip("torch")
from tests.unit.train.modules import plain

pytestmark = [pytest.mark.mpi, pytest.mark.slow]
SYNC = {"allreduce": {"overlap": "layers", "bucket_mib": 5e-5}} | {
    f"zero{stage}": {"strategy": "zero", "stage": stage, "bucket_mib": 5e-5} for stage in (1, 2, 3)
}


@pytest.fixture
def shared_path(tmp_path, context):
    return Path(context.bcast_object(str(tmp_path), str))


@pytest.mark.ci("Balanced-zero3")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize(
    ("name", "sync"),
    [*(("Balanced", sync) for sync in SYNC), ("ignoring", "zero3"), ("summed", "allreduce")],
)
def test_ranks_equal_pytorch_on_whole_batches(shared_path, context, name, sync):
    plain.assert_equals_pytorch(shared_path, context, name, sync=SYNC[sync])


@pytest.mark.parametrize("sync", ["allreduce", "zero3"])
def test_a_resumed_built_in_model_has_the_bits_of_one_rank(shared_path, context, sync):
    sections = plain.settings(shared_path, context, "Balanced") | {"model": {"name": "mlp"}}
    sections["train"]["micro_batches"] = 2  # ZeRO 3 sums over the ranks in each micro-batch
    alone = train(shared_path / f"alone{context.rank}", context.alone(), **sections)
    sections["sync"] = SYNC[sync]
    train(
        shared_path / "run", context, **sections | {"train": sections["train"] | {"max_steps": 2}}
    )
    resumed = train(shared_path / "run", context, resume=True, **sections)
    np.testing.assert_equal(plain.parameters_of(resumed), plain.parameters_of(alone))
