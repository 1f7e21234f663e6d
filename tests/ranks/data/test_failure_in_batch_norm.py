"""An error on one rank while the others would wait for it in a synchronized batch norm."""

from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("torch")

from mpidl.data import Loader
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.errors import DataError
from tests.support.custom_runs import settings, start
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2)]


@pytest.fixture(params=["numpy", "device"])
def backend(request, torch_backend):
    return {"name": torch_backend if request.param == "device" else "numpy"}


@pytest.mark.core("numpy")
@pytest.mark.slow
def test_a_failed_read_of_a_stored_dataset_reaches_every_rank(
    context, tmp_path, monkeypatch, backend
):
    monkeypatch.chdir(context.bcast_object(str(tmp_path), str))
    images = np.random.default_rng(0).random((32, 3, 4, 2), np.float32)
    source = source_from_arrays({"x": images, "y": np.arange(32) % 3}, "images")
    write_dataset(source, Path("data"), WriteOptions(shards=2), context, lambda count: None)
    tree = settings("run", model="Convolution", data={"train": "data"}, backend=backend)
    trainer = start(tree, context)
    assert trainer.parts.step.lag == (backend["name"] != "numpy")
    assert trainer.parts.step.waits_in_passes
    read_epoch = Loader.epoch

    def fail_after_one_batch(loader, epoch, first_step):
        yield next(read_epoch(loader, epoch, first_step))
        raise DataError("bad block")

    if context.rank == 1:
        monkeypatch.setattr(Loader, "epoch", fail_after_one_batch)
    with raises(DataError, match="bad block") as caught:
        trainer.run()
    trainer.close()
    assert caught.value.agreed and trainer.position.step == (3 if trainer.parts.step.lag else 1)
