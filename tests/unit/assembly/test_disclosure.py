"""A save names the state that it drops and the data that it stores, and keeps no large array."""

import weakref
from collections import deque

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.assembly.handbuilt import disclosure
from mpidl.errors import ConfigError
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
    model.forward(np.ones((1, 2)))
    for _ in range(2):
        mpidl.save_model(folder / "model.h5", model)
    return [line for line in capsys.readouterr().err.splitlines() if "warning" in line]


@pytest.mark.parametrize(
    ("name", "value"),
    [("function", np.sin), ("basis", deque([1])), ("_mean", 3.0), ("_statistics", {"count": 2})],
)
def test_dropped_state_is_named_once(name, value, tmp_path, capsys):
    model = build(layer := Custom())
    assert not save_twice(model, tmp_path, capsys)
    setattr(layer, name, value)
    (warning,) = save_twice(model, tmp_path, capsys)
    assert f"without {name};" in warning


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


def test_unchanged_code_is_not_named_and_the_limit_of_arguments_is_exact(
    tmp_path, capsys, monkeypatch
):
    model = build(layer := Custom(["abc", 1]))
    layer._mean = [np, np.tanh]
    layer.function = None
    monkeypatch.setattr(disclosure, "LARGE_ARGUMENT", 3 + 8)
    assert not save_twice(model, tmp_path, capsys)
    layer._mean.append(3)
    monkeypatch.setattr(disclosure, "LARGE_ARGUMENT", 10)
    assert len(save_twice(model, tmp_path, capsys)) == 2
