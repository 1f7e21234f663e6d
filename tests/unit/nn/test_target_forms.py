"""The shape of the targets that a custom loss gets, compared with plain PyTorch."""

import itertools

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from tests.support.raising import raises

torch = pytest.importorskip("torch")

from mpidl.adapter.loss import TorchLoss  # noqa: E402

# Each one is written for `o` and `y` of the same shape.
PAIRED = {
    "rmse": "(o - y).square().mean().sqrt()",
    "norm": "torch.linalg.norm(o - y)",
    "relative norm": "(o - y).norm() / y.norm()",
    "relative": "((o - y) / y).abs().median()",
    "log": "(o.log() - y.log()).square().mean().log()",
    "sum": "(y - o).abs().sum()",
    "max": "(o - y).abs().max()",
    "mask": "(o[y > 0.5] - y[y > 0.5]).square().sum().sqrt()",
    "mask of one": "(o[y == y.max()] - y[y == y.max()]).square().sum().sqrt()",
    "where": "torch.where(y > 0.5, o, 1 - o).mean().sqrt()",
    "selected": "o.masked_select(y > 0.5).sum().square()",
    "weights": "((o.flatten() - y.flatten()).view_as(o).square() * y).mean().sqrt()",
    "detached": "(o.square() * (o.detach() > y)).mean().sqrt()",
    "functional": "F.mse_loss(o, y).sqrt()",
    "keywords": "F.huber_loss(input=o, target=y, reduction='sum').log()",
    "poisson": "F.poisson_nll_loss(o, y).exp()",
    "divergence": "F.kl_div(o, y, reduction='sum').square()",
    "distance": "torch.dist(o, y)",
    "cosine": "F.cosine_similarity(o, y, dim=0).mean()",
    "correlation": "((o - o.mean()) * (y - y.mean())).mean() / o.std() / y.std()",
    "cast": "(o - y.type_as(o)).abs().mean().sqrt()",
    "pair": "(o - y).square().sum().sqrt(), len(y)",
}
# The shape of a sample's outputs with channels last, and an expression that selects `o` from them
OUTPUTS = {
    "column": ((1,), "o"),
    "number": ((), "o"),
    "squeezed": ((1,), "o.squeeze()"),
    "unsqueezed": ((), "o[:, None]"),
    "indexed": ((2,), "o[:, 0]"),
    "sliced": ((2,), "o[:, :1]"),
    "field": ((4, 5, 1), "o"),
    "squeezed field": ((4, 5, 1), "o.squeeze(1)"),
    "sliced field": ((4, 5, 2), "o[:, :1]"),
    "indexed field": ((4, 5, 2), "o[:, 0]"),
}
RANKING = "F.softplus((o - o.T) * ({}).sign()).mean()"
ERROR = "F.mse_loss(o, y.view_as(o))"
# With the outputs of a sample, and the targets of a sample for which the loss is written
DELIBERATE = {
    "ranking": (RANKING.format("y[:, None] - y[None]"), 1, ()),
    "ranking of columns": (RANKING.format("y - y.T"), 1, (1,)),
    "error and ranking": (f"{ERROR} + {RANKING.format('y.view(-1, 1) - y')}", 1, ()),
    "error and ranking of columns": (f"{ERROR} + {RANKING.format('y - y.T')}", 1, (1,)),
    "residual pairs": ("((o - y) - (o - y).T).square().mean()", 1, (1,)),
    "all pairs": ("(o - y.view(1, -1)).abs().mean() - (o - o.T).abs().mean() / 2", 1, ()),
    "contrastive": ("F.cross_entropy(-(o - y).abs(), torch.arange(len(y)))", 1, ()),
    "cox": ("(((y >= y[:, None]) * o.flatten().exp()).sum(1).log() - o.flatten()).mean()", 1, ()),
    "quantiles": ("((y - o).relu() * torch.linspace(0, 1, 3)).mean().sqrt()", 3, (1,)),
    "quantiles of numbers": ("(y[:, None] - o).relu().mean().sqrt()", 3, ()),
    "as many quantiles as samples": ("(y - o).relu().mean().sqrt()", 24, (1,)),
}


def define(loss, selection="o"):
    scope = {"torch": torch, "F": torch.nn.functional}
    exec(f"def loss(o, y):\n    o = {selection}\n    return {loss}", scope)
    return scope["loss"]


