"""A load verifies the state that a save drops. A save names large data, and keeps no array."""

import weakref
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.assembly.handbuilt import disclosure
from mpidl.errors import CheckpointError, ConfigError
from tests.support.raising import raises


class Custom(nn.Identity):
    def __init__(self, data=None):
        self.function = np.tanh
        self.basis = np.ones(2)
        self._mean = None
        self._statistics = {}

    def forward(self, x, *, train):
        self._input = x
        return x, lambda dy: dy


def build(layer):
    return nn.Model([nn.Sequential([layer]), nn.Dense(1)], (2,), mpidl.create_ops("numpy"))


def save_twice(model, folder, capsys):
    model.forward(np.ones((1, 2), np.float32))
    for _ in range(2):
        mpidl.save_model(folder / "model.h5", model)
    return [line for line in capsys.readouterr().err.splitlines() if "warning" in line]


@pytest.mark.parametrize(
    ("name", "value"),
    [("function", np.sin), ("basis", deque([1])), ("_mean", 3.0), ("_statistics", {"count": 2})],
)
def test_dropped_state_stops_the_load_but_not_the_save(name, value, tmp_path, capsys, monkeypatch):
    model = build(layer := Custom())
    assert not save_twice(model, tmp_path, capsys)
    mpidl.load_model(tmp_path / "model.h5", layers=[Custom])
    setattr(layer, name, value)
    assert not save_twice(model, tmp_path, capsys)
    with raises(CheckpointError, match=name):
        mpidl.load_model(tmp_path / "model.h5", layers=[Custom])
    monkeypatch.setenv("MPIDL_ACCEPT_FILES", "1")
    mpidl.load_model(tmp_path / "model.h5", layers=[Custom])


class Scaled(nn.Identity):
    def __init__(self, seed):
        self._last = None
        self.noise = np.random.default_rng(0)
        self.table = SimpleNamespace(scale=np.random.default_rng(seed).random(2), name="a")

    def forward(self, x, *, train):
        self.noise.random()
        self._last = x
        return x * self.table.scale.astype(x.dtype), lambda dy: dy


def test_an_object_must_be_rebuilt_with_equal_values(tmp_path, capsys):
    (warning,) = save_twice(model := build(Scaled(3)), tmp_path, capsys)
    assert "without _last," in warning
    loaded = mpidl.load_model(tmp_path / "model.h5", layers=[Scaled])
    x = np.ones((1, 2), np.float32)
    np.testing.assert_allclose(loaded(x), model.forward(x)[0], 1e-6)
    save_twice(build(Scaled(None)), tmp_path, capsys)
    with raises(CheckpointError, match="table"):
        mpidl.load_model(tmp_path / "model.h5", layers=[Scaled])


@pytest.mark.parametrize("count", [3, 5])
def test_large_arguments_are_summed_and_named_once(count, tmp_path, capsys):
    model = build(Custom({"runs": [np.ones(1 << 15)] * count}))
    warnings = save_twice(model, tmp_path, capsys)
    assert ["'data'" in line for line in warnings] == [True] * (count > 4)


@pytest.mark.parametrize("wrap", [lambda array: array, lambda array: {"runs": [1, (array,)]}])
def test_an_array_that_cannot_be_stored_is_freed(wrap, tmp_path):
    array = np.empty(65 << 20, np.uint8)
    reference = weakref.ref(array)
    layer = Custom(wrap(array))
    layer.basis = array
    model = build(layer)
    del array, layer.basis
    assert reference() is None
    with raises(ConfigError, match="64 MiB"):
        mpidl.save_model(tmp_path / "model.h5", model)


def test_an_argument_may_contain_itself():
    data = []
    data += [data, data]
    assert repr(Custom(data)) == "Custom(...)"


def test_the_limit_of_arguments_is_exact(tmp_path, capsys, monkeypatch):
    model = build(Custom(["abc", 1]))
    monkeypatch.setattr(disclosure, "LARGE_ARGUMENT", 3 + 8)
    assert not save_twice(model, tmp_path, capsys)
    monkeypatch.setattr(disclosure, "LARGE_ARGUMENT", 10)
    assert len(save_twice(model, tmp_path, capsys)) == 1
