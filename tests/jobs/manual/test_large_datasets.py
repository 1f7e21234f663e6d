"""docs/reference/large-datasets.md."""

import numpy as np
import pytest

from mpidl.data.storage.hdf5 import h5py
from tests.jobs.manual.pages import checks
from tests.support.jobs.small_run import write

PAGE = "docs/reference/large-datasets.md"


@pytest.mark.slow
@checks(PAGE, index="--frames", script="import ShardDataset")
def test_a_forecast_in_place(terminal, index, script):
    pytest.importorskip("torch")
    for number, steps in enumerate(np.arange(8200, dtype="i2").reshape(2, -1, 1, 1)):
        with h5py.File(terminal.folder / f"era5-{number}.nc", "w") as file:
            file["t2m"] = np.tile(steps, (3, 8))  # a short last axis must not be taken for channels
            file["t2m"].attrs["scale_factor"] = 0.5
            file["time"] = steps.ravel()
            file["time"].make_scale("time")
            file["t2m"].dims[0].attach_scale(file["time"])
    assert "7,993 samples" in terminal.run(index)
    check = "assert (batch['t2m'] - batch['t2m_past'][:, 1] == 3).all()"
    terminal.python(script, f"{check} and past.shape[1:] == (2, 3, 8)")
    terminal.prepare(
        "init data --out run.toml",
        "train run.toml --set train.epochs=1 --set train.output=runs/run",
    )
    assert terminal.prepare("evaluate runs/run --data era5-1.nc")["samples"] == 4093


@pytest.mark.slow
@checks(PAGE, recipe="resized_crop")
def test_the_imagenet_recipe(terminal, recipe):
    images = np.random.default_rng(0).integers(0, 256, (4, 256, 256, 3), np.uint8)
    write(terminal.folder / "images", {"image": images, "label": np.arange(4) % 2})
    terminal.save(
        "run.toml",
        'data = { train = "images", validation = "images" }',
        'model = { name = "resnet18", width = 4 }',
        "train = { epochs = 1, global_batch = 4 }",
        recipe,
    )
    assert "validation accuracy" in terminal.run_pooled("mpidl train run.toml")
