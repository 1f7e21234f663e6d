"""The C export of local convolutional networks, beside PyTorch and `load_model`."""

import linecache
import subprocess
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.cli.main import main
from mpidl.inference.export.c import exporter, stages
from mpidl.models.weights.module import refresh_module
from tests.support.inference.exported import FORTRAN, build
from tests.support.inference.exported_grids import (
    add_halo,
    cut_in_four,
    load_library,
    predict_domain,
    predict_from_fortran,
    predict_subdomains,
    read_constant,
)
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
    write_weather,
)

torch = pytest.importorskip("torch")

from tests.support.inference import local_networks  # noqa: E402
from tests.support.inference.local_networks import INPUTS, OUTPUTS  # noqa: E402

pytestmark = [pytest.mark.needs("compilers"), pytest.mark.ci]
COMPILERS = (
    "gcc -std=c99 -O2",
    "clang -O2",
    "g++ -std=c++11 -O1 -DMPIDL_NO_VECTORS",
    "gcc -O3 -march=native",
    "gcc -O0",
)
SANITIZE = "-fsanitize=address,undefined -fno-sanitize-recover=all"


def save(layers, shape, dtype="float64", seed=0):
    model = nn.Model(layers, shape, mpidl.create_ops("numpy"), dtype=dtype)
    model.parameters.initialize(seed)
    model.parameters.values += np.random.default_rng(seed).normal(
        0, 0.02, model.parameters.values.shape
    )
    model.parameters.state += 0.3
    x, y = ((np.arange(n), 1 + np.arange(n)) for n in (shape[-1], model.output_shape[-1]))
    mpidl.save_model("model.h5", model, mpidl.Normalization(model, {"x": x}, {"y": y}))
    return model, (*x, *y)


def train_module(code, inputs, y, **model):
    roles = "".join(f"--feature {name} " for name in inputs)
    shard_arrays(inputs | {"y": y}, 8, f"{roles} --label y")
    Path("net.py").write_text(code)
    linecache.clearcache()  # it may hold the net.py of an earlier test
    layout = {"layout": "series"} if y.ndim == 3 else {}
    model |= {"name": "net.py:Net", "kernels": "pytorch"}
    train(model=model, train={"precision": "float64"}, optim={"lr": 0.02}, data=layout)
    return mpidl.load_model("run", "numpy")


def draw_network(seed, rng):
    """Export a network; return its PyTorch function of raw fields, its periodic axes and trim."""
    drawer = local_networks.Drawer(seed)
    grid = (10, 9, 8)[: drawer.axes]
    if seed % 5 < 2:
        model, scales = save(local_networks.draw_layers(drawer), (*grid, INPUTS), seed=seed)
        command("export model.h5 net.c")
        trim = 0

        def run(x):
            for layer in model.layers:
                x = local_networks.run_layer(layer, x)
            return x
    else:
        trim = local_networks.LocalModule(seed).trim
        x = rng.normal(2, 3, (12, *grid, INPUTS))
        y = rng.normal(-1, 2, (12, *(n - 2 * trim for n in grid), OUTPUTS))
        code = Path(local_networks.__file__).read_text()
        code += f"\ndef Net(): return LocalModule({seed}).double()"
        loaded = train_module(code, {"x": x}, y)
        command("export run net.c")
        module, spec = refresh_module(loaded.model).eval(), loaded._units.spec
        fields = *spec.features, *spec.target.fields
        scales = [np.array(each) for field in fields for each in (field.mean, field.std)]

        def run(x):
            return module(x) if x.dim() == 3 else module(x.movedim(-1, 1)).movedim(1, -1)

    def predict(x):
        with torch.no_grad():
            y = run(torch.tensor((x - scales[0]) / scales[1])[None])[0]
        return y.numpy() * scales[3] + scales[2]

    return predict, drawer.is_periodic, trim


