"""The fields of a staggered grid reach the model like fields that share their axes."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.assembly.inputs import choose_task
from mpidl.cli.main import main
from mpidl.config import build_config
from mpidl.data import ShardWriter

SIZES = {"x": 9, "y": 10, "z": 4, "r": 11, "d": 8, "v": 2}  # by the first letter of an axis


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(folder, names, size=lambda name: SIZES[name[0]]):
    axes = dict(zip("uvp", map(str.split, names.split(", ")), strict=True))
    rng = np.random.default_rng(0)
    arrays = {key: rng.normal(size=(8, *map(size, axes[key]))) for key in axes}
    with ShardWriter(folder, labels="p") as writer:
        writer.describe(axes=axes)
        writer.append(arrays)
    return writer.manifest


def configure(staggered):
    data = {"train": "faces", "feature": ["u", "v"], "staggered_axes": staggered}
    return build_config({"data": data, "model": {"name": "fno"}}, "test")


@pytest.mark.parametrize(
    ("staggered", "centered"),
    [
        ("xf y, x yf, x y", "x y, x y, x y"),
        ("y xf, yf x, y x", "y x, y x, y x"),
        ("x y, xf yf, x yf", "x y, x y, x y"),
        ("xf y, yf x, y x", "x y, y x, y x"),
        ("x y, xwall y, y xwall", "x y, x y, y x"),
        ("x_face y_c, x_c y_face, x_c y_c", "x y, x y, x y"),
        ("variable xf y, x yf variable, x y", "variable x y, x y variable, x y"),
        ("xf, x, x", "x, x, x"),
        ("rf z, r zf, r z", "r z, r z, r z"),
        ("xf y z, x y zw, z y x", "x y z, x y z, z y x"),
        ("zt y xu, zw y x, zt y x", "zt y x, zt y x, zt y x"),
        ("depth y xf, depth yf x, depth y x", "depth y x, depth y x, depth y x"),
        ("depth xf, depth x, depth x", "depth x, depth x, depth x"),
        ("x xs, xs x, x xs", "x xother, xother x, x xother"),
    ],
)
def test_the_arrangement_is_that_of_a_centered_grid(staggered, centered):
    def arrange(manifest, is_staggered):
        spec = choose_task(manifest, configure(is_staggered)).spec
        return [(field.order, field.model_shape) for field in (*spec.features, *spec.target.fields)]

    manifest = write("faces", staggered)
    assert arrange(manifest, True) == arrange(write("centers", centered), False)


@pytest.mark.ci
@pytest.mark.parametrize(("data", "point"), [({"staggered_axes": False}, [5, 2]), ({}, [2, 5])])
def test_a_model_keeps_the_arrangement_of_its_run(data, point):
    write("faces", "xf y, x yf, x y", lambda name: 8)
    model = {"name": "fno", "width": 4, "depth": 1, "modes": 0, "stencil": 1}
    mpidl.fit("faces", model=model, epochs=1, data=data, output="run", verbose=False)
    mpidl.fit("faces", model=model, epochs=2, output="run", resume=True, verbose=False)
    model["weights"] = str(max(Path("run/checkpoints").glob("step-*.h5")))
    mpidl.fit("faces", model=model, epochs=1, output="tuned", verbose=False)
    weights = np.zeros((1, 8, 8))
    weights[0, 2, 5] = 1
    for run in ("run", "tuned"):
        gradient = mpidl.load_model(run).gradient(dict.fromkeys("uv", weights), weights)
        assert np.argwhere(gradient["u"][0]).tolist() == [point]


@pytest.mark.ci
def test_init_names_the_selection_for_faces_between_walls(capsys):
    write("faces", "xf y, x yf, x y", lambda name: SIZES[name[0]] + len(name))
    options = "--isel xf=:-1 --isel yf=:-1"
    assert main(["init", "faces"]) != 0
    assert options in capsys.readouterr().err
    assert main(f"index faces {options} --out cells".split()) == 0
    assert main(["init", "cells"]) == 0
