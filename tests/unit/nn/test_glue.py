"""Fused residual additions, concatenations and padded logits on a GPU give the CPU's gradients."""

import numpy as np
import pytest

from mpidl import nn
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn.layers.conv import MaxPoolND
from mpidl.nn.logits import padded_logits
from mpidl.nn.ownership import borrowing
from mpidl.train.step.passes import MicroBatchRunner
from tests.gpu.mock_cupy.counters import counted

pytestmark = pytest.mark.slow

WIDTH = 8


class Doubled(nn.Dense):
    """Computes more after its base class, so a fused addition would be doubled too."""

    kind = "doubled"

    def forward(self, x, *, train):
        y, backward = super().forward(x, train=train)
        return 2 * y, lambda dy: backward(2 * dy)


def draw_branch(rng, depth):
    leaves = [
        lambda: nn.Dense(WIDTH),
        lambda: nn.Dense(WIDTH, bias=False),
        lambda: nn.Dense(WIDTH, activation="tanh"),
        lambda: Doubled(WIDTH),
        lambda: nn.Conv1D(WIDTH, 1),
        lambda: nn.Conv1D(WIDTH, 1, relu=True),
        lambda: nn.Conv1D(WIDTH, 3),
        lambda: nn.SelfAttention(2),
        lambda: nn.SelfAttention(2, causal=True, dropout=0.25),
        lambda: nn.SpectralConv(WIDTH, 2),
        lambda: nn.GroupNorm(2, relu=True),
        lambda: MaxPoolND((3,), (1,), (1,)),
        nn.LayerNorm,
        nn.RMSNorm,
        nn.Identity,
    ]
    count = rng.integers(1, 3)
    return [
        draw_block(rng, depth - 1) if depth and rng.random() < 0.3 else rng.choice(leaves)()
        for _ in range(count)
    ]


def draw_block(rng, depth):
    kind = rng.integers(5)
    if kind == 0:
        parts = [nn.Identity(), nn.Sequential(draw_branch(rng, depth)), nn.Identity()]
        return nn.Sequential([nn.Concat(parts[rng.integers(2) :]), nn.Dense(WIDTH)])
    shortcut = draw_branch(rng, depth) if kind == 1 else None
    return nn.Residual(draw_branch(rng, depth), shortcut, relu=bool(kind == 2))


def compute_gradients(ops, seed):
    rng = np.random.default_rng(seed)
    blocks = [draw_block(rng, 2) for _ in range(3)]
    if seed % 4 == 3:
        blocks = [nn.Recompute([block]) for block in blocks]
    model = nn.Model(blocks, (4, WIDTH), ops, input_gradient=True)
    model.parameters.initialize(seed)
    x, dy = (ops.to_device(rng.standard_normal((3, 4, WIDTH), np.float32)) for _ in range(2))
    y, backward = model.forward(x, train=True)
    output = ops.to_host(y).copy()
    dx = backward(dy)
    return output, ops.to_host(dx), ops.to_host(model.parameters.gradients)


@pytest.mark.ci("0", "1")
@pytest.mark.parametrize("seed", range(40))
def test_drawn_blocks_equal_the_cpu(gpu_ops, seed):
    pairs = zip(compute_gradients(gpu_ops, seed), compute_gradients(NumpyOps(), seed), strict=True)
    for actual, expected in pairs:
        np.testing.assert_allclose(actual, expected, atol=2e-4 * np.abs(expected).max())


@pytest.mark.ci
def test_a_transformer_block_needs_no_kernel_for_its_residuals(gpu_ops, monkeypatch):
    block = nn.Residual([nn.LayerNorm(), nn.Dense(WIDTH)])
    model = nn.Model([block], (4, WIDTH), gpu_ops, input_gradient=True)
    model.parameters.initialize(0)
    x, dy = (gpu_ops.to_device(np.ones((3, 4, WIDTH), np.float32)) for _ in range(2))
    model.forward(x, train=True)[1](dy)
    monkeypatch.setattr(type(gpu_ops), "add", None)
    with borrowing, counted() as calls:
        model.forward(x, train=True)[1](dy)
    assert calls.operations == calls.copies == 0


@pytest.mark.ci("True-False-options0")
@pytest.mark.parametrize("options", [{}, {"class_weights": (0.5, 2.0, 1.0) * 87}])
@pytest.mark.parametrize(("tied", "bias"), [(True, False), (True, True), (False, True)])
def test_padded_logits_equal_the_cpu(gpu_ops, tied, bias, options):
    def train(ops):
        rng = np.random.default_rng(0)
        tokens = nn.Embedding(261, WIDTH)
        model = nn.Model(
            [tokens, nn.Dense(261, bias=bias, tied=tokens if tied else None)], (5,), ops
        )
        model.parameters.initialize(0)
        loss = nn.CrossEntropy(ops, **options)
        x, labels = (ops.to_device(rng.integers(low, 261, (3, 5))) for low in (0, -1))
        total = MicroBatchRunner(model, loss).run(x, labels, 3, None).total
        with borrowing, padded_logits(model, loss, labels, overwrite=False):
            logits = model.forward(x)[0]
            assert loss(logits, labels, 3).total == pytest.approx(total)
        assert logits.flags.c_contiguous != ops.fuses_glue
        assert model.forward(x)[0].flags.c_contiguous
        return total, ops.to_host(model.parameters.gradients)

    for actual, expected in zip(train(gpu_ops), train(NumpyOps()), strict=True):
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-6)


def test_a_loss_with_channel_weights_is_captured(gpu_ops):
    model = nn.Model([nn.Dense(3)], (4,), gpu_ops)
    model.parameters.assign("dense1.weight", 0)
    passes = MicroBatchRunner(model, nn.MSELoss(gpu_ops, weights=(1.0, 2.0, 0.5)), graphs=True)
    x, y = (gpu_ops.to_device(np.ones((2, size), np.float32)) for size in (4, 3))
    totals = [passes.run(x, y, 2, None).total for _ in range(3)]
    assert len(passes.cache.graphs) == 1 and totals == pytest.approx([2 * 3.5 / 3] * 3)