def draw(samples, *shapes):
    random = np.random.default_rng(samples)
    return [random.uniform(0.1, 1, (samples, *shape)).astype(np.float32) for shape in shapes]


def prepare(function, outputs, targets, *, prefers_stored_form=True):
    loss = TorchLoss(NumpyOps(), function, "loss")
    loss.prefers_stored_form = prefers_stored_form
    loss.try_on(lambda trial: trial(outputs, targets, len(outputs)))
    return loss


def assert_same_gradient(loss, reference, outputs, targets):
    """Compare with autograd of `reference`, which gets a field with its channels second."""
    leaf = torch.from_numpy(outputs).requires_grad_()
    value = reference(leaf.movedim(-1, 1) if leaf.dim() == 4 else leaf, torch.from_numpy(targets))
    (value[0] / value[1] if isinstance(value, tuple) else value).backward()
    gradient = loss(outputs, targets, len(outputs)).gradient
    if loss.is_sum:  # the step multiplies it by the size of the global batch
        gradient *= len(outputs)
    np.testing.assert_allclose(gradient, leaf.grad, rtol=1e-3, atol=1e-6)


@pytest.mark.filterwarnings("ignore:Using a target size .torch.Size..1..")
@pytest.mark.core("rmse", "mask")
@pytest.mark.ci
@pytest.mark.parametrize("name", PAIRED)
def test_a_loss_pairs_each_output_with_its_own_target(name):
    for (shape, selection), has_axis in itertools.product(OUTPUTS.values(), (False, True)):
        stored = shape[:-1] + (1,) * has_axis
        if name.startswith("mask") and shape == (4, 5, 2):
            continue  # PyTorch itself rejects a mask of the wrong shape
        loss = prepare(define(PAIRED[name], selection), *draw(12, shape, stored))
        reference = define(PAIRED[name], f"{selection}; y = y.reshape(o.shape)")
        assert not loss.form_warning, (selection, stored)
        for samples in (7, 1) if name in ("rmse", "sum", "max", "functional") else (7,):
            assert_same_gradient(loss, reference, *draw(samples, shape, stored))


@pytest.mark.parametrize("stored", [(), (1,)])
@pytest.mark.parametrize("name", DELIBERATE)
def test_a_loss_that_broadcasts_on_purpose_keeps_its_meaning(name, stored):
    source, width, meant = DELIBERATE[name]
    loss = prepare(define(source), *draw(12, (width,), stored))
    reference = define(source, f"o; y = y.reshape(-1, *{meant})")
    assert_same_gradient(loss, reference, *draw(7, (width,), stored))
    assert bool(loss.form_warning) == (name in ("all pairs", "contrastive"))
    assert not (name == "all pairs" and loss.broadcasts_implicitly)


def test_frames_lose_their_channel_axis_only_to_avoid_a_broadcast():
    frames = draw(6, (4, 5, 1), (4, 5, 1))
    assert not prepare(define(PAIRED["rmse"]), *frames, prefers_stored_form=False).target_form
    loss = prepare(define(PAIRED["rmse"], "o[:, 0]"), *frames, prefers_stored_form=False)
    assert_same_gradient(loss, define(PAIRED["rmse"], "o[:, 0]; y = y[..., 0]"), *frames)


def test_a_column_of_classes_indexes_one_score_of_each_sample():
    source = "o[torch.arange(len(o)), y].mean().square()"
    (scores,) = draw(12, (3,))
    classes = np.arange(12)[:, None] % 3
    loss = prepare(define(source), scores, classes)
    assert_same_gradient(loss, define(source, "o; y = y[:, 0]"), scores, classes)


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_a_scripted_loss_does_not_broadcast():
    unit = torch.jit.CompilationUnit(f"def loss(o, y):\n    return {PAIRED['rmse']}\n")
    batch = draw(12, (1,), ())
    loss = prepare(unit.loss, *batch)
    assert_same_gradient(loss, define(PAIRED["rmse"], "o[:, 0]"), *batch)


def test_a_loss_whose_parts_need_different_shapes_is_refused():
    source = "(o - y).abs().mean() + (o.squeeze(1) - y).square().mean()"
    with raises(ConfigError, setting="loss.name", match="ambiguous"):
        prepare(define(source), *draw(12, (1,), ()))
