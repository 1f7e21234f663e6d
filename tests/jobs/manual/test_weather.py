"""docs/how-to/weather.md, on waves that travel east."""

import numpy as np
import pytest

from tests.jobs.manual.pages import checks
from tests.support.requirements import needs_torch


def write_years(folder, xarray):
    folder.mkdir()
    days = np.arange("2020-10-01", "2021-08-01", 6, dtype="M8[h]")
    grid = {
        "time": days.astype("M8[ns]"),
        "level": [50, 500, 850],
        "lat": ("lat", np.linspace(80, -80, 9), {"units": "degrees_north"}),
        "lon": np.arange(12) * 30.0,
    }
    waves = np.random.default_rng(0).normal(size=(3, 9, 12))
    values = np.stack([np.roll(waves, step, axis=-1) for step in range(len(days))])
    values = np.array([[[210]], [[250]], [[280]]]) + values * [[[1]], [[3]], [[5]]]
    array = xarray.DataArray(values.astype("f4"), grid, list(grid), "t", {"units": "K"})
    for year in ("2020", "2021"):
        array.sel(time=year).to_netcdf(folder / f"{year}.nc", engine="h5netcdf")
    return array


@needs_torch
@checks(
    "docs/how-to/weather.md",
    index="mpidl index",
    net="class Net",
    config="[data]",
    commands="mpirun",
    shown="shapes:",
)
def test_a_forecast_beats_its_baselines(terminal, index, net, config, commands, shown):
    xarray = pytest.importorskip("xarray")
    truth = write_years(terminal.folder / "era", xarray).sel(level=[500, 850], lat=slice(60, -60))
    terminal.save("net.py", net)
    terminal.save("weather.toml", config)
    output = terminal.run(index) + terminal.run(commands)
    terminal.assert_shown(shown, output)
    assert "warning" not in output
    assert "model beats" in output
    path = terminal.folder / "forecast.nc"
    forecast = xarray.load_dataset(path, engine="h5netcdf", decode_timedelta=True).value_t
    assert forecast.dims == ("sample", "step", "level", "lat", "lon") and forecast.units == "K"
    expected = truth.sel(time=forecast.source_time[0] + forecast.step - forecast.step[0])
    errors = abs(forecast[0] - expected) / float(truth.std("time").mean())
    # Persistence errs by 1.1. The model cannot know what enters at the western edge in each step.
    assert errors[0].mean() < 0.2 and errors.mean() < 0.5
