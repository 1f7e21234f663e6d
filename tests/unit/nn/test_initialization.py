"""Automatic initialization keeps what a program has set, and reports what it has forgotten."""

import numpy as np
import pytest

from mpidl import create_ops, nn

X = np.ones((2, 4), "f4")
WARNING = "initialize_remaining"


def build(*layers, **options):
    layers = layers or [nn.Dense(5, relu=True), nn.BatchNorm(), nn.Dense(6), nn.Dense(3)]
    return nn.Model(layers, (4,), create_ops("numpy"), **options)


def assert_initial_except(model, kept, value):
    parameters = model.parameters
    for name in (*parameters.slots, *parameters.state_slots):
        expected = value if name == kept else parameters.initial(name, 0)
        np.testing.assert_array_equal(parameters.value(name), expected)


@pytest.mark.parametrize(
    ("name", "value", "by_view"),
    [
        ("dense1.weight", 2, False),
        ("dense1.weight", 2, True),
        ("batch_norm1.running_var", 3, True),
        ("dense3.weight", 0, False),
    ],
)
def test_what_the_program_has_set_is_kept(name, value, by_view, capsys):
    model = build(frozen=["dense1"])
    if by_view:
        model.parameters.value(name)[...] = value
    else:
        model.parameters.assign(name, value)
    model.parameters.refresh(train=True)
    assert_initial_except(model, name, value)
    assert not capsys.readouterr().err


def test_a_copy_of_an_uninitialized_model_is_initialized():
    model = build()
    for name in model.parameters.slots:
        model.parameters.assign(name, 0)
    model.parameters.refresh(train=True)
    assert_initial_except(model, "", 0)


def test_a_value_from_the_construction_is_not_the_programs():
    class Filled(nn.BatchNorm):
        def bind(self, *arguments):
            super().bind(*arguments)
            self.parameters.assign(f"{self.name}.running_var", 7)

    model = build(nn.Dense(2), Filled(), nn.Dense(2))
    model.parameters.refresh(train=True)
    assert_initial_except(model, "", 0)


def test_forgotten_matrices_get_one_warning_whose_advice_works(capsys):
    model = build()
    model.parameters.assign("dense1.weight", 2)
    model.forward(X)
    assert not capsys.readouterr().err
    for _ in range(2):
        model.parameters.refresh(train=True)
    text = capsys.readouterr().err
    assert text.count(WARNING) == 1 and ": dense2.weight, dense3.weight\n" in text
    assert not model.parameters.value("dense2.weight").any()
    model.parameters.initialize_remaining(0)
    assert_initial_except(model, "dense1.weight", 2)


@pytest.mark.parametrize(
    ("layers", "warns"),
    [
        (lambda: [nn.Dense(2)], False),
        (lambda: [nn.Flatten(), nn.Dense(2)], False),
        (lambda: [nn.Dense(2, relu=True, init="zeros")], False),
        (lambda: [nn.Dense(2, relu=True)], True),
        (lambda: [nn.Dense(2, activation="gelu")], True),
        (lambda: [nn.Dense(2), nn.ReLU()], True),
    ],
)
def test_a_single_matrix_stays_zero(layers, warns, capsys):
    model = build(*layers())
    model.forward(X, train=True)
    assert not model.parameters.values.any()
    assert (WARNING in capsys.readouterr().err) == warns
