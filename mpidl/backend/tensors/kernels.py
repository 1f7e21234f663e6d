"""PyTorch implementations of the kernels of optimizers, losses and input normalization.

Each function takes the arguments that `mpidl.backend.table` lists, with tensors for arrays. They
use only operators that every device has, and none of them makes the host wait for the device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any

import torch

from mpidl.backend.kernels import codes
from mpidl.base.patches.devices import multiply_each, norm_each

Tensor = Any
CHUNK = 1 << 25  # elements that are updated at once, which bounds the temporary memory
JOINED = 1 << 22  # elements of the short ranges that share their launches on a GPU
TORCH: dict[str, Callable[..., None]] = {}
_LOSSES = {number: name for name, number in codes("LOSS").items()}


def _kernel(function: Callable[..., None]) -> Callable[..., None]:
    TORCH[function.__name__] = function
    return function


def _chunks(*buffers: Tensor) -> Iterator[tuple[Tensor, ...]]:
    return zip(*(buffer.view(-1).split(CHUNK) for buffer in buffers), strict=True)


def views_of(buffer: Tensor, ranges: Sequence[tuple[int, int]]) -> list[Tensor]:
    """Return the ranges [start, stop) of a vector. This takes less host time than slicing."""
    if len(ranges) == 1:
        return [buffer[slice(*ranges[0])]]
    return list(buffer.tensor_split([edge for pair in ranges for edge in pair])[1::2])


def join_short(ranges: Sequence[tuple[int, int]]) -> list[list[int]]:
    """Group the indices of ranges. A group has at most `JOINED` elements, or only one range."""
    groups: list[list[int]] = []
    room = -1
    for length, index in sorted((stop - start, i) for i, (start, stop) in enumerate(ranges)):
        if length > room:
            groups.append([])
            room = JOINED
        groups[-1].append(index)
        room -= length
    return groups


@lru_cache(maxsize=8)
def _make_constants(device: torch.device, beta1: float, beta2: float) -> tuple[Tensor, ...]:
    """Return 0, 1 and both betas on a device. An operator would convert a number in each call."""
    numbers = (0, 1, beta1, beta2)
    zero, one, *betas = (torch.full((), n, dtype=torch.float64, device=device) for n in numbers)
    return zero, one, torch.stack(betas)


@_kernel
def step_control(
    sums: Tensor,
    squares: Tensor,
    given: Tensor,
    held: Tensor,
    control: Tensor,
    beta1: float,
    beta2: float,
    interval: int,
) -> None:
    """Compute the scalars of an optimizer step; see `DeviceOptimOps.control_step`."""
    loss, _, failed, _, count, _, _, present = sums.double().unbind()
    updates, halted, scale, good = held.unbind()
    lr, limit = given.unbind()
    zero, one, betas = _make_constants(held.device, beta1, beta2)
    unscale = torch.where(present > zero, count / present, one) / scale
    norm = squares[0].sqrt() * unscale
    halts = (halted + failed + (loss - loss)) != zero  # loss - loss is NaN unless it is finite
    applies = ~halts
    if interval:
        applies = applies & norm.isfinite()
        streak = torch.where(applies, good + 1, 0.0)
        grows = streak >= interval
        changed = torch.where(applies, scale, (scale / 2).clamp(min=1))
        changed = torch.where(grows, (scale * 2).clamp(max=2.0**24), changed)
        scale = torch.where(halts, scale, changed)
        good = torch.where(halts, good, streak.masked_fill(grows, 0))
    applied = applies.double()
    updates = updates + applied
    factor = torch.where((limit > zero) & (norm > limit), limit / norm, one) * unscale
    fixes = (one - torch.pow(betas, updates)).unbind()
    torch.stack([applied, factor, lr, *fixes], out=control)
    held.copy_(torch.stack([updates, halts.double(), scale, good]))


class _Control:
    """The scalars of a step. If the step is skipped, they make every update an identity.

    Attributes:
        applies: 1, or 0 in a skipped step.
    """

    def __init__(self, control: Tensor, dtype: Any) -> None:
        self.skips = control[0] == 0
        self.applies, self.factor, self.lr = control[:3].masked_fill(self.skips, 0).to(dtype)
        self.fix1, self.fix2 = control[3:].masked_fill(self.skips, 1).to(dtype)

    def gradient(self, g: Tensor) -> Tensor:
        """Return a scaled copy of the gradients; zeros if they are skipped, as they may be NaN."""
        return (g * self.factor).masked_fill_(self.skips, 0)

    def moments(
        self, g: Tensor, m: Tensor, v: Tensor, betas: tuple[float, float], eps: float
    ) -> Tensor:
        """Update Adam's moments. Overwrite `g` with m / (sqrt(v / fix2) + eps), and return it."""
        m.lerp_(g, self.applies * (1 - betas[0]))
        v.lerp_(g.square_(), self.applies * (1 - betas[1]))
        return torch.div(m, torch.div(v, self.fix2, out=g).sqrt_().add_(eps), out=g)


