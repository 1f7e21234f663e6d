"""The forecast of docs/guide/data.md, on waves that travel east."""

import pytest

from tests.jobs.manual.pages import checks
from tests.support.requirements import needs_torch


@pytest.mark.slow
@needs_torch
@checks(
    "docs/guide/data.md",
    index="mpidl index 'era/*.nc'",
    net="class Net",
    config="[data]",
    commands="mpidl predict runs/weather",
    shown="shapes:",
)
@checks("docs/guide/data.md", data="import xarray")
def test_a_forecast_beats_its_baselines(terminal, data, index, net, config, commands, shown):
    xarray = pytest.importorskip("xarray")
    terminal.python(data)
    truth = xarray.load_dataarray(terminal.folder / "era/2021.nc", engine="h5netcdf")
    truth = truth.sel(level=[500, 850], lat=slice(60, -60))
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


@checks("docs/guide/data.md", data="from xarray import Dataset", reader="def columns(")
@checks("docs/guide/data.md", commands="--open readers.py", shown="168 samples", grid=".unstack()")
def test_columns_return_to_their_grid(terminal, data, reader, commands, shown, grid):
    xarray = pytest.importorskip("xarray")
    terminal.python(data)
    terminal.save("readers.py", reader)
    output = terminal.run(commands)
    terminal.assert_shown(shown, output)
    assert "warning" not in output
    assert "(5, 4, 6, 7)" in terminal.python(grid)
    truth = xarray.load_dataset(terminal.folder / "wrfout_3").QRAIN
    rain = xarray.load_dataset(terminal.folder / "rain.nc").value
    rain = rain.set_index(sample=["Time", "south_north", "west_east"]).unstack()
    assert abs(rain - truth).mean() < 0.2 * truth.std()
