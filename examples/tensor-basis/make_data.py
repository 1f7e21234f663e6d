"""Writes the anisotropy of the Reynolds stress in synthetic shear flows.

flows.npz is for training. aligned.bin has further cells with the same orientation, and rotated.bin
has these cells in rotated coordinates, as the float64 rows that solver.f90 reads.
"""

import numpy as np


def describe(gradient):
    """Return the inputs and the label for velocity gradients (n, 3, 3), after Pope (1975)."""
    s = (gradient + gradient.swapaxes(1, 2)) / 2  # strain rate
    r = gradient - s  # rotation rate
    invariants = np.einsum("knii->nk", np.array([s @ s, r @ r, s @ s @ s, r @ r @ s]))
    basis = np.stack([s, s @ r - r @ s, s @ s, r @ r], axis=1)
    basis -= np.einsum("nkii->nk", basis)[..., None, None] * np.eye(3) / 3

    # A made-up closure takes the place of a direct numerical simulation.
    strain, rotation = invariants[:, 0], -invariants[:, 1]
    damping = 1 / (1 + 0.3 * strain + 0.1 * rotation)
    coefficients = np.stack([-0.3 * damping, -0.1 * damping**2, 0.1 * damping**2, 0.02 * damping])
    anisotropy = np.einsum("kn,nkij->nij", coefficients, basis)
    return {
        "invariants": invariants,
        "basis": basis.reshape(-1, 4, 9),
        "anisotropy": anisotropy.reshape(-1, 9),
    }


def draw_gradients(rng, count):
    """Return incompressible flows that are mostly a shear du/dy, as in a channel."""
    gradient = rng.normal(0, 0.15, (count, 3, 3))
    gradient[:, 0, 1] += rng.uniform(0, 3, count)
    return gradient - np.einsum("nii->n", gradient)[:, None, None] * np.eye(3) / 3


if __name__ == "__main__":
    rng = np.random.default_rng(0)
    np.savez("flows.npz", **describe(draw_gradients(rng, 4000)))
    aligned = draw_gradients(rng, 1000)
    axes = np.linalg.qr(rng.normal(size=(3, 3)))[0]
    for name, gradients in ("aligned", aligned), ("rotated", axes @ aligned @ axes.T):
        columns = [field.reshape(1000, -1) for field in describe(gradients).values()]
        np.hstack(columns).tofile(f"{name}.bin")
