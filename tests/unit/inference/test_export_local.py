"""The C export of local convolutional networks, beside PyTorch and `load_model`."""

import linecache
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.cli.main import main
from mpidl.inference.export.c import stages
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
        code = f"{Path(local_networks.__file__).read_text()}\ndef Net(): return LocalModule({seed}).double()"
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