@pytest.mark.ci("0", "1", "2", "7")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_generated_networks(seed, monkeypatch):
    rng = np.random.default_rng(seed)
    if seed % 2:  # tiles that are smaller than the field
        monkeypatch.setattr(stages, "MIN_TILE", 6 * (1 + seed % 4))
        monkeypatch.setattr(stages, "TILE_HALOS", 0)
    predict, is_periodic, trim = draw_network(seed, rng)
    size = rng.integers(8, (400, 50, 22)[seed % 3], len(is_periodic))
    x = rng.normal(2, 3, (*size, INPUTS))
    expected = predict(x)
    library = load_library(COMPILERS[seed // 3 % len(COMPILERS)])
    whole = predict_domain(library, x, trim)
    np.testing.assert_allclose(whole, expected, rtol=0, atol=1e-12 * abs(expected).max())
    padded = add_halo(x, is_periodic, read_constant("HALO") - trim)
    boxes = cut_in_four(whole.shape[:-1], rng)
    assert len(boxes) == 4
    results = [predict_subdomains(library, padded, boxes)]
    results += predict_from_fortran(padded, boxes, trim)
    if seed % 4 == 3:
        build(f"gcc -O1 {SANITIZE} -c net.c")
        results += predict_from_fortran(padded, boxes, trim, SANITIZE)
    for actual in results:
        np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-12 * abs(expected).max())
    for actual in results[:3]:  # with the same object file
        np.testing.assert_array_equal(actual, whole)


def refuse(capsys, source="model.h5"):
    capsys.readouterr()
    assert main(["export", source, "net.c"]) == 1
    assert not Path("net.c").exists()
    return " ".join(capsys.readouterr().err.split())


def test_float32_at_each_size(rng, monkeypatch):
    monkeypatch.setattr(exporter, "MAX_VERIFIED_POINTS", 9)
    layers = [nn.Conv2D(20, 3), nn.Activation("gelu"), nn.Conv2D(OUTPUTS, (1, 5))]
    model, scales = save(layers, (4, 5, INPUTS), "float32")
    command("export model.h5 net.c --input-dtype float32")
    assert "a halo of 1, zeros padding\n *   1. an axis of 5 points: a halo of 3" in read_header()
    library = load_library()
    for size in (1, 1), (2, 5), (7, 6), (3, 300):
        x = rng.standard_normal((*size, INPUTS), np.float32)
        y = torch.tensor((x - scales[0]) / scales[1], dtype=torch.float32)[None]
        for layer in model.layers:
            y = local_networks.run_layer(layer, y)
        expected = y[0].numpy() * scales[3] + scales[2]
        np.testing.assert_allclose(predict_domain(library, x), expected, atol=1e-5)
    undefined = set(build("nm --undefined-only --format=just-symbols net.o").split())
    assert undefined <= {"memcpy", "memset", "__stack_chk_fail", "_GLOBAL_OFFSET_TABLE_"}


def read_header():
    return Path("net.h").read_text()


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("net_predict_subdomain(x(:8, :), y, [1], [9])", "at least [2]"),
        ("net_predict_subdomain(x, y, [5], [9])", "within the domain"),
        ("net_predict_domain(x, y)", "exactly [0]"),
        ("net_predict_domain(x(:6, :), y, order=[2, 1])", "3 variable(s)"),
        ("net_predict_domain(x(:6, :), y, order=[1, 1])", "each dimension"),
    ],
)
def test_fortran_stops_at_wrong_shapes(call, message):
    save([nn.Conv1D(OUTPUTS, 5)], (6, INPUTS))
    command("export model.h5 net.c")
    Path("main.f90").write_text(f"use net_mod\nreal(8) :: x(10, 3) = 0, y(6, 2)\ncall {call}\nend")
    build("cc -c net.c")
    build(f"{FORTRAN} -fdefault-integer-8 net_mod.f90 main.f90 net.o -o main")
    done = subprocess.run("./main", capture_output=True, text=True)
    assert done.returncode and message in done.stderr


