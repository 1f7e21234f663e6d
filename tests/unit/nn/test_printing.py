"""Layers and models print their arguments and sizes."""

import numpy as np
import pytest

from mpidl import create_ops, nn
from mpidl.nn.printing import format_call


@pytest.mark.parametrize(
    "text",
    [
        "Dense(units=8, activation='gelu')",
        "Flatten()",
        "Reshape(2, 3)",
        "Dropout(rate=0.25)",
        "Residual(body=Sequential(layers=[Dense(units=4)], names=['inner']))",
    ],
)
def test_a_layer_prints_its_construction(text):
    assert repr(eval(text, dict(vars(nn)))) == text


def test_a_custom_layer_prints_no_data():
    class Basis(nn.Identity):
        def __init__(self, samples, count=3):
            assert repr(self) == "Basis(...)"
            super().__init__()

    assert repr(Basis(np.ones((900, 2)))) == "Basis(samples=<float64 array of shape (900, 2)>)"
    assert repr(Basis([0.5] * 900, 4)) == "Basis(samples=<900 items>, count=4)"


def test_a_model_prints_its_sizes_and_layers():
    model = nn.Model([nn.Dense(8, relu=True), nn.Dense(2)], (4,), create_ops("numpy"))
    assert repr(model).splitlines() == [
        "<Model (4,) -> (2,), 58 float32 parameters",
        "  dense1: Dense(units=8, activation='relu')",
        "  dense2: Dense(units=2)",
        ">",
    ]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"stride": (1, 1), "size": (2, 3)}, ""),
        ({"stride": (1, 2)}, "stride=(1, 2)"),
        ({"stride": ()}, "stride=()"),
        ({"size": [0] * 12}, f"size={[0] * 12}"),
        ({"size": {"a": [0] * 13}}, "size={'a': <13 items>}"),
        ({"size": ["a"] * 13}, f"size={['a'] * 13}"),
        ({"size": "a" * 75}, f"size='{'a' * 75}'"),
        ({"size": "a" * 76}, f"\n  size='{'a' * 76}',\n"),
    ],
)
def test_defaults_are_omitted_and_long_values_are_shortened(arguments, text):
    class Pool:
        def __init__(self, stride=1, size=(2, 3)):
            pass

    assert format_call(Pool, arguments) == f"Pool({text})"
