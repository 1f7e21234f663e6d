"""`mpidl export --loadable`: a built solver takes the weights of another export."""

import ctypes
import shutil
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.cli.main import main
from tests.support.inference.exported import FORTRAN, build
from tests.support.inference.exported_grids import load_library, predict_domain, read_constant
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)

pytestmark = pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")
FORTRAN_MAIN = """
program main
  use net_mod
  implicit none
  character :: content(NET_WEIGHTS_BYTES)
  character(40) :: path = "other.weights"
  real(8) :: y(NET_OUTPUTS)
  open (10, file="net.weights", access="stream")
  read (10) content
  if (net_load("absent") /= NET_UNREADABLE) error stop
  if (net_load_memory(content(:30)) /= NET_DAMAGED) error stop
  if (net_load(path) /= 0) error stop
  call net_predict(1, [1d0, 2d0, 3d0], y)
  print *, y, net_training_max(1)
  if (net_load_memory(content) /= 0) error stop
  call net_predict(1, [1d0, 2d0, 3d0], y)
  print *, y, net_training_max(1)
end program
"""


def export(name, layers, seed=None, shape=(3,), inputs="x"):
    """Export a model, which without a seed has the equal biases of a new one."""
    model = nn.Model(layers, shape, mpidl.create_ops("numpy"), dtype="float64")
    model.parameters.initialize(0)
    if seed is not None:
        rng = np.random.default_rng(seed)
        model.parameters.values += rng.normal(0, 0.1, model.parameters.values.shape)
        model.parameters.state += 0.3
    scaling = mpidl.Normalization(model, {inputs: (seed or 0, 2)}, {"y": (1, 1 + (seed or 0))})
    mpidl.save_model(f"{name}.h5", model, scaling)
    command(f"export {name}.h5 {name}.c --loadable")
    return mpidl.load_model(f"{name}.h5", "numpy")


def make_layers(units=4, activation="tanh"):
    return [nn.Dense(units, activation=activation), nn.BatchNorm(), nn.Dense(4), nn.Dense(2)]


def differentiate(library, x):
    y, jacobian = np.zeros((len(x), 2)), np.zeros((len(x), 2, 3))
    library.net_jacobian(len(x), x.ctypes, y.ctypes, jacobian.ctypes)
    return y, jacobian


def load_memory(library, content):
    return library.net_load_memory(bytes(content), ctypes.c_size_t(len(content)))


def test_other_weights_and_damaged_files(rng):
    first, second = export("net", make_layers()), export("other", make_layers(), 1)
    library, x = load_library("cc -std=c99"), rng.normal(size=(7, 3))
    content = Path("other.weights").read_bytes()
    assert len(content) == read_constant("WEIGHTS_BYTES")
    before = differentiate(library, x)[0]
    np.testing.assert_allclose(before, first(x), atol=1e-12)

    for index in range(len(content)):
        damaged = bytearray(content)
        damaged[index] ^= 1 << index % 8
        assert load_memory(library, damaged) and load_memory(library, content[:index])
    Path("long.weights").write_bytes(content + b"\0")
    assert library.net_load(b"long.weights") == read_constant("DAMAGED")
    assert library.net_load(b"absent") == library.net_load(b".") == read_constant("UNREADABLE")
    np.testing.assert_array_equal(differentiate(library, x)[0], before)

    assert library.net_load(b"other.weights") == 0
    y, jacobian = differentiate(library, x)
    np.testing.assert_allclose(y, second(x), atol=1e-12)
    np.testing.assert_allclose(jacobian, second.jacobian(x), atol=1e-12)
    assert load_memory(library, Path("net.weights").read_bytes()) == 0
    np.testing.assert_array_equal(differentiate(library, x)[0], before)


@pytest.mark.ci
def test_another_architecture_is_refused_even_with_the_same_size():
    export("net", make_layers())
    export("wider", make_layers(units=5))
    export("smooth", make_layers(activation="silu"))
    export("renamed", make_layers(), inputs="z")
    library = load_library("cc")
    for name in "wider", "smooth", "renamed":
        assert library.net_load(f"{name}.weights".encode()) == read_constant("OTHER_ARCHITECTURE")


@pytest.mark.ci
def test_a_local_model(rng):
    def make(mode):
        return [nn.Conv2D(4, 3, relu=True, pad_mode=mode), nn.Conv2D(2, 3, pad_mode=mode)]

    export("net", make("circular"), shape=(4, 4, 3))
    export("walls", make("zeros"), shape=(4, 4, 3))
    other = export("other", make("circular"), 1, shape=(5, 9, 3))
    library, x = load_library(), rng.normal(size=(1, 5, 9, 3))
    assert library.net_load(b"walls.weights") == read_constant("OTHER_ARCHITECTURE")
    assert library.net_load(b"other.weights") == 0
    np.testing.assert_allclose(predict_domain(library, x[0]), other(x)[0], atol=1e-12)
    if shutil.which("gfortran"):
        for stem in "c", "n" * 40:
            command(f"export net.h5 {stem}.c --loadable")
            build(f"{FORTRAN} -c {stem}_mod.f90")


@pytest.mark.ci
@pytest.mark.needs("compilers")
def test_fortran_gets_the_ranges_and_limits_of_another_run(rng):
    expected = []
    for name, scale, task in ("other", 10, {"limits": {"y": {"max": -7}}}), ("net", 1, {}):
        shutil.rmtree("data", ignore_errors=True)
        x = scale * rng.random((24, 3))
        shard_arrays({"x": x, "y": x[:, 0] - 20 * bool(task)}, 16)
        train(task=task, train={"output": name, "seed": scale})
        command(f"export {name} {name}.c --loadable")
        expected += [mpidl.load_model(name)(np.array([[1.0, 2, 3]])).item(), x[:16, 0].max()]
    Path("main.f90").write_text(FORTRAN_MAIN)
    build("cc -O2 -c net.c")
    build(f"{FORTRAN} -O2 net_mod.f90 main.f90 net.o -o main")
    actual = np.array(build("./main").split(), float)
    np.testing.assert_allclose(actual[::2], expected[::2], rtol=1e-5)
    np.testing.assert_allclose(actual[1::2], expected[1::2], rtol=0.02)


def test_the_four_files_are_replaced_together(capsys):
    export("net", [nn.Dense(2)])
    export("other", [nn.Dense(2)], 1)
    before = {path: path.read_bytes() for path in Path().glob("net*")}
    Path("net.weights.partial").mkdir()
    assert main(["export", "other.h5", "net.c", "--loadable", "--overwrite"]) == 1
    assert {path: path.read_bytes() for path in Path().glob("net*") if path.is_file()} == before
    Path("new.weights").write_text("mine")
    assert main(["export", "net.h5", "new.c", "--loadable"]) == 1
    assert main(["export", "net.h5", "new.safetensors", "--loadable"]) == 1
    assert Path("new.weights").read_text() == "mine" and "--loadable" in capsys.readouterr().err
