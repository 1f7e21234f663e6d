"""A loss under `use_all_ranks` has the gradient of one process, or stops with an exact remedy."""

import random
from contextlib import nullcontext

import numpy as np
import pytest

import mpidl
from mpidl.base.log import logger
from mpidl.errors import ConfigError, NumericsError
from tests.support.raising import raises

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

import mpidl.torch as hvd  # noqa: E402
from mpidl.collectives import all_gather_batch  # noqa: E402
from mpidl.torch.batches.weights import batch_weights  # noqa: E402
from tests.support.generated_losses import GeneratedLoss, generate_losses  # noqa: E402
from tests.support.pytorch.loops import world  # noqa: E402, F401

pytestmark = [pytest.mark.mpi, pytest.mark.ci]
UNEVEN = (11, 7, 13, 2)


def train(loss, sizes, /, *, is_shared, function=None, order=iter, **options):
    """Return the gradients of one step for each batch size."""
    module, (x, y) = loss.make_module(), loss.make_data(sum(sizes))
    optimizer = torch.optim.SGD(module.parameters(), 0.01)
    batches = [part.tolist() for part in torch.arange(len(x)).split(sizes)]
    loader = DataLoader(TensorDataset(x, y), batch_sampler=batches)
    if is_shared:
        batch_weights.calls.clear()  # of earlier tests in this process
        loader = hvd.use_all_ranks(module, optimizer, loader, quiet=False, **options)
    gradients = []
    for inputs, targets in order(loader):
        optimizer.zero_grad()
        (function or loss)(module, inputs, targets).backward()
        gradients.append(torch.cat([p.grad.flatten() for p in module.parameters()]))
        optimizer.step()
    return torch.stack(gradients)


def gathered(loss):
    def function(module, x, y):
        whole = (all_gather_batch(part, comm=mpidl.init()) for part in (module(x), y))
        return loss.add_penalty(loss.function(*whole), module)

    return function


def find_outcome(loss, sizes, **options):
    """Return "exact", or the remedy that has made a stopped run exact, or what is wrong."""
    expected = train(loss, sizes, is_shared=False)
    remedies = {"exact": {}, "sum": {"loss": "sum"}, "mean": {"loss": "mean"}}
    remedies["gather"] = {"function": gathered(loss)}
    order = {"scaled sum": ["sum"], "coupled": ["gather"]}.get(loss.kind, ["mean"])
    for name in ["exact", *order]:
        try:
            actual = train(loss, sizes, is_shared=True, **remedies[name], **options)
        except ConfigError:
            continue
        is_equal = torch.allclose(actual, expected, rtol=1e-7, atol=1e-9, equal_nan=True)
        return name if is_equal else f"differs with {name}"
    return "stops"


def find_faults(losses, sizes):
    allowed = {"scaled sum": "sum", "coupled": "gather"} if hvd.size() > 1 else {}
    outcomes = {loss: find_outcome(loss, sizes) for loss in losses}
    return {
        loss.name: outcome
        for loss, outcome in outcomes.items()
        if outcome not in ("exact", allowed.get(loss.kind))
    }


@pytest.mark.ci("12-0-uneven")
@pytest.mark.slow
@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("sizes", [UNEVEN, (30, 18, 7)], ids=["uneven", "even"])
@pytest.mark.parametrize(("count", "seed"), [(12, 0), (200, 0), (200, 1)])
def test_generated_losses_equal_one_process(count, seed, sizes, capsys):
    losses = generate_losses(count, seed)
    if sizes is not UNEVEN:  # with one output for each rank, numel() equals the global batch size
        losses = [loss for loss in losses if "numel" not in loss.name or loss.outputs != hvd.size()]
    assert find_faults(losses, sizes) == {}
    assert "warning" not in capsys.readouterr().err


def errors(module, x, y):
    return (module(x) - y).square()


def with_learned_weight(module, x, y):
    log_variance = module[2].bias[0]
    return (-log_variance).exp() * errors(module, x, y)[y > -0.5].mean() + log_variance


def with_masked_columns(module, x, y):
    mask = y > -2
    return ((errors(module, x, y) * mask).sum(0) / mask.sum(0)).mean()


def with_optional_term(module, x, y):
    e, rare = errors(module, x, y), y > 1.8
    return e.mean() + e[rare].mean() if rare.any() else e.mean()


def with_loop(module, x, y):
    parts = [
        (o - t)[: 1 + int(t[0] > 0)].square().mean() for o, t in zip(module(x), y, strict=True)
    ]
    return torch.stack(parts).mean()


def with_input_gradient(module, x, y):
    outputs = module(x.requires_grad_())
    (slope,) = torch.autograd.grad(outputs.sum(), x, create_graph=True)
    return F.mse_loss(outputs, y) + slope.square().sum()


