"""Arrays that a program has not set get default values at their first use."""

import copy

import numpy as np
import pytest

import mpidl
from mpidl import create_ops, nn, optim

X = np.ones((2, 4), "f4")


def build(*layers, **options):
    layers = layers or [nn.Dense(5, relu=True), nn.BatchNorm(), nn.Dense(6), nn.Dense(3)]
    return nn.Model(layers, (4,), create_ops("numpy"), **options)


def read_arrays(model):
    parameters = model.parameters
    names = (*parameters.slots, *parameters.state_slots)
    return {name: parameters.value(name).copy() for name in names}


def initialized(seed, *layers, **options):
    model = build(*layers, **options)
    model.parameters.initialize(seed)
    return model


USES = {
    "nothing": lambda model: None,
    "evaluation": lambda model: model.forward(X),
    "values": lambda model: model.parameters.values,
    "state": lambda model: model.parameters.state,
    "optimizer": lambda model: optim.Adam(model.parameters, model.ops),
    "copy": copy.deepcopy,
}


@pytest.mark.parametrize("seed", [None, 0, 5])
@pytest.mark.parametrize("use", USES)
def test_drawn_assignments_stay_and_the_rest_is_initialized(use, seed, rng, capsys):
    for _ in range(10):
        frozen = ["dense1"] * rng.integers(2)
        model = build(frozen=frozen)
        expected = read_arrays(initialized(seed or 0, frozen=frozen))
        names = list(rng.permutation(list(expected))[: rng.integers(5)])
        used_after = rng.integers(len(names) + 1)
        for index, name in enumerate(names):
            if index == used_after:
                USES[use](model)
            expected[name][...] = value = rng.choice([0, 2])
            if rng.random() < 0.5:
                model.parameters.assign(name, value)
            else:
                model.parameters.value(name)[...] = value
        USES[use](model)
        if seed is not None:
            model.parameters.initialize_remaining(seed)
        np.testing.assert_equal(read_arrays(model), expected)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("train", [False, True])
@pytest.mark.parametrize("layers", [list, lambda: [nn.Dense(2)]], ids=["several", "one"])
def test_the_first_pass_has_the_values_of_seed_zero(layers, train):
    outputs = build(*layers()).forward(X, train=train)[0]
    np.testing.assert_array_equal(outputs, initialized(0, *layers()).forward(X, train=train)[0])


def test_a_model_of_zeros_stays_zero():
    assigned, filled = build(), build()
    for name in assigned.parameters.slots:
        assigned.parameters.assign(name, 0)
    filled.parameters.values[...] = 0
    for model in (assigned, filled):
        model.forward(X, train=True)
        assert not model.parameters.values.any()


def test_after_a_training_pass_nothing_remains_to_initialize():
    model = build()
    model.forward(X, train=True)
    model.parameters.initialize_remaining(5)
    np.testing.assert_array_equal(model.parameters.values, initialized(0).parameters.values)


def test_a_layer_may_set_its_arrays_when_it_is_bound():
    class Filled(nn.BatchNorm):
        def bind(self, *arguments):
            super().bind(*arguments)
            self.parameters.value(f"{self.name}.running_var")[...] = 7

    arrays = read_arrays(build(nn.Dense(2), Filled()))
    assert (arrays["batch_norm1.running_var"] == 7).all() and arrays["dense1.weight"].all()


def test_a_new_model_is_saved_initialized_and_loading_draws_nothing(tmp_path, monkeypatch):
    file = mpidl.save_model(tmp_path / "new.h5", build())
    expected = initialized(0).forward(X)[0]
    monkeypatch.setattr(nn.FlatParameters, "initial", None)
    np.testing.assert_allclose(mpidl.load_model(file, "numpy")(X), expected, atol=1e-6)
