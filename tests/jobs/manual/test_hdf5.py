"""The HDF5 files of docs/guide/data.md."""

import pytest

from mpidl.data.storage.hdf5 import h5py
from tests.jobs.manual.pages import checks


@pytest.mark.slow
@checks(
    "docs/guide/data.md",
    data="import h5py",
    commands="mpidl init data/runs",
    look="mpidl look runs.h5",
    listed="5 samples",
    index="mpidl index runs.h5",
    fields="u_past",
)
def test_a_forecast_of_simulations(terminal, data, commands, look, listed, index, fields):
    terminal.python(data)
    output = terminal.run(look)
    assert "mpidl index runs.h5" in output
    terminal.assert_shown(listed, output)
    terminal.assert_shown(fields, terminal.run(index))
    terminal.run(commands)
    with h5py.File(terminal.folder / "forecast.nc") as file:
        assert file["value"].shape == (5, 8, 8) and len(set(file["source_row"])) == 1
        assert file["source_step"][:].tolist() == [0, 1, 2, 3, 4]