def with_checkpoint(is_reentrant):
    def function(module, x, y):
        outputs = checkpoint(module, x.requires_grad_(), use_reentrant=is_reentrant)
        return (outputs - y).square().sum()

    return function


def assign_terms(e, y):
    terms = e.new_zeros(2)
    terms[0] = e.mean()
    terms[1] = e[y > -1].mean()
    return terms.sum()


def of_errors(form):
    return lambda module, x, y: form(errors(module, x, y), y)


GRID = torch.linspace(0, 1, 20, dtype=torch.float64, device="cpu").view(4, 5)
SPELLINGS = {
    "learned weight": (with_learned_weight, "exact"),
    "masked columns": (with_masked_columns, "exact"),
    "optional term": (with_optional_term, "exact"),
    "loop": (with_loop, "exact"),
    "input gradient": (with_input_gradient, "exact"),
    "checkpoint": (with_checkpoint(False), "exact"),
    "reentrant": (with_checkpoint(True), "exact"),
    "shared grid": (lambda m, x, y: errors(m, x, y).mean() + m(GRID).square().sum(), "exact"),
    "loop of sums": (of_errors(lambda e, y: sum(row.sum() for row in e) / len(e)), "exact"),
    "loop of norms": (of_errors(lambda e, y: sum(row.norm() for row in e) / len(e)), "exact"),
    "inner len": (of_errors(lambda e, y: (e / len(e)).sum()), "exact"),
    "inner half": (of_errors(lambda e, y: (0.5 * e).sum()), "exact"),
    "twice len": (of_errors(lambda e, y: e.sum() / (2 * len(e))), "exact"),
    "item": (of_errors(lambda e, y: e[y > -1].sum() / (y > -1).sum().item()), "exact"),
    "two means": (
        of_errors(lambda e, y: (e * (y > -1)).mean() / (y > -1).double().mean()),
        "exact",
    ),
    "normalized mask": (
        of_errors(lambda e, y: (e * ((y > -1) / (y > -1).sum().double())).sum()),
        "exact",
    ),
    "nanmean": (of_errors(lambda e, y: e.masked_fill(y < -1, torch.nan).nanmean()), "exact"),
    "stack": (
        of_errors(lambda e, y: (torch.stack([e.mean(), e[y > -1].mean()]) / GRID[1, :2]).sum()),
        "exact",
    ),
    "column weights": (of_errors(lambda e, y: e.mean(0) @ GRID[0, :2]), "exact"),
    "squared norm": (of_errors(lambda e, y: e.norm() ** 2 / len(e)), "exact"),
    "zero times sum": (of_errors(lambda e, y: e.mean() + 0 * e.sum()), "exact"),
    "einsum": (of_errors(lambda e, y: torch.einsum("ij,ij->", e, e) / len(e)), "exact"),
    "columns": (of_errors(lambda e, y: e.mean(0)[0] + 2 * (e.sum(0) / len(e))[1]), "exact"),
    "builtin sum": (of_errors(lambda e, y: sum(e.sum(1)) / len(e)), "exact"),
    "assigned": (of_errors(assign_terms), "exact"),
    "relative sum": (of_errors(lambda e, y: e.sum() / y.square().sum()), "mean"),
    "relative to peak": (lambda m, x, y: ((m(x) - y) / y.abs().max()).square().mean(), "stops"),
    "peak as a number": (of_errors(lambda e, y: (e / y.abs().max().item()).mean()), "stops"),
    "sum over peak": (of_errors(lambda e, y: (e / y.abs().max()).sum()), "stops"),
    "column scales": (of_errors(lambda e, y: (e / y.std(0)).mean()), "stops"),
    "clamped": (of_errors(lambda e, y: e.clamp(max=e.detach().quantile(0.8)).mean()), "stops"),
    "constant scales": (of_errors(lambda e, y: (e / GRID[1, :2] * GRID[2, 2]).mean()), "exact"),
    "peak of a sample": (of_errors(lambda e, y: (e / y.abs().amax(1, True)).mean()), "exact"),
    "loop of relative errors": (
        of_errors(
            lambda e, y: sum((a / b.abs().max()).mean() for a, b in zip(e, y, strict=True)) / len(e)
        ),
        "exact",
    ),
    "vae": (of_errors(lambda e, y: e.sum() - 0.5 * torch.sum(1 - e.sqrt())), "exact"),
    "beta vae": (of_errors(lambda e, y: e.sum() + 4 * (-0.5 * torch.sum(1 - e.sqrt()))), "exact"),
    "column roots": (of_errors(lambda e, y: e.mean(0).sqrt().mean()), "stops"),
    "reciprocal": (of_errors(lambda e, y: torch.ones(()) / e.mean()), "stops"),
    "product": (of_errors(lambda e, y: e.mean() * e.sqrt().mean()), "stops"),
    "hinge of pairs": (of_errors(lambda e, y: (e[:, 0, None] - e[:, 1]).relu().mean()), "stops"),
    "centered": (of_errors(lambda e, y: (e - e.mean(0)).abs().mean()), "stops"),
}


