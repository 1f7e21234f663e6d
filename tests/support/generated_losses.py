"""Seeded PyTorch losses of many kinds, to compare distributed training with one process.

A loss is a function of (outputs, targets) that works for any number of samples. Its kind states how
the loss of a batch follows from the batch's parts:

* "mean": a mean over the samples, in any spelling.
* "weighted": a mean whose denominator depends on the targets (class weights, ignore_index, masks).
* "sum": a plain sum over the samples.
* "scaled sum": a sum with a constant factor, or beside a mean.
* "coupled": neither a mean nor a sum, such as a root of a mean, or a contrastive loss.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional as F

Function = Callable[[Tensor, Tensor], Tensor]
FEATURES = 5
IGNORED = -100


@dataclass(frozen=True)
class GeneratedLoss:
    """A loss, and the data that it needs.

    Attributes:
        outputs: The outputs have the shape (samples, outputs).
        targets: "real", "positive", "binary" or "counts" for floats of the outputs' shape;
            "classes", or "padded" with some of -100, for integers of the shape (samples,).
        penalty: Maps a module to a term that is added to the loss; None for no such term.
    """

    name: str
    kind: str
    function: Function
    outputs: int
    targets: str
    penalty: Callable[[nn.Module], Tensor] | None
    seed: int

    def __call__(self, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        """Return the loss of a batch, with the penalty."""
        return self.add_penalty(self.function(module(x), y), module)

    def add_penalty(self, loss: Tensor, module: nn.Module) -> Tensor:
        return loss if self.penalty is None else loss + self.penalty(module)

    def make_module(self) -> nn.Module:
        """Return a float64 network whose weights depend only on the seed."""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(self.seed)
            layers = nn.Linear(FEATURES, 6), nn.Tanh(), nn.Linear(6, self.outputs)
            return nn.Sequential(*layers).double()

    def make_data(self, samples: int) -> tuple[Tensor, Tensor]:
        """Return float64 features of the shape (samples, FEATURES), and their targets."""
        generator = torch.Generator().manual_seed(self.seed)
        x = torch.randn(samples, FEATURES, generator=generator, dtype=torch.float64)
        y = torch.randn(samples, self.outputs, generator=generator, dtype=torch.float64)
        classes = y.argmax(1)
        by_name = {
            "real": y,
            "positive": y.abs() + 0.5,
            "binary": (y > 0).double(),
            "counts": (2 * y).abs().round(),
            "classes": classes,
            "padded": classes.masked_fill(x[:, 0] > 0.4, IGNORED),
        }
        return x, by_name[self.targets]


def _pinball(o: Tensor, y: Tensor) -> Tensor:
    return torch.maximum(0.8 * (y - o), 0.2 * (o - y))


def _gaussian(o: Tensor, y: Tensor) -> Tensor:
    variance = F.softplus(o.flip(1)) + 0.1
    return 0.5 * (variance.log() + (o - y).square() / variance)


# The errors of single elements, with their targets
ERRORS: dict[str, tuple[Function, str]] = {
    "squared": (lambda o, y: (o - y) ** 2, "real"),
    "absolute": (lambda o, y: (o - y).abs(), "real"),
    "log cosh": (lambda o, y: (o - y).cosh().log(), "real"),
    "pinball": (_pinball, "real"),
    "root of each": (lambda o, y: ((o - y).square() + 0.01).sqrt(), "real"),
    "relative": (lambda o, y: ((o - y) / y).square(), "positive"),
    "gaussian": (_gaussian, "real"),
    "poisson": (lambda o, y: o.exp() - y * o, "counts"),
    "logistic": (lambda o, y: F.softplus(o) - y * o, "binary"),
}
# PyTorch's losses that take a `reduction`
BUILT_IN: dict[str, tuple[Callable[..., Tensor], str]] = {
    "mse_loss": (F.mse_loss, "real"),
    "l1_loss": (F.l1_loss, "real"),
    "huber_loss": (F.huber_loss, "real"),
    "smooth_l1_loss": (F.smooth_l1_loss, "real"),
    "bce_with_logits": (F.binary_cross_entropy_with_logits, "binary"),
    "poisson_nll_loss": (F.poisson_nll_loss, "counts"),
    "cross_entropy": (F.cross_entropy, "classes"),
    "multi_margin_loss": (F.multi_margin_loss, "classes"),
}
PENALTIES: dict[str, Callable[[nn.Module], Tensor]] = {
    "L2": lambda module: 0.01 * sum(p.square().sum() for p in module.parameters()),
    "L1": lambda module: 0.02 * module[0].weight.abs().sum(),
    "unscaled": lambda module: module[2].weight.square().sum(),
    "norm": lambda module: 0.1 * module[0].weight.norm(),
    "mean": lambda module: module[2].weight.abs().mean(),
}
# Each form maps the elements' errors, the targets and a constant to a loss.
FORMS: dict[str, dict[str, Callable[[Tensor, Tensor, float], Tensor]]] = {
    "mean": {
        "mean": lambda e, y, c: e.mean(),
        "factor times mean": lambda e, y, c: c * e.mean(),
        "mean of row sums": lambda e, y, c: e.sum(1).mean(),
        "sum of column means": lambda e, y, c: e.mean(0).sum(),
        "sum over len": lambda e, y, c: e.sum() / len(e),
        "factor times sum over numel": lambda e, y, c: c * e.sum() / e.numel(),
        "two means": lambda e, y, c: e[:, 0].mean() + c * e[:, 1:].mean(),
        "mean of row roots": lambda e, y, c: (e.square().sum(1) + 0.1).sqrt().mean(),
        "mean with zeros": lambda e, y, c: (e * _mask(y)).mean(),
    },
    "weighted": {
        "mean of selected": lambda e, y, c: e[_mask(y)].mean(),
        "mean of masked_select": lambda e, y, c: c * e.masked_select(_mask(y)).mean(),
        "mean of selected rows": lambda e, y, c: e[_mask(y)[:, 0]].mean(),
        "sum over mask": lambda e, y, c: (e * _mask(y)).sum() / _mask(y).sum(),
        "sum over clamped mask": lambda e, y, c: (e * _mask(y)).sum() / _mask(y).sum().clamp(min=1),
        "sum over weights": lambda e, y, c: (e * (y.abs() + c)).sum() / (y.abs() + c).sum(),
        "masked and plain mean": lambda e, y, c: e[_mask(y)].mean() + c * e.mean(),
    },
    "sum": {
        "sum": lambda e, y, c: e.sum(),
        "sum of row means": lambda e, y, c: e.mean(1).sum(),
        "two sums": lambda e, y, c: e[:, 0].sum() + e[:, 1:].square().sum(),
        "masked sum": lambda e, y, c: e[_mask(y)].sum(),
    },
    "scaled sum": {
        "factor times sum": lambda e, y, c: c * e.sum(),
        "sum over constant": lambda e, y, c: e.sum() / 32,
        "sum beside mean": lambda e, y, c: e[:, 0].sum() + e.mean(),
    },
    "coupled": {
        "root of mean": lambda e, y, c: e.square().mean().sqrt(),
        "log of mean": lambda e, y, c: (e.square().mean() + c).log(),
        "norm": lambda e, y, c: e.norm(),
        "relative norm": lambda e, y, c: e.norm() / (y.norm() + c),
        "largest": lambda e, y, c: e.max(),
        "logsumexp": lambda e, y, c: e.sum(1).logsumexp(0),
        "mean and variance": lambda e, y, c: e.mean() + c * e.var(),
    },
}


def _mask(y: Tensor) -> Tensor:
    """Select about two thirds of the elements, for each kind of target."""
    return (7 * y + 1).sin() > -0.5 if y.is_floating_point() else y >= 0


def _contrastive(o: Tensor, y: Tensor) -> Tensor:
    return F.cross_entropy(o @ y.T, torch.arange(len(o), device=o.device))


def _dice(o: Tensor, y: Tensor) -> Tensor:
    return 1 - (2 * (o.sigmoid() * y).sum() + 1) / (o.sigmoid().sum() + y.sum() + 1)


def _correlation(o: Tensor, y: Tensor) -> Tensor:
    return 1 - F.cosine_similarity((o - o.mean()).flatten(), (y - y.mean()).flatten(), dim=0)


def _cox(o: Tensor, y: Tensor) -> Tensor:
    risk = o[y[:, 0].argsort(descending=True), 0]
    return (risk.logcumsumexp(0) - risk).mean()


def _class_weights(o: Tensor) -> Tensor:
    return torch.linspace(0.5, 6, o.shape[1], dtype=o.dtype, device=o.device)


# Whole losses by kind, with their targets
WHOLE: dict[str, dict[str, tuple[Function, str]]] = {
    "mean": {
        "relative L2": (lambda o, y: ((o - y).norm(dim=1) / y.norm(dim=1)).mean(), "positive"),
        "cosine": (lambda o, y: 1 - F.cosine_similarity(o, y).mean(), "real"),
        "batchmean": (
            lambda o, y: F.kl_div(o.log_softmax(1), y.softmax(1), reduction="batchmean"),
            "real",
        ),
        "smoothed labels": (lambda o, y: F.cross_entropy(o, y, label_smoothing=0.1), "classes"),
        "gaussian_nll_loss": (lambda o, y: F.gaussian_nll_loss(o, y, o.flip(1).exp()), "real"),
    },
    "weighted": {
        "class weights": (lambda o, y: F.cross_entropy(o, y, _class_weights(o)), "classes"),
        "ignore_index": (F.cross_entropy, "padded"),
        "ignored class": (lambda o, y: F.nll_loss(o.log_softmax(1), y, ignore_index=0), "classes"),
        "weights and ignore_index": (
            lambda o, y: 0.5 * F.cross_entropy(o, y, _class_weights(o)),
            "padded",
        ),
        "smoothed and ignored": (lambda o, y: F.cross_entropy(o, y, label_smoothing=0.1), "padded"),
        "mse_loss of selected": (lambda o, y: F.mse_loss(o[_mask(y)], y[_mask(y)]), "real"),
    },
    "sum": {
        "weighted sum": (
            lambda o, y: F.cross_entropy(o, y, _class_weights(o), reduction="sum"),
            "padded",
        ),
    },
    "coupled": {
        "contrastive": (_contrastive, "real"),
        "mean and contrastive": (lambda o, y: F.mse_loss(o, y) + 0.1 * _contrastive(o, y), "real"),
        "pairwise": (lambda o, y: (o @ o.T - y @ y.T).square().mean(), "real"),
        "dice": (_dice, "binary"),
        "correlation": (_correlation, "real"),
        "cox": (_cox, "positive"),
        "rmse": (lambda o, y: F.mse_loss(o, y).sqrt(), "real"),
    },
}


def _apply_form(form: Callable[..., Tensor], error: Function, constant: float) -> Function:
    return lambda o, y: form(error(o, y), y, constant)


def _apply_reduction(loss: Callable[..., Tensor], reduction: str) -> Function:
    return lambda o, y: loss(o, y, reduction=reduction)


def generate_losses(count: int = 200, seed: int = 0) -> list[GeneratedLoss]:
    """Return `count` losses. The first 65 have each form, built-in loss and whole loss once."""
    draw = random.Random(seed)
    entries = [
        (name, kind, function, targets)
        for kind, by_name in WHOLE.items()
        for name, (function, targets) in by_name.items()
    ]
    for name, (loss, targets) in BUILT_IN.items():
        for reduction in ("mean", "sum"):
            function = _apply_reduction(loss, reduction)
            entries.append((f"{reduction} {name}", reduction, function, targets))
    while len(entries) < count:
        for kind, forms in FORMS.items():
            for name, form in forms.items():
                error_name, (error, targets) = draw.choice(list(ERRORS.items()))
                function = _apply_form(form, error, draw.choice([0.1, 0.5, 0.7, 2.5]))
                entries.append((f"{name} of {error_name}", kind, function, targets))
    losses = []
    for index, (name, kind, function, targets) in enumerate(entries[:count]):
        penalty = draw.choice([*PENALTIES, *[""] * 7])
        label = f"{index}: {name}" + (f", {penalty} penalty" if penalty else "")
        outputs, data_seed = draw.randint(2, 4), 1000 * seed + index
        losses.append(
            GeneratedLoss(
                label, kind, function, outputs, targets, PENALTIES.get(penalty), data_seed
            )
        )
    return losses
