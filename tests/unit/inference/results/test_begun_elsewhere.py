"""A prediction that another version has begun ends with the names and columns of this one."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from msgspec import structs

xarray = pytest.importorskip("xarray")

from mpidl.data.schema.grid import NO_GRID, fit_grid  # noqa: E402
from mpidl.errors import DataError  # noqa: E402
from mpidl.inference.jobs.job import PredictionJob  # noqa: E402
from mpidl.inference.results.grids import OutputGrids  # noqa: E402
from tests.support.data.gridded import (  # noqa: E402
    command,
    in_temporary_folder,  # noqa: F401
    load,
    save,
    train,
)

pytestmark = pytest.mark.ci


def begin_with_other_names(line, monkeypatch, *, has_coordinates):
    """Leave an unfinished job whose dimensions are numbered."""
    read_sources = PredictionJob._read_sources

    def read_without_coordinates(*arguments):
        sources = read_sources(*arguments)
        return replace(sources, origins=structs.replace(sources.origins, sample_coordinates={}))

    def fail(*arguments):
        raise DataError("is interrupted", remedy="start it again")

    with monkeypatch.context() as other:
        other.setattr("mpidl.__version__", "0.8.0")
        other.setattr(OutputGrids, "describe", lambda self, name, shape: fit_grid(NO_GRID, shape))
        other.setattr(PredictionJob, "_publish", fail)
        if not has_coordinates:
            other.setattr(PredictionJob, "_read_sources", read_without_coordinates)
        command(line, 1)


@pytest.mark.parametrize(("suffix", "has_coordinates"), [("nc", True), ("csv", False)])
def test_the_output_equals_that_of_a_new_job(suffix, has_coordinates, monkeypatch, capfd):
    coordinates = {"level": [500, 850], "mach": ("case", np.linspace(0.1, 0.8, 8))}
    u = xarray.DataArray(np.random.default_rng(0).random((8, 2)), coordinates, ("case", "level"))
    save("a.nc", u=u, v=2 * u)
    command("shard a.nc --feature u --label v --out data")
    train("mlp", "optim.lr = 1e-4")
    line = f"predict run a.nc --ids source --out resumed.{suffix}"
    begin_with_other_names(line, monkeypatch, has_coordinates=has_coordinates)
    capfd.readouterr()
    command(line)
    assert "another version" in capfd.readouterr().err
    command(line.replace("resumed", "new"))
    if suffix == "nc":
        assert load("resumed.nc").value.dims == ("sample", "level")
        xarray.testing.assert_equal(load("resumed.nc"), load("new.nc"))
    else:
        assert "mach" in Path("new.csv").read_text()
        assert Path("resumed.csv").read_text() == Path("new.csv").read_text()
