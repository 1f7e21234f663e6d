"""NumPy kernels for optimizer steps and per-tensor norms."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.subnormals import flush_moments, flush_momentum

NDArr = NDArray[Any]


def sgd_step(
    p: NDArr,
    g: NDArr,
    v: NDArr,
    n: int,
    lr: float,
    momentum: float,
    weight_decay: float,
    nesterov: int,
) -> None:
    real = p.dtype.type
    grad = g + real(weight_decay) * p
    v *= real(momentum)
    v += grad
    p -= real(lr) * (grad + real(momentum) * v if nesterov else v)
    flush_momentum(p, v, lr, momentum)


def adam_step(
    p: NDArr,
    g: NDArr,
    m: NDArr,
    v: NDArr,
    n: int,
    lr: float,
    beta1: float,
    beta2: float,
    eps: float,
    decay: float,
    fix1: float,
    fix2: float,
    decoupled: int,
) -> None:
    real = p.dtype.type
    grad = g if decoupled else g + real(decay) * p
    m[...] = real(beta1) * m + real(1 - beta1) * grad
    v[...] = real(beta2) * v + real(1 - beta2) * grad * grad
    if decoupled:
        p *= real(1 - lr * decay)
    p -= real(lr / fix1) * m / (np.sqrt(v) * real(fix2**-0.5) + real(eps))
    flush_moments(p, m, v, lr, (beta1, beta2), eps)


def adam_direction(
    p: NDArr,
    g: NDArr,
    m: NDArr,
    v: NDArr,
    u: NDArr,
    n: int,
    beta1: float,
    beta2: float,
    eps: float,
    decay: float,
    fix1: float,
    fix2: float,
) -> None:
    real = p.dtype.type
    m[...] = real(beta1) * m + real(1 - beta1) * g
    v[...] = real(beta2) * v + real(1 - beta2) * g * g
    u[...] = m / real(fix1) / (np.sqrt(v) * real(fix2**-0.5) + real(eps)) + real(decay) * p
    # LAMB divides u by its norm, which NumPy sums in float64, so any first moment can matter.
    flush_moments(p, None, v, 1.0, (beta1, beta2), eps)


def step_control(
    sums: NDArr,
    squares: NDArr,
    given: NDArr,
    held: NDArr,
    control: NDArr,
    beta1: float,
    beta2: float,
    interval: int,
) -> None:
    """Compute the scalars of an optimizer step; see `DeviceOptimOps.control_step`."""
    updates, halted, scale, good = held
    missing = float(sums[4]) / float(sums[7]) if sums[7] > 0 else 1.0  # as StepScalars.correction
    norm = np.sqrt(squares[0]) / scale * missing
    halted = bool(halted or sums[2] or not np.isfinite(sums[0]))
    applies = not halted and bool(np.isfinite(norm) or not interval)
    if interval and not halted:
        good = good + 1 if np.isfinite(norm) else 0
        scale = held[2] if applies else max(held[2] / 2, 1.0)
        if good >= interval:
            scale, good = min(scale * 2, 2.0**24), 0
    updates += applies
    factor = given[1] / norm if given[1] and norm > given[1] else 1.0
    factor *= missing / held[2]
    control[:] = applies, factor, given[0], 1 - beta1**updates, 1 - beta2**updates
    held[:] = updates, halted, scale, good


def gather_step(
    scalars: NDArr,
    table: NDArr,
    cursor: NDArr,
    inputs: NDArr,
    order: NDArr,
    all_x: NDArr,
    all_y: NDArr,
    x: NDArr,
    y: NDArr,
    width: int,
    offset: int,
    rows: int,
    x_bytes: int,
    y_bytes: int,
    threads: int,
) -> None:
    """Gather the inputs and a micro-batch of a step in a burst; see kernels/cuda/bursts.cu."""
    step = table.reshape(-1, width + 1)[cursor[0]]
    chosen = order[int(step[width]) + offset :][:rows]
    x.reshape(rows, x_bytes)[...] = all_x.reshape(-1, x_bytes)[chosen]
    y.reshape(rows, y_bytes)[...] = all_y.reshape(-1, y_bytes)[chosen]
    inputs[...] = step[:width]
    scalars[2:7] = step[2:7]


def record_step(local: NDArr, sums: NDArr, held: NDArr, outcomes: NDArr, cursor: NDArr) -> None:
    """Append the results of a step in a burst to `outcomes`, and advance `cursor`."""
    row = np.concatenate([local, sums, held])
    outcomes.reshape(-1, row.size)[cursor[0]] = row
    cursor += 1


def controlled_sgd(
    p: NDArr,
    g: NDArr,
    v: NDArr,
    control: NDArr,
    n: int,
    momentum: float,
    weight_decay: float,
    nesterov: int,
) -> None:
    """Run `sgd_step`, reading the learning rate and gradient scale from the array `control`."""
    applies, factor, lr = control[:3]
    if applies:
        sgd_step(p, p.dtype.type(factor) * g, v, n, lr, momentum, weight_decay, nesterov)


def controlled_adam(
    p: NDArr,
    g: NDArr,
    m: NDArr,
    v: NDArr,
    control: NDArr,
    n: int,
    beta1: float,
    beta2: float,
    eps: float,
    decay: float,
    decoupled: int,
) -> None:
    """Run `adam_step`, reading the scalars of this step from the array `control`."""
    applies, factor, lr, fix1, fix2 = control
    if applies:
        grad = p.dtype.type(factor) * g
        adam_step(p, grad, m, v, n, lr, beta1, beta2, eps, decay, fix1, fix2, decoupled)


def controlled_direction(
    p: NDArr,
    g: NDArr,
    m: NDArr,
    v: NDArr,
    u: NDArr,
    control: NDArr,
    n: int,
    beta1: float,
    beta2: float,
    eps: float,
    decay: float,
) -> None:
    """Run `adam_direction`, reading the scalars of this step from the array `control`."""
    applies, factor, _, fix1, fix2 = control
    if applies:
        adam_direction(
            p, p.dtype.type(factor) * g, m, v, u, n, beta1, beta2, eps, decay, fix1, fix2
        )


def controlled_descent(p: NDArr, u: NDArr, control: NDArr, n: int) -> None:
    """Compute p -= u, unless the apply flag in the array `control` is 0."""
    if control[0]:
        p -= u


def slot_join(parts: NDArr, first: NDArr, out: NDArr, slots: int) -> None:
    """Compute out[s] = sum of parts[first[s] : first[s + 1]]."""
    for slot in range(slots):
        out[slot] = parts[first[slot] : first[slot + 1]].sum()


def sparse_sgd(p: NDArr, g: NDArr, n: int, lr: float) -> None:
    places = np.flatnonzero(g)
    p[places] -= p.dtype.type(lr) * g[places]


def slot_squares(x: NDArr, starts: NDArr, stops: NDArr, squares: NDArr, slots: int) -> None:
    for slot in range(slots):
        part = x[starts[slot] : stops[slot]].astype(np.float64)
        squares[slot] = part @ part


def slot_scale(x: NDArr, starts: NDArr, stops: NDArr, factors: NDArr, slots: int) -> None:
    for slot in range(slots):
        x[starts[slot] : stops[slot]] *= x.dtype.type(factors[slot])