def test_init_with_a_land_mask_levels_limits_and_tiles(rng):
    data = write_weather("a.nc", rng)
    data["rain"] = np.exp(3 * (data.p - data.p.mean()) / data.p.std())
    data["nu"] = "time", rng.random(24)
    data.to_netcdf("b.nc")
    roles = "--feature t --feature p --feature nu --label rain"
    command(f"shard b.nc --dim time {roles} --missing mean --split 0.8,0.2 --out data")
    command("init data --halo 2")
    settings = 'data.log=["rain"]', "task.limits.rain.max=100", "task.linear_path=true"
    settings += "train.epochs=2", "train.output=run", 'model.pad_mode=["reflect","circular"]'
    assert (
        main(["train", "run.toml", "--set=data.tile=[8,12]", *(f"--set={s}" for s in settings)])
        == 0
    )
    command("export run net.c")
    assert '"lon" of 12 points: a halo of 2, periodic' in read_header()
    assert [read_constant(f"IN_{name}") for name in ("T_2", "P", "NU")] == [2, 3, 4]
    fields = {name: data[name].to_numpy()[:1] for name in ("t", "p", "nu")}
    fields["t"] = np.moveaxis(fields["t"], 1, -1)
    x = np.dstack([fields["t"][0], fields["p"][0], np.full((10, 12), fields["nu"])])
    actual = predict_domain(load_library("gcc -O2 -ffast-math"), x)
    assert np.isnan(x).any() and "at most 100" in read_header()
    np.testing.assert_allclose(actual[..., 0], mpidl.load_model("run")(fields)[0], rtol=1e-3)


def test_a_rollout_takes_one_step(rng):
    arrays = {name: rng.normal(3, 2, (12, 5, 9, 2)) for name in ("u", "wind")}
    shard_arrays(arrays, 8, "--feature u --feature wind")
    model = {"name": "fno", "modes": 0, "stencil": 3, "depth": 2, "width": 4, "coordinates": False}
    task = {"name": "rollout", "history": 2, "forcings": ["wind"], "dimensions": 1}
    train(model=model, task=task | {"predict_change": True}, optim={"lr": 0.01})
    command("export run net.c")
    assert [read_constant(name) for name in ("IN_U_1_0", "IN_WIND_1", "OUT_U_1")] == [2, 5, 1]
    x = np.concatenate([*arrays["u"][0, :2], arrays["wind"][0, 2]], -1)
    expected = mpidl.Predictor("run").predict({name: a[:1] for name, a in arrays.items()})
    np.testing.assert_allclose(
        predict_domain(load_library(), x), expected["value"][0, 0], atol=1e-4
    )


def test_a_segmentation_gives_probabilities(rng):
    x = rng.normal(size=(12, 6, 7, 2)).astype("f4")
    shard_arrays({"x": x, "y": rng.integers(0, 3, (12, 6, 7))}, 8, "--feature x --label y")
    command("init data --halo 0")
    command("train run.toml --set train.epochs=1 --set train.output=run")
    command("export run net.c")
    expected = mpidl.load_model("run")(x[:1])[0]
    np.testing.assert_allclose(
        predict_domain(load_library(), np.float64(x[0])), expected, atol=1e-5
    )


MODULE = """
import torch
from torch.nn import functional as F

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.conv, self.norm = torch.nn.Conv2d(2, 2, 3, padding=1), torch.nn.GroupNorm(1, 2)
        self.double()

    def forward(self, {}):
        return {}
"""


@pytest.mark.ci("two inputs")
@pytest.mark.slow
@pytest.mark.parametrize(
    "result",
    [
        pytest.param("self.conv(torch.cat([u * v, v], 1)) - u", id="two inputs"),
        "self.conv(torch.cat([u - v, torch.ones_like(v)], 1)) / (1 + (u * u).sum(1, True))",
        "F.conv2d(torch.cat([u, v], 1), self.conv.weight, padding='same', dilation=7)",
        "F.conv2d(F.pad(torch.cat([v, u], 1), [8] * 4, 'reflect'), self.conv.weight, dilation=8)",
        "F.conv2d(F.pad(torch.cat([v, u], 1), [16, 0] * 2), self.conv.weight, dilation=8)",
        "self.conv(u * self.conv.bias[:, None, None]) * v",
    ],
)
def test_modules_with_two_inputs(result, rng):
    inputs = {name: rng.normal(size=(12, 10, 11)) for name in "uv"}
    y = rng.normal(size=(12, 10, 11, 2))
    loaded = train_module(MODULE.format("u, v", result), inputs, y)
    command("export run net.c")
    actual = predict_domain(load_library(), np.stack([x[0] for x in inputs.values()], -1))
    np.testing.assert_allclose(actual, loaded(inputs)[0], atol=1e-12)


