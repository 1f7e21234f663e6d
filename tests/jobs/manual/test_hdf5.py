"""docs/how-to/hdf5.md."""

import numpy as np

from mpidl.data.storage.hdf5 import h5py
from tests.jobs.manual.pages import checks


@checks(
    "docs/how-to/hdf5.md",
    commands="mpidl init",
    look="mpidl look",
    listed="5 samples",
    index="mpidl index",
    fields="u_past",
)
def test_a_forecast_of_simulations(terminal, commands, look, listed, index, fields):
    with h5py.File(terminal.folder / "runs.h5", "w") as file:
        file["u"] = np.random.default_rng(0).random((5, 9, 8, 8), "f4")
    output = terminal.run(look)
    assert "mpidl index runs.h5" in output
    terminal.assert_shown(listed, output)
    terminal.assert_shown(fields, terminal.run(index))
    terminal.run(commands)
    with h5py.File(terminal.folder / "forecast.nc") as file:
        assert file["value"].shape == (5, 8, 8) and len(set(file["source_row"])) == 1
        assert file["source_step"][:].tolist() == [0, 1, 2, 3, 4]
