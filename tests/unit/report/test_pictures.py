"""The pictures of a report show the model's predictions beside the truth."""

import base64
import io
import re
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.report.stored import PICTURES
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    page,
    shard_arrays,
    train,
    write_weather,
)

pytestmark = pytest.mark.ci

SPLITS = "--split 0.7,0.3 --split-names train,validation --out data"
ATTACK = "<img src=x onerror=$a$>"


def pictures():
    return PICTURES.read(Path("run"))


def test_maps_have_their_values_and_coordinates():
    image = pytest.importorskip("PIL.Image")
    data = write_weather("weather.nc", np.random.default_rng(0), name=ATTACK)
    names = f"--feature '{ATTACK}' --label '{ATTACK}' --feature p --label p"
    command(f"shard weather.nc {names} --frames 2 --ahead 1 --missing mean {SPLITS}")
    fields = {"feature": [f"{ATTACK}_past", "p_past"], "label": [ATTACK, "p"]}
    train(model={"name": "fno", "size": "tiny", "modes": 2}, data=fields)
    assert len(pictures().maps) == 4
    maps = pictures().maps[1]
    assert "level=500 (K)" in maps.title
    time = re.search(r"2020-[-\d]+( [:\d]+)?", maps.title)[0]
    true = data[ATTACK].sel(time=np.datetime64(time), level=500, lat=maps.y.values)
    np.testing.assert_array_equal(maps.true, true)
    assert maps.y.values[0] == 45 and maps.x.label == "lon (degrees_east)"
    prediction, truth, error = maps.panels()
    assert (prediction.low, prediction.high, error.low) == (truth.low, truth.high, -error.high)
    text = page()
    assert ATTACK not in text and "onerror" in text
    assert text.index("Result") < text.index("<image") < text.index("learning rate</b>")
    assert "<th>rmse</th>" not in text
    png = base64.b64decode(re.findall(r"base64,([^\"]+)", text)[8])
    codes = np.array(image.open(io.BytesIO(png)))
    np.testing.assert_array_equal(codes == 255, np.isnan(true))
    assert np.corrcoef(codes[codes < 255], true.to_numpy()[codes < 255])[0, 1] > 0.999


def test_a_volume_shows_its_middle_slice_in_a_small_page():
    x = np.random.default_rng(0).normal(size=(6, 3, 420, 12, 1)).astype("f4")
    shard_arrays({"x": x, "y": x}, 4, "--channels-last")
    train(model={"name": "mlp", "hidden": [2]}, train={"global_batch": 4})
    np.testing.assert_array_equal(pictures().maps[-1].true, x[5, 1, ::3, :, 0])
    assert len(page()) < 3e6


def test_a_series_is_drawn_over_time_and_against_the_truth():
    level = np.sin(np.arange(100) / 9).round(4)
    days = np.datetime64("2021-03-01") + np.arange(100)
    rows = "".join(f"{day},{value}\n" for day, value in zip(days, level, strict=True))
    Path("tide.csv").write_text("date,level\n" + rows)
    command(f"shard tide.csv --label level --frames 4 --ahead 1 {SPLITS}")
    train()
    series, scatter = pictures().charts
    truth, prediction, persistence = series.lines
    count = len(truth.y)
    np.testing.assert_allclose(truth.y, level[-count:], atol=1e-6)
    np.testing.assert_allclose(persistence.y, level[-count - 1 : -1], atol=1e-6)
    assert any(f">{day}<" in page() for day in days[-count:])
    predicted = mpidl.load("run").predict("data/validation")
    np.testing.assert_allclose(prediction.y, predicted, rtol=1e-6)
    assert dict(zip(truth.y, prediction.y, strict=True)) == dict(
        zip(scatter.lines[0].x, scatter.lines[0].y, strict=True)
    )


def test_a_rollout_shows_its_error_by_lead_time():
    u = np.random.default_rng(0).normal(size=(20, 5, 16)).astype("f4")
    shard_arrays({"u": u}, 16)
    result, _ = train(model={"name": "fno", "size": "tiny"}, task={"name": "rollout"})
    lines = {line.name: line.y for line in pictures().charts[0].lines}
    assert list(lines["model"]) == result.quality.details["rmse_by_frame"]
    assert len(lines["persistence"]) == 4
    np.testing.assert_array_equal(pictures().maps[0].true, u[16, :0:-1])


@pytest.mark.slow
@pytest.mark.parametrize("task", ["regression", "segmentation"])
def test_evaluate_plots_the_same(task, monkeypatch):
    pytest.importorskip("matplotlib")
    from mpidl.report import plot

    x = np.random.default_rng(0).normal(size=(20, 16, 16, 1)).astype("f4")
    shard_arrays({"x": x, "y": x if task == "regression" else (x[..., 0] > 0).astype("u1")}, 19)
    train(model={"name": "unet", "size": "tiny"}, task={"name": task})
    drawn, draw = [], plot.plot_pictures
    monkeypatch.setattr(plot, "plot_pictures", lambda *args: (drawn.append(args[0]), draw(*args)))
    command("evaluate run --plot p.png")
    np.testing.assert_allclose(drawn[0].maps[0].predicted, pictures().maps[0].predicted, atol=1e-5)
    assert Path("p.png").stat().st_size > 1000
