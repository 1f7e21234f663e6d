"""Fits the linear classifier of the baselines and the linear path. Its outputs are logits."""

from __future__ import annotations

from functools import partial

import numpy as np

from mpidl.assembly.baselines.ridge import (
    LinearModel,
    Matrix,
    cross_validate_ridge,
    decompose_gram,
    list_folds,
)
from mpidl.data.schema.ranges import Indices

PENALTY = 1.0  # as in scikit-learn
GROUP_PENALTIES = (PENALTY, 10.0, 100.0, 1000.0)
FOLDS = 5
FOLD_VALUES = 1 << 20  # of one iteration in all folds; a large table uses only the first folds
CLEAR_GAIN = 1.05  # ratio of out-of-fold losses from which the ridge classifier is preferred
ITERATIONS = 150
FEWEST_ITERATIONS = 30
QUICK_VALUES = 1 << 27  # that the iterations of a quick fit pass over
PASSES = 8  # of an iteration over the logits
MAX_PRODUCTS = 1 << 25  # of an iteration
CURVATURE = 0.5  # bounds the cross-entropy's second derivative by the logits (Böhning, 1992)
LOGIT_FACTORS = np.geomspace(0.25, 8, 21)


def _log_normalizer(logits: Matrix, is_multilabel: bool) -> Matrix:
    if is_multilabel:
        return np.asarray(np.logaddexp(0, logits))
    largest = logits.max(axis=1, keepdims=True)
    return np.asarray(largest + np.log(np.exp(logits - largest).sum(axis=1, keepdims=True)))


def fit_logistic(
    x: Matrix,
    signs: Matrix,
    *,
    is_multilabel: bool,
    is_quick: bool = False,
    penalty: float = PENALTY,
) -> LinearModel:
    """Fit L2-regularized logistic regression, by preconditioned steps with Nesterov momentum.

    Args:
        signs: (n, outputs), +1 for each class or label of a sample, 0 if it is missing, else -1.
        is_quick: Bound the time of a large fit, with fewer iterations in float32.
    """
    center = x.mean(axis=0)
    eigenvalues, basis = decompose_gram(x - center)
    design = np.c_[(x - center) @ basis, np.ones(len(x))]  # its columns are orthogonal
    penalties = np.r_[np.full(len(eigenvalues), penalty), 0][:, None]
    step = 1 / (CURVATURE * np.r_[eigenvalues, len(x)][:, None] + penalties)
    iterations = ITERATIONS
    affordable = QUICK_VALUES // (design.size + PASSES * signs.size)
    if is_quick and affordable < ITERATIONS:
        iterations = max(affordable, FEWEST_ITERATIONS)
        design, penalties, step = (each.astype(np.float32) for each in (design, penalties, step))
    is_true, is_present = signs > 0, signs != 0
    weights = previous = np.zeros((design.shape[1], signs.shape[1]), design.dtype)
    for iteration in range(iterations):
        ahead = weights + iteration / (iteration + 3) * (weights - previous)
        logits = design @ ahead
        errors = np.exp(logits - _log_normalizer(logits, is_multilabel)) - is_true
        errors *= is_present
        previous = weights
        weights = ahead - step * (design.T @ errors + penalties * ahead)
    return LinearModel(center, basis @ weights[:-1], weights[-1])


def fit_linear_classifier(
    x: Matrix,
    signs: Matrix,
    *,
    is_multilabel: bool,
    is_quick: bool = False,
    groups: Indices | None = None,
) -> LinearModel:
    """Return logistic regression, or the scaled ridge classifier if that is clearly better.

    Ridge regression neglects rare classes, but its penalty adapts, as collinear spectra need.

    Args:
        x: Standardized inputs.
        is_quick: See `fit_logistic`.
        groups: The group of each row. Both models are then tuned and compared on held-out groups.
    """
    cross_entropy = partial(_sum_cross_entropy, signs=signs, is_multilabel=is_multilabel)
    ridge, held_out = cross_validate_ridge(x, signs, shares_penalty=True, groups=groups)
    factors = LOGIT_FACTORS[::4] if is_quick else LOGIT_FACTORS
    loss, factor = min((cross_entropy(factor * held_out), factor) for factor in factors)
    scaled = LinearModel(ridge.center, factor * ridge.weights, factor * ridge.bias)
    if not can_afford_logistic(x, signs):
        return scaled
    fit = partial(fit_logistic, x, signs, is_multilabel=is_multilabel, is_quick=is_quick)
    if groups is not None and (folds := list_folds(groups, FOLDS)):
        folds = folds[: max(1, FOLD_VALUES // (x.size + PASSES * signs.size))]
        rows = np.concatenate(folds)
        loss = _sum_cross_entropy(factor * held_out[rows], signs[rows], is_multilabel)
        logistic_loss, penalty = _tune_logistic(x, signs, is_multilabel, folds)
        return fit(penalty=penalty) if logistic_loss < CLEAR_GAIN * loss else scaled
    logistic = fit()
    return logistic if cross_entropy(logistic.predict(x)) < loss else scaled


def can_afford_logistic(x: Matrix, signs: Matrix) -> bool:
    """Return whether `fit_linear_classifier` tries logistic regression on data of this size."""
    return bool(x.size * signs.shape[1] <= MAX_PRODUCTS)


def _sum_cross_entropy(logits: Matrix, signs: Matrix, is_multilabel: bool) -> float:
    normalizers = _log_normalizer(logits, is_multilabel)
    if is_multilabel:
        normalizers *= signs != 0
    return float(normalizers.sum() - logits[signs > 0].sum())


def _tune_logistic(
    x: Matrix, signs: Matrix, is_multilabel: bool, folds: list[Indices]
) -> tuple[float, float]:
    """Raise the penalty while the out-of-fold loss falls; return that loss and the penalty."""
    best = np.inf, PENALTY
    for penalty in GROUP_PENALTIES:
        loss = 0.0
        for rows in folds:
            others = np.delete(x, rows, axis=0), np.delete(signs, rows, axis=0)
            model = fit_logistic(
                *others, is_multilabel=is_multilabel, is_quick=True, penalty=penalty
            )
            loss += _sum_cross_entropy(model.predict(x[rows]), signs[rows], is_multilabel)
        if loss >= best[0]:
            break
        best = loss, penalty
    return best
