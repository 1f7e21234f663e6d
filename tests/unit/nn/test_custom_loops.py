"""Safeguards for hand-written loops, layers and losses."""

import pickle

import numpy as np
import pytest

from mpidl import create_ops, nn
from mpidl.base.accelerator.process import this_process
from mpidl.optim import SGD
from mpidl.testing import GradientError, check_gradients

X = np.random.default_rng(0).normal(size=(4, 3))


def build():
    model = nn.Model([nn.Dense(64), nn.BatchNorm(), nn.Dropout(0.5)], (3,), create_ops("numpy"))
    model.parameters.initialize(0)
    return model, SGD(model.parameters, model.ops)


def draw_mask(model):
    outputs, backward = model.forward(X, train=True)
    mask = (outputs != 0).tobytes()
    backward(np.ones_like(outputs))
    return mask


@pytest.mark.ci
def test_masks_follow_the_updates_also_after_a_resume():
    model, optimizer = build()
    masks = []
    for _ in range(4):
        masks.append(draw_mask(model))
        assert draw_mask(model) != masks[-1]  # an accumulated pass
        optimizer.step(0.0)
    assert len(set(masks)) == 4
    model, optimizer = build()
    optimizer.count = 3
    assert draw_mask(model) == masks[3]
    model.runtime.step = 0
    optimizer.step(0.0)
    assert draw_mask(model) == masks[0]


@pytest.mark.parametrize("has_optimizer", [False, True])
@pytest.mark.parametrize("part", ["", "seed"])
def test_each_pass_has_new_masks(part, has_optimizer, rng, ops):
    model = nn.Model([nn.Dense(64), nn.Dropout(0.5)], (3,), ops)
    optimizer = SGD(model.parameters, ops)
    if part:
        setattr(model.runtime, part, 5)
    masks = set()
    for _ in range(30):
        masks.add((ops.to_host(model.forward(X, train=True)[0]) != 0).tobytes())
        if has_optimizer and rng.random() < 0.4:
            optimizer.step(0.0)
    assert len(masks) == 30


@pytest.mark.parametrize(
    ("part", "value"), [("seed", 5), ("step", 5), ("micro_batch", 5), ("key", (1, 2, 3))]
)
def test_assigning_the_same_key_repeats_the_masks(part, value):
    model, _ = build()
    masks = set()
    for _ in range(3):
        setattr(model.runtime, part, value)
        masks.add(draw_mask(model))
    assert len(masks) == 1


@pytest.mark.parametrize(("seed", "key"), [(None, (0, 0, 3)), (2, (2, 0, 3))])
def test_the_rank_enters_the_key(seed, key, monkeypatch):
    monkeypatch.setattr(this_process, "find_rank", lambda: 3)
    model, _ = build()
    if seed is not None:
        model.runtime.seed = seed
    SGD(model.parameters, model.ops)
    draw_mask(model)
    assert model.runtime.key == key


@pytest.mark.parametrize("part", ["seed", "micro_batch"])
def test_a_loop_may_advance_the_key_before_its_update(part):
    model, optimizer = build()
    for number in range(3):
        draw_mask(model)
        setattr(model.runtime, part, number + 1)
        optimizer.step(0.0)
    assert model.runtime.step == 0


def test_the_key_and_the_count_can_be_saved_and_restored():
    model, optimizer = build()
    vars(optimizer).update(count=2)
    assert optimizer.count == 2
    pickle.dumps(vars(optimizer) | {"parameters": None, "ops": None})
    optimizer.count = np.array(7)  # as `np.load` returns it
    mask = draw_mask(model)
    optimizer.step(0.0)
    assert draw_mask(model) != mask
    assert {type(part) for part in (*model.runtime.key, model.runtime.step)} == {int}
    mask = draw_mask(model)
    model.runtime.key = model.runtime.key
    assert draw_mask(model) == mask


