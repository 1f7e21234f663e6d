"""Automatic initialization keeps what a program has set, and reports what it has forgotten."""

import numpy as np
import pytest

from mpidl import create_ops, nn, optim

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


@pytest.mark.parametrize("frozen", [[], ["dense1"]])
@pytest.mark.parametrize("layer", ["dense1", "batch_norm1", "dense2", "dense3"])
def test_views_of_an_uninitialized_model_do_not_count_as_set(layer, frozen, capsys):
    source, model = build(frozen=frozen).parameters, build(frozen=frozen)
    for name in (*source.slots, *source.state_slots):
        if name.startswith(layer):
            model.parameters.assign(name, source.value(name))
    model.parameters.refresh(train=True)
    assert_initial_except(model, "", 0)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("origin", ["assigned", "trained", "itself"])
def test_a_view_of_intended_zeros_is_kept(origin):
    source, model = build().parameters, build()
    if origin == "assigned":
        source.assign("dense3.weight", 0)
    elif origin == "trained":
        source.value("dense1.weight")[...] = 1
    else:
        source = model.parameters
    model.parameters.assign("dense3.weight", source.value("dense3.weight"))
    model.parameters.refresh(train=True)
    assert_initial_except(model, "dense3.weight", 0)


@pytest.mark.parametrize(
    ("trunk", "is_frozen", "is_dead"),
    [
        (lambda: [nn.Dense(4, relu=True)], False, True),
        (lambda: [nn.Dense(4), nn.BatchNorm(), nn.Dropout(0.1), nn.ReLU()], False, True),
        (lambda: [nn.Dense(4, activation="tanh"), nn.Dense(4, activation="tanh")], False, True),
        (lambda: [nn.Residual([nn.Dense(4, relu=True), nn.Dense(4)])], False, True),
        (lambda: [nn.Dense(4, activation="sigmoid")], True, True),
        (lambda: [nn.Dense(4, activation="tanh")], False, False),
        (lambda: [nn.Dense(4, activation="sigmoid"), nn.ReLU()], False, False),
        (lambda: [nn.Residual([nn.Dense(4)]), nn.ReLU()], False, False),
        (lambda: [nn.Residual([nn.Dense(4, relu=True)])], True, False),
    ],
)
def test_other_zeros_are_initialized_if_dead_and_otherwise_warn(trunk, is_frozen, is_dead, capsys):
    model = build(nn.Sequential(trunk()), nn.Dense(3), nn.Dense(2), frozen=["seq*"] * is_frozen)
    parameters = model.parameters
    names = [name for name in parameters.slots | parameters.state_slots if name.startswith("seq")]
    for name in names:
        parameters.assign(name, 0)
    parameters.refresh(train=True)
    if is_dead:
        assert_initial_except(model, "", 0)
    assert any(parameters.value(name).any() for name in names) == is_dead
    messages = capsys.readouterr().err
    assert ("keeps the zeros" in messages) != is_dead
    assert ("replaces these frozen zeros" in messages) == (is_dead and is_frozen)


def draw_layers(rng, depth=0):
    kinds = [
        lambda: nn.Dense(4),
        lambda: nn.Dense(4, activation=str(rng.choice(["relu", "tanh", "sigmoid", "gelu"]))),
        nn.ReLU,
        nn.LayerNorm,
        nn.BatchNorm,
        lambda: nn.Residual(draw_layers(rng, 1)),
    ]
    return [nn.Dense(4), *(rng.choice(kinds[: 6 - depth])() for _ in range(rng.integers(1, 4)))]


def test_drawn_weights_that_are_called_dead_stay_zero_in_training(rng, capsys):
    reported = 0
    for _ in range(150):
        model = build(*draw_layers(rng))
        parameters = model.parameters
        for name in parameters.slots:
            if rng.random() < 0.4:
                parameters.assign(name, float(name.endswith("bias")))
        parameters.initialize_remaining(0)
        optimizer = optim.Adam(parameters, model.ops)
        for _ in range(5):
            x, dy = rng.normal(size=(2, 6, 4)).astype("f4")
            model.forward(x, train=True)[1](dy)
            optimizer.step(0.1)
        words = capsys.readouterr().err.replace(",", "").split()
        dead = [name for name in parameters.slots if name in words]
        assert not any(parameters.value(name).any() for name in dead), model
        reported += bool(dead)
    assert reported > 20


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