class WholeLoss(GeneratedLoss):
    """A loss whose function also gets the module."""

    def __call__(self, module, x, y):
        return self.function(module, x, y)


@pytest.mark.ci("uneven")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("sizes", [(11, 7), (21, 9, 7)], ids=["uneven", "even"])
def test_other_spellings(sizes):
    losses = {
        name: WholeLoss(name, "mean", f, 2, "real", None, 0) for name, (f, _) in SPELLINGS.items()
    }
    outcomes = {name: find_outcome(loss, sizes) for name, loss in losses.items()}
    assert outcomes == {name: outcome for name, (_, outcome) in SPELLINGS.items()}


def simple(function, targets="real"):
    return GeneratedLoss("", "mean", function, 4, targets, None, 0)


@pytest.mark.ranks(2, 3)
def test_the_former_remedies_stay_exact():
    weights = torch.tensor([0.3, 1.7, 1.1, 4.0], dtype=torch.float64)

    def total(module, x, y):
        return F.cross_entropy(module(x), y, weights, reduction="sum")

    for reduction, function in {
        "sum": lambda *batch: total(*batch) * hvd.size(),
        "mean": lambda m, x, y: total(m, x, y) / hvd.allreduce(weights[y].sum()),
    }.items():
        loss = simple(nn.CrossEntropyLoss(weights, reduction=reduction), "classes")
        actual = train(loss, (12, 7), is_shared=True, function=function)
        torch.testing.assert_close(actual, train(loss, (12, 7), is_shared=False))


@pytest.mark.ranks(3)
def test_a_mean_times_the_length_is_a_sum():
    loss = simple(lambda o, y: F.mse_loss(o, y) * len(o))
    with raises(ConfigError, match='loss="sum"'):
        train(loss, (24,), is_shared=True)
    for sizes, options in ((24, 7, 6), {"loss": "sum"}), ((7, 24), {}):
        actual = train(loss, sizes, is_shared=True, **options)
        torch.testing.assert_close(actual, train(loss, sizes, is_shared=False))


@pytest.mark.ranks(2, 3)
def test_a_weight_from_the_batch_stops_even_if_the_first_parts_agree():
    steps = []

    def balanced(outputs, y):
        steps.append(y)
        weight = y.abs().max() if len(steps) > 2 else y.new_tensor(3.0)
        return F.binary_cross_entropy_with_logits(outputs, (y > 0).double(), pos_weight=weight)

    with raises(ConfigError, match="statistic"):
        train(simple(balanced), (18,) * 4, is_shared=True)
    assert len(steps) == 3
    with raises(ConfigError, match="tensor that differs"):
        train(simple(lambda o, y: F.mse_loss(o, y) * y.std()), (18,), is_shared=True)

    def mixup(outputs, y):  # each rank may draw its own weight
        share = torch.tensor(0.1 + 0.2 * hvd.rank(), dtype=y.dtype)
        return share * F.mse_loss(outputs, y) + (1 - share) * F.mse_loss(outputs, y)

    actual = train(simple(mixup), (18,), is_shared=True)
    torch.testing.assert_close(actual, train(simple(mixup), (18,), is_shared=False))


@pytest.mark.ranks(3)
def test_as_many_means_as_samples_need_a_declaration_or_an_uneven_batch():
    looped = simple(lambda o, y: sum(map(F.mse_loss, o, y)))
    masked = simple(lambda o, y: sum((o - y)[y > -n - 1].square().mean() for n in range(5)))
    for loss, declaration in (looped, "sum"), (masked, "mean"):
        with raises(ConfigError, match=f'loss="{declaration}"'):
            train(loss, (15,), is_shared=True)
        for sizes, options in ((15, 7, 3), {"loss": declaration}), ((19, 15, 3), {}):
            actual = train(loss, sizes, is_shared=True, **options)
            torch.testing.assert_close(actual, train(loss, sizes, is_shared=False))


GENERATORS = {
    "numpy": (np.random.default_rng, lambda rng, n: rng.normal(size=n)),
    "legacy": (np.random.RandomState, lambda rng, n: rng.normal(size=n)),
    "python": (random.Random, lambda rng, n: [rng.random() for _ in range(n)]),
    "torch": (
        lambda seed: torch.Generator().manual_seed(seed),
        lambda rng, n: torch.randn(n, generator=rng),
    ),
}