@pytest.mark.ci("mean", "size")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("result", "cause"),
    [
        pytest.param("self.conv(x - x.mean((2, 3), True))", "different points", id="mean"),
        pytest.param("self.conv(x) / x.shape[-1]", "size of the grid", id="size"),
        ("self.norm(self.conv(x))", "different points"),
        ("self.conv(x).flip(2)", "different points"),
        ("self.conv(x).roll(1, 3)", "different points"),
        ("self.conv(x + torch.arange(x.shape[-1]))", "position"),
        ("self.conv(x) * torch.linspace(1, 2, 9)", "does not accept"),
        ("self.conv(F.conv2d(F.pad(x, [1] * 4, 'circular'), self.conv.weight))", "circular"),
        ("F.conv2d(F.pad(x, [1] * 4, value=1.0), self.conv.weight)", "position"),
        ("torch.fft.fft2(self.conv(x)).real", "complex"),
        ("F.max_pool2d(self.conv(x), 3, 1, 1)", "max_pool"),
    ],
)
def test_a_module_that_is_not_local_is_refused(result, cause, rng, capsys):
    x, y = rng.normal(size=(2, 12, 8, 9, 2))
    train_module(MODULE.format("x", result), {"x": x}, y)
    message = refuse(capsys, "run")
    assert cause in message and "--halo" in message


@pytest.mark.parametrize(
    ("layers", "cause"),
    [
        (lambda: [nn.Conv2D(2, 3), nn.SpectralConv(2, 2)], "SpectralConv"),
        (lambda: [nn.Coordinates(), nn.Conv2D(2, 3)], "Coordinates"),
        (lambda: [nn.Conv2D(2, 3), nn.GroupNorm(1)], "different points"),
        (lambda: [nn.Conv2D(2, 3, stride=2)], "stride 2"),
        (lambda: [nn.Conv2D(2, 3), nn.Permute(1, 0, 2)], "different points"),
        (lambda: [nn.Conv2D(600, 1), nn.Conv2D(2, 3, dilation=20)], "stack"),
    ],
)
def test_layers_that_are_not_local_are_refused(layers, cause, capsys):
    save(layers(), (8, 8, 2))
    message = refuse(capsys)
    assert cause in message and "--halo" in message and "ONNX" in message


@pytest.mark.parametrize(("halo", "grid"), [(1, (20,)), (7, (20,)), (12, (20, 18)), (2, (6, 5, 7))])
def test_the_remedy_gives_a_model_with_that_halo(halo, grid, rng):
    xarray = pytest.importorskip("xarray")
    axes = "sample", *"zyx"[-len(grid) :]
    xarray.Dataset({name: (axes, rng.normal(size=(80, *grid))) for name in "uq"}).to_netcdf("a.nc")
    command("shard a.nc --dim sample --feature u --label q --split 0.9,0.1 --out data")
    command(f"init data --halo {halo}")
    command("train run.toml --set train.epochs=1 --set train.output=run")
    command("export run net.c")
    assert (read_constant("HALO"), read_constant("AXES")) == (halo, len(grid))


def test_init_refuses_a_halo_without_a_grid(rng, capsys):
    shard_arrays({"x": rng.normal(size=(24, 3)), "y": rng.normal(size=24)}, 16)
    for options in "--halo 1", "--halo 1 --model mlp":
        assert main(f"init data {options}".split()) == 1
        assert "--halo" in capsys.readouterr().err