def test_a_layer_may_keep_its_inputs():
    kept = []

    class Keeping(nn.Identity):
        def forward(self, x, *, train):
            kept.append(x)
            return super().forward(x, train=train)

    model = nn.Model([Keeping()], (3,), create_ops("numpy"))
    model.forward(X)
    model.forward(2 * X)
    np.testing.assert_allclose(kept, [X, 2 * X], rtol=1e-6)


@pytest.mark.ci
def test_monte_carlo_dropout_changes_no_state():
    model, optimizer = build()
    mask, state = draw_mask(model), model.parameters.state.copy()
    samples, mean = model.sample_dropout(X, 400), model.forward(X)[0]
    np.testing.assert_allclose(samples.mean(axis=0), mean, rtol=0.25)
    np.testing.assert_allclose(samples.std(axis=0), abs(mean), rtol=0.05)
    np.testing.assert_array_equal(model.parameters.state, state)
    optimizer.step(0.0)
    assert draw_mask(model) != mask


class ShiftedConv(nn.Conv2D):
    def forward(self, x, *, train):
        y, backward = super().forward(x, train=train)
        return y - 1, backward


class InPlace(nn.Identity):
    def forward(self, x, *, train):
        x -= 1
        return x, lambda dy: dy


@pytest.mark.parametrize(
    "layers",
    [
        lambda: [ShiftedConv(3, 3, relu=True), nn.MaxPool2D(2)],
        lambda: [nn.Conv2D(3, 3, relu=True), InPlace()],
        lambda: [nn.ReLU(), nn.Residual(InPlace())],
        lambda: [nn.ReLU(), nn.Concat([InPlace(), InPlace()])],
    ],
)
def test_a_custom_layer_cannot_spoil_its_neighbors(layers):
    check_gradients(layers(), (6, 6, 2))


@pytest.mark.parametrize("base", [nn.Dense, nn.Sequential, nn.MSELoss, nn.CrossEntropy, SGD])
def test_a_subclass_is_captured_only_if_it_says_so(base):
    class Declared(base):
        capturable = True

    class Silent(Declared):
        pass

    assert base.capturable and Declared.capturable
    assert not Silent.capturable and not getattr(Silent, "recordable", False)


@pytest.mark.parametrize("name", nn.LOSSES)
def test_the_gradient_of_a_loss_is_checked(name):
    class LocalMean(nn.LOSSES[name]):
        def compute(self, outputs, targets, scale):
            return super().compute(outputs, targets, 1 / len(outputs))

    check_gradients(nn.LOSSES[name](create_ops("numpy")), (5,))
    with pytest.raises(GradientError, match="LocalMean"):
        check_gradients(LocalMean(create_ops("numpy")), (5,))


def test_a_mask_passes_between_custom_layers():
    class Masking(nn.Identity):
        def forward(self, x, *, train):
            return np.ma.masked_less(x, 0), lambda dy: dy

    class Filling(nn.Identity):
        def forward(self, x, *, train):
            return np.ma.filled(x, 0), lambda dy: dy

    model = nn.Model([Masking(), Filling()], (3,), create_ops("numpy"))
    np.testing.assert_allclose(model.forward(X)[0], np.maximum(X, 0), rtol=1e-6)


def test_a_wrapper_may_delegate_the_count_of_its_optimizer():
    class Wrapper(SGD):
        def __init__(self, inner):
            self.inner = inner

        def __getattr__(self, name):
            return getattr(self.inner, name)

    wrapper = Wrapper(build()[1])
    wrapper.inner.step(0.0)
    assert wrapper.count == 1


def test_fortran_order_passes_between_custom_layers():
    orders = []

    class Fortran(nn.Identity):
        def forward(self, x, *, train):
            orders.append(np.isfortran(x))
            return np.asfortranarray(x), lambda dy: dy

    nn.Model([Fortran(), Fortran()], (3,), create_ops("numpy")).forward(X)
    assert orders == [False, True]


def test_a_program_begins_its_own_count_at_zero():
    model, optimizer = build()
    optimizer.count = 3
    draw_mask(model)
    model.runtime.step += 1
    assert model.runtime.key[1] == 1