@pytest.mark.ranks(3)
@pytest.mark.parametrize("kind", GENERATORS)
def test_equal_noise_stops_but_a_common_decision_does_not(kind):
    create, draw = GENERATORS[kind]

    def run(seed, count):
        rng = create(seed)
        loss = simple(lambda o, y: F.mse_loss(o + float(draw(rng, count)[0]), y))
        return train(loss, (36, 36), is_shared=True)

    with raises(ConfigError, match="same noise"):
        run(0, 12)
    assert len(run(0, 1)) == len(run(hvd.rank(), 12)) == 2


@pytest.mark.ranks(2)
@pytest.mark.parametrize("first", [0, 5, 10])
def test_equal_noise_that_starts_later_is_reported(first, monkeypatch):
    warnings = []
    monkeypatch.setattr(logger, "warning", warnings.append)
    rng = np.random.default_rng(0)
    module = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(module.parameters(), 0.01)
    loader = hvd.use_all_ranks(module, optimizer, DataLoader(torch.rand(96, 1), 24), quiet=False)
    with raises(ConfigError, match="same noise") if first < 8 else nullcontext():
        for step, x in enumerate(x for _ in range(9) for x in loader):
            module(x).mean().backward()
            if step >= first:  # in a second backward pass, as in a GAN
                module(x + torch.tensor(rng.normal(size=x.shape)).float()).mean().backward()
            optimizer.step()
    assert sum("same noise" in text for text in warnings) == (first >= 8 and hvd.rank() == 0)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("name", ["weight", "centers"])
def test_a_change_in_the_last_step_is_found_at_the_end_of_the_epoch(name):
    module = nn.Linear(1, 1)
    module.register_buffer("centers", torch.zeros(1, 1))
    optimizer = torch.optim.SGD(module.parameters(), 0.01)
    loader = DataLoader(torch.arange(30.0)[:, None], 6)
    with raises(NumericsError, match=name):
        for step, x in enumerate(hvd.use_all_ranks(module, optimizer, loader, quiet=False)):
            module(x).mean().backward()
            optimizer.step()
            if step == 4:
                getattr(module, name).data.copy_(x[:1])


@pytest.mark.core
@pytest.mark.ranks(3)
def test_errors_name_the_argument_and_per_rank_averages_the_losses():
    with raises(ConfigError, match='loss="sum"'):
        train(simple(lambda o, y: 0.5 * (o - y).square().sum()), (6,), is_shared=True)
    rmse = simple(lambda o, y: F.mse_loss(o, y).sqrt())
    with raises(ConfigError, match="all_gather_batch"):
        train(rmse, (6,), is_shared=True)
    with raises(ConfigError, match="per_rank"):
        train(rmse, (6,), is_shared=True, loss="local")
    parts = simple(lambda o, y: (o - y).square().view(3, -1).mean(1).sqrt().mean())
    actual = train(rmse, (6,), is_shared=True, loss="per_rank")
    torch.testing.assert_close(actual, train(parts, (6,), is_shared=False))


@pytest.mark.ranks(3)
@pytest.mark.parametrize("order", [list, lambda loader: [next(iter(loader))]], ids=["all", "first"])
def test_uneven_batches_may_be_cached(order):
    loss = simple(F.mse_loss)
    actual = train(loss, (7, 5), is_shared=True, order=order)
    torch.testing.assert_close(actual, train(loss, (7, 5), is_shared=False, order=order))
    with raises(ConfigError, match="cached"):  # a rank has only a duplicate
        train(loss, (2, 5), is_shared=True, order=order)


@pytest.mark.ranks(3)
def test_a_scaled_sum_with_batch_norm_and_accumulation_equals_one_process():
    def run(share):
        torch.manual_seed(0)
        module = nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Linear(4, 4)).double()
        loader = DataLoader(TensorDataset(*simple(None, "padded").make_data(19)), 8)
        scaler = torch.amp.GradScaler("cpu")
        for x, y in share(module, torch.optim.SGD(module.parameters()), loader):
            outputs = module(x)
            scaler.scale(F.cross_entropy(outputs, y) + outputs.square().sum()).backward()
        return [parameter.grad / scaler.get_scale() for parameter in module.parameters()]

    actual = run(lambda *loop: hvd.use_all_ranks(*loop, quiet=False))
    torch.testing.assert_close(actual, run(lambda *loop: loop[2]))


@pytest.mark.ranks(1, 3)
def test_the_gradient_of_all_gather_batch_is_its_adjoint(context):
    rows = torch.full((context.rank + 1, 2), 1.0, requires_grad=True)
    whole = all_gather_batch(rows, comm=context)
    (whole * torch.arange(len(whole))[:, None] * (context.rank + 1)).sum().backward()
    start = sum(range(context.rank + 1))
    expected = torch.arange(start, start + len(rows)) * sum(range(context.size + 1))
    assert rows.grad[:, 0].tolist() == expected.tolist()
