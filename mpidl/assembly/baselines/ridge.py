"""Ridge regression on standardized inputs, with the penalty chosen by cross-validation."""

from __future__ import annotations

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.ranges import Indices

PENALTIES = tuple(10.0**power for power in range(-3, 4))
# The rows of a group repeat the same evidence, which takes a larger penalty to outweigh.
GROUP_PENALTIES = tuple(10.0**power for power in range(-3, 7))
MAX_FOLDS = 128  # further groups share the folds
Matrix = NDArray[np.float64]


class LinearModel(msgspec.Struct, frozen=True):
    """The map (x - center) @ weights + bias.

    Attributes:
        center: (inputs,).
        weights: (inputs, outputs).
        bias: (outputs,).
    """

    center: np.ndarray
    weights: np.ndarray
    bias: np.ndarray

    def predict(self, x: Matrix) -> Matrix:
        """Return the outputs (n, outputs) for the inputs (n, inputs)."""
        return np.asarray((x - self.center) @ self.weights + self.bias)


def group_by_mask(y: Matrix) -> list[tuple[NDArray[np.bool_], list[int]]]:
    """Return each distinct mask of the rows that are not NaN, with the columns that have it."""
    groups: dict[bytes, tuple[NDArray[np.bool_], list[int]]] = {}
    for column, is_known in enumerate(~np.isnan(y.T)):
        groups.setdefault(is_known.tobytes(), (is_known, []))[1].append(column)
    return list(groups.values())


def fit_ridge(
    x: Matrix, y: Matrix, *, shares_penalty: bool, groups: Indices | None = None
) -> LinearModel:
    """Fit each column of `y` on the rows in which it is not NaN.

    Without groups, this equals scikit-learn's `StandardScaler` followed by `RidgeCV(PENALTIES)`.

    Args:
        x: (n, inputs).
        y: (n, outputs).
        shares_penalty: Choose one penalty for all outputs, which then must have the same scale.
        groups: The group of each row. Cross-validation then leaves out groups instead of rows.
    """
    return cross_validate_ridge(x, y, shares_penalty=shares_penalty, groups=groups)[0]


def cross_validate_ridge(
    x: Matrix, y: Matrix, *, shares_penalty: bool, groups: Indices | None = None
) -> tuple[LinearModel, Matrix]:
    """Return the result of `fit_ridge`, and its out-of-fold predictions of `y`."""
    held_out = y.astype(np.float64)
    center = x.mean(axis=0)
    scale = np.where(np.ptp(x, axis=0) > 0, x.std(axis=0), np.inf)  # drops constant columns
    standard = (x - center) / scale
    weights, bias = np.zeros((x.shape[1], y.shape[1])), np.zeros(y.shape[1])
    for rows, columns in group_by_mask(y):
        if not rows.any():
            continue
        inputs, targets = standard[rows], y[rows][:, columns]
        input_means, target_means = inputs.mean(axis=0), targets.mean(axis=0)
        if len(inputs) > 1:
            inputs -= input_means
            centered = targets - target_means
            if groups is not None and (folds := list_folds(groups[rows], MAX_FOLDS)):
                solution, errors = _solve_by_fold(inputs, centered, shares_penalty, folds)
            else:
                solution, errors = _solve(inputs, centered, shares_penalty)
            weights[:, columns] = solution
            held_out[np.flatnonzero(rows)[:, None], columns] -= errors
        bias[columns] = target_means - input_means @ weights[:, columns]
    return LinearModel(center, weights / scale[:, None], bias), held_out


def list_folds(groups: Indices, most: int) -> list[Indices]:
    """Return the rows of up to `most` folds of whole groups; no fold if there is only one group."""
    folds = np.unique(groups, return_inverse=True)[1] % most
    if not folds.any():
        return []
    return [np.flatnonzero(folds == fold) for fold in range(folds.max() + 1)]


def decompose_gram(x: Matrix) -> tuple[Matrix, Matrix]:
    """Return the eigenvalues and eigenvectors of x.T @ x. Eigenvalues of 0 may be omitted."""
    if x.shape[1] > 2 * len(x):  # as with spectra; the cost then depends on the number of rows
        basis, singular_values, _ = np.linalg.svd(x.T, full_matrices=False)
        return singular_values**2, basis
    return np.linalg.eigh(x.T @ x)


def _solve(x: Matrix, y: Matrix, shares_penalty: bool) -> tuple[Matrix, Matrix]:
    """Return the weights and the leave-one-out residuals for centered `x` and `y`."""
    eigenvalues, basis = decompose_gram(x)  # serves all penalties
    rotated = x @ basis
    squares, products = rotated * rotated, rotated.T @ y
    inverses = 1 / (np.maximum(eigenvalues, 0)[:, None] + PENALTIES)  # (inputs, penalties)
    leverages = squares @ inverses + 1 / len(x)  # the last term is that of the intercept
    errors = np.empty((len(PENALTIES), y.shape[1]))
    for index, (inverse, leverage) in enumerate(zip(inverses.T, leverages.T, strict=True)):
        residuals = y - rotated @ (inverse[:, None] * products)
        errors[index] = np.square(residuals / (1 - leverage[:, None])).sum(axis=0)
    if shares_penalty:
        errors[:] = errors.sum(axis=1, keepdims=True)
    best = errors.argmin(axis=0)
    solution = inverses[:, best] * products
    return basis @ solution, (y - rotated @ solution) / (1 - leverages[:, best])


def _solve_by_fold(
    x: Matrix, y: Matrix, shares_penalty: bool, folds: list[Indices]
) -> tuple[Matrix, Matrix]:
    """Return the weights and the out-of-fold residuals for centered `x` and `y`."""
    eigenvalues, basis = decompose_gram(x)
    design = np.c_[x @ basis, np.ones(len(x))]  # its columns are orthogonal
    weights = np.zeros((x.shape[1], y.shape[1]))
    held_out = y.copy()
    least = np.full(y.shape[1], np.inf)
    for penalty in GROUP_PENALTIES:
        scales = np.r_[np.maximum(eigenvalues, 0) + penalty, len(x)] ** -0.5
        factor = design * scales  # the hat matrix is factor @ factor.T
        solution = factor.T @ y
        residuals = y - factor @ solution
        for rows in folds:
            residuals[rows] = _leave_out(factor[rows], residuals[rows])
        errors = np.square(residuals).sum(axis=0)
        if shares_penalty:
            errors[:] = errors.sum()
        is_better = errors < least
        least[is_better] = errors[is_better]
        held_out[:, is_better] = residuals[:, is_better]
        weights[:, is_better] = basis @ (scales[:, None] * solution)[:-1, is_better]
    return weights, held_out


def _leave_out(factor: Matrix, residuals: Matrix) -> Matrix:
    """Return a fold's residuals in a fit without it: inverse(I - factor @ factor.T) @ residuals."""
    rows, columns = factor.shape
    if rows <= columns:
        return np.asarray(np.linalg.solve(np.eye(rows) - factor @ factor.T, residuals))
    inner = np.eye(columns) - factor.T @ factor  # the Woodbury identity gives a smaller system
    return np.asarray(residuals + factor @ np.linalg.solve(inner, factor.T @ residuals))
