"""The same weather gives the same samples and forecasts, in any layout of its files.

GRID_LAYOUTS=300 runs the whole sweep.
"""

import os

import numpy as np
import pytest

xarray = pytest.importorskip("xarray")

from tests.support.data.gridded import (  # noqa: E402
    assert_same,
    command,
    flipped,
    in_temporary_folder,  # noqa: F401
    list_warnings,
    load,
    read_labeled,
    save,
    shuffled,
    train,
    weather,
)

FORECAST = "--feature t --label t --frames 2 --ahead 1"
LAYOUTS = int(os.environ.get("GRID_LAYOUTS", "8"))


def rearranged(array, rng):
    for name in ("level", "lat", "lon"):
        choice = rng.integers(4)
        if choice == 0:
            array = flipped(array, name)
        elif choice == 1:
            array = array.roll({name: int(rng.integers(1, 3))}, roll_coords=True)
    if rng.random() < 0.3:
        array = array.assign_coords(lat=array.lat.astype("f4"))
    return shuffled(array, rng) if rng.random() < 0.5 else array


def save_parts(array, prefix, suffix, rng, change):
    """Divide the steps among files; return the pattern of their names, and the first part."""
    cuts = np.sort(rng.choice(np.arange(1, 8), rng.integers(3), replace=False))
    parts = [change(array.isel(time=steps), rng) for steps in np.split(np.arange(8), cuts)]
    for number, part in enumerate(parts):
        save(f"{prefix}{number}.{suffix}", t=part)
    return f"'{prefix}?.{suffix}'", parts[0]


@pytest.mark.ci("0")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(LAYOUTS))
def test_any_layout_agrees_by_coordinate(seed, capfd):
    pytest.importorskip("torch")
    rng = np.random.default_rng(seed)
    original = weather(sizes=[(3, 3), (4, 4), (4, 6)][rng.integers(3)], seed=seed)
    if rng.random() < 0.3:
        original = shuffled(original, rng)
    suffix = rng.choice(["nc", "nc", "h5"])
    same, _ = save_parts(original, "same", suffix, rng, lambda array, rng: array)
    other, first = save_parts(original, "other", suffix, rng, rearranged)
    labels, _ = save_parts(-original, "label", suffix, rng, rearranged)
    name = rng.choice(["index", "shard"])
    command(f"{name} {same} {FORECAST} --out data")
    train(
        "net.py:Local", 'data.layout = "axes"; model.rank = 2; model.inputs = 6; model.outputs = 3'
    )
    command(f"predict run {same} --out same.nc")
    assert not list_warnings(capfd)
    expected = load("same.nc").value_t

    command(f"predict run {other} --out other.nc")
    actual = load("other.nc").value_t
    assert_same(actual, expected, 1e-5)
    for axis in ("level", "lat", "lon"):
        np.testing.assert_array_equal(actual[axis], first[axis])
    for each in ("index", "shard"):
        command(f"{each} {other} --label-files {labels} --feature t --label t --out {each}")
        features = read_labeled(each, "t")
        assert_same(features, original)
        np.testing.assert_array_equal(
            read_labeled(each, "t_label").transpose(*features.dims), -features
        )
    name = rng.choice(["index", "shard"])
    command(f"{name} {other} --like data --out like")
    np.testing.assert_array_equal(read_labeled("like", "t"), read_labeled("data", "t"))
    command(f"{name} {other} {FORECAST} --out apart")
    command("predict run apart --out apart.nc")
    assert_same(load("apart.nc").value_t, expected[:-1], 1e-5)