@_kernel
def controlled_sgd(
    p: Tensor,
    g: Tensor,
    v: Tensor,
    control: Tensor,
    n: int,
    momentum: float,
    decay: float,
    nesterov: int,
) -> None:
    """Apply SGD with momentum."""
    step = _Control(control, p.dtype)
    kept = step.applies * momentum + step.skips
    for values, gradients, velocity in _chunks(p, g, v):
        gradient = step.gradient(gradients)
        if decay:
            gradient.addcmul_(values, step.applies, value=decay)
        torch.addcmul(gradient, velocity, kept, out=velocity)
        direction = gradient.add_(velocity, alpha=momentum) if nesterov else velocity
        values.addcmul_(direction, step.lr, value=-1)


@_kernel
def controlled_adam(
    p: Tensor,
    g: Tensor,
    m: Tensor,
    v: Tensor,
    control: Tensor,
    n: int,
    beta1: float,
    beta2: float,
    eps: float,
    decay: float,
    decoupled: int,
) -> None:
    """Apply Adam, or AdamW if `decoupled`."""
    step = _Control(control, p.dtype)
    for values, gradients, first, second in _chunks(p, g, m, v):
        gradient = step.gradient(gradients)
        if decay and decoupled:
            values.mul_(1 - step.lr * decay)
        elif decay:
            gradient.add_(values, alpha=decay)
        direction = step.moments(gradient, first, second, (beta1, beta2), eps)
        values.addcmul_(direction, step.lr / step.fix1, value=-1)


@_kernel
def controlled_direction(
    p: Tensor,
    g: Tensor,
    m: Tensor,
    v: Tensor,
    out: Tensor,
    control: Tensor,
    n: int,
    beta1: float,
    beta2: float,
    eps: float,
    decay: float,
) -> None:
    """Update Adam's moments, and write the direction of AdamW to `out`."""
    step = _Control(control, p.dtype)
    for values, gradients, first, second, target in _chunks(p, g, m, v, out):
        direction = step.moments(step.gradient(gradients), first, second, (beta1, beta2), eps)
        torch.where(
            step.skips, target, direction.div_(step.fix1).add_(values, alpha=decay), out=target
        )


@_kernel
def controlled_descent(p: Tensor, u: Tensor, control: Tensor, n: int) -> None:
    """Compute p -= u, unless the step is skipped."""
    for values, step in _chunks(p, u):
        values.sub_(step.masked_fill(control[0] == 0, 0))


@_kernel
def slot_squares(x: Tensor, starts: Tensor, stops: Tensor, out: Tensor, slots: int) -> None:
    """Sum the squares of each range in float64. `starts` and `stops` are on the host."""
    ranges = list(zip(starts.tolist(), stops.tolist(), strict=True))
    if ranges and not x.is_cpu:  # `vector_norm` would make a float64 copy
        views = views_of(x, ranges)
        if not all(map(len, views)):  # the kernel of some versions miscounts empty tensors
            zero = x.new_zeros(1)
            views = [view if len(view) else zero for view in views]
        torch.square(torch.stack(norm_each(views, out.dtype)).to(out.dtype), out=out)
        return
    norms = []
    for start, stop in ranges:
        parts = [torch.linalg.vector_norm(p, dtype=out.dtype) for (p,) in _chunks(x[start:stop])]
        norms.append(parts[0] if len(parts) == 1 else torch.linalg.vector_norm(torch.stack(parts)))
    if norms:
        torch.square(torch.stack(norms), out=out)


@_kernel
def slot_scale(x: Tensor, starts: Tensor, stops: Tensor, factors: Tensor, slots: int) -> None:
    """Multiply each range by its factor. `starts` and `stops` are on the host."""
    ranges = list(zip(starts.tolist(), stops.tolist(), strict=True))
    views = views_of(x, ranges)
    scalars = factors.to(x.dtype).unbind()
    for group in join_short(ranges):
        if x.is_cpu or len(group) == 1:
            for index in group:
                views[index].mul_(scalars[index])
        else:  # the multi-tensor kernel does not broadcast
            spread = torch.cat([scalars[index].expand_as(views[index]) for index in group])
            targets = [views[index] for index in group]
            multiply_each(targets, spread.split([len(view) for view in targets]))


@_kernel
def scale_u8(x: Tensor, out: Tensor, n: int, scale: float, shift: float) -> None:
    """Compute out = x * scale + shift."""
    out.view(x.shape).copy_(x).mul_(scale).add_(shift)


@_kernel
def softmax_forward(x: Tensor, out: Tensor, rows: int, cols: int, log: int) -> None:
    """Compute the softmax of each row, or its logarithm."""
    out.copy_(x.log_softmax(1) if log else x.softmax(1))


@_kernel
def softmax_cross_entropy(
    logits: Tensor,
    labels: Tensor,
    loss: Tensor,
    dlogits: Tensor,
    hit: Tensor,
    rows: int,
    classes: int,
    scale: float,
    smoothing: float,
) -> None:
    """Compute the loss, gradient and hits for class labels. Too large a label gives a NaN loss."""
    ignored, places = labels < 0, labels.clamp(0, classes - 1)[:, None]
    logarithms = logits.log_softmax(1)
    chosen = logarithms.gather(1, places)
    losses = chosen[:, 0] * (smoothing - 1)
    if smoothing:
        losses.sub_(logarithms.mean(1), alpha=smoothing)
    loss.copy_(losses.masked_fill_(ignored, 0).masked_fill_(labels >= classes, torch.nan))
    hit.copy_(logits.argmax(1) == labels)
    slopes = logarithms.exp_().scatter_(1, places, chosen.exp_().sub_(1 - smoothing))
    if smoothing:
        slopes.sub_(smoothing / classes)
    torch.mul(slopes.masked_fill_(ignored[:, None], 0), scale, out=dlogits)


@_kernel
def softmax_cross_entropy_shares(
    logits: Tensor,
    shares: Tensor,
    loss: Tensor,
    dlogits: Tensor,
    hit: Tensor,
    rows: int,
    classes: int,
    scale: float,
    smoothing: float,
) -> None:
    """Compute the loss, gradient and hits for soft targets."""
    logarithms, weight = logits.log_softmax(1), shares.sum(1, keepdim=True)
    target = torch.add(shares * (1 - smoothing), weight, alpha=smoothing / classes)
    torch.neg((target * logarithms).sum(1), out=loss)
    hit.copy_((logits.argmax(1) == shares.argmax(1)) & (weight[:, 0] > 0))
    torch.mul(logarithms.exp_().mul_(weight).sub_(target), scale, out=dlogits)


@_kernel
def pair_loss(
    x: Tensor,
    target: Tensor,
    loss: Tensor,
    dx: Tensor,
    rows: int,
    cols: int,
    scale: float,
    kind: int,
    delta: float,
) -> None:
    """Compute a regression loss of each row, and its gradient."""
    name, error = _LOSSES[kind], x - target
    if name == "relative_l2":
        size, norm = (torch.linalg.vector_norm(part, dim=1) for part in (error, target))
        torch.div(size, norm.masked_fill_(norm <= delta, 1), out=loss)
        torch.mul(error, (scale / (size * norm)).masked_fill_(size == 0, 0)[:, None], out=dx)
        return
    if name == "mse":
        each, slope, scale = error.square(), error, 2 * scale
    elif name == "huber":
        slope = error.clamp(-delta, delta)
        each = slope * error.sub_(slope, alpha=0.5)
    elif name == "mae":
        each, slope = error.abs(), error.sign()
    else:
        each = x.clamp(min=0) - x * target + x.abs().neg_().exp_().log1p_()
        slope = x.sigmoid() - target
    torch.sum(each, 1, out=loss)
    torch.mul(slope, scale, out=dx)
