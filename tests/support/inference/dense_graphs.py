"""Draws PyTorch modules that branch, and computes their limited predictions independently."""

import math
import random

import torch
from torch import nn
from torch.nn import functional

SHAPES = {"u": (7,), "x": (2,), "points": (7, 2), "basis": (4, 6)}  # of the inputs
OUTPUTS = 6
WIDTHS = 3, 8, 16, 21, 32, 40
ACTIVATIONS = (
    *(nn.ReLU, nn.Tanh, nn.GELU, nn.SiLU, nn.Sigmoid, nn.ELU, nn.SELU, nn.Softplus, nn.Mish),
    *(nn.LeakyReLU, nn.PReLU, lambda: nn.GELU("tanh"), lambda: nn.ReLU(inplace=True)),
    *(lambda: torch.sin, lambda: torch.tanh, lambda: functional.silu),
)


class Drawn(nn.Module):
    """Up to six blocks between an encoder of some inputs and one of several heads."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.draw = random.Random(seed)
        self.parts, self.tensors = nn.ModuleList(), nn.ParameterList()
        self.width = self.draw.choice(WIDTHS)
        self.first = self.dense(9, self.width)
        kinds = self.residual, self.gated, self.chunked, self.joined, self.shared, self.low_rank
        self.blocks = [self.draw.choice(kinds)() for _ in range(self.draw.randint(1, 6))]
        heads = self.plain, self.fixed_trunk, self.moving_trunk, self.tensor_basis, self.mixture
        self.head = heads[seed % len(heads)]()
        self.double()

    def keep(self, part):
        if isinstance(part, nn.Module):
            self.parts.append(part)
            for name, parameter in part.named_parameters():
                if "Norm" in type(part).__name__:
                    nn.init.normal_(parameter, float(name == "weight"), 0.2)
        return part

    def learned(self, *shape):
        self.tensors.append(nn.Parameter(0.5 * torch.randn(shape)))
        index = len(self.tensors) - 1
        return lambda: self.tensors[index]

    def linear(self, inputs, units):
        return self.keep(nn.Linear(inputs, units, bias=self.draw.random() < 0.8))

    def dense(self, inputs, units):
        linear = self.linear(inputs, units)
        activation = self.keep(self.draw.choice(ACTIVATIONS)())
        return lambda h: activation(linear(h))

    def residual(self):
        norm = self.draw.choice([nn.LayerNorm, nn.LayerNorm, nn.BatchNorm1d, nn.Identity])
        norm = self.keep(norm(self.width))
        inner = self.draw.choice(WIDTHS)
        up, down = self.dense(self.width, inner), self.linear(inner, self.width)
        gain = self.learned()
        before = lambda h, u: h + gain() * down(up(norm(h)))  # noqa: E731
        return self.draw.choice([before, lambda h, u: norm(h + down(up(h)))])

    def gated(self):
        gate, a, b = (self.dense(n, self.width) for n in (self.width, 7, 4))
        return lambda h, u: (1 - gate(h)) * a(u) + gate(h) * b(u[:, 2:6])

    def chunked(self):
        up = self.linear(self.width, 2 * self.width)

        def block(h, u):
            value, gate = up(h).chunk(2, dim=-1)
            return value * torch.sigmoid(gate) - h

        return block

    def joined(self):
        cut = self.draw.randrange(1, self.width)
        layer = self.dense(self.width + 4, self.width)
        return lambda h, u: layer(torch.cat([h[:, cut:], u[:, ::2], h[:, :cut]], dim=1))

    def shared(self):
        layer = self.dense(self.width, self.width)
        return lambda h, u: layer(layer(h) + h / 2)

    def low_rank(self):
        matrix, out = self.linear(self.width, 21), self.linear(3, self.width)
        return lambda h, u: h + out(torch.bmm(matrix(h).view(-1, 3, 7), u.unsqueeze(2)).squeeze(2))

    def plain(self):
        layer = self.linear(self.width, OUTPUTS)
        return lambda h, points, basis: layer(h)

    def fixed_trunk(self):
        self.register_buffer("grid", torch.linspace(0, 1, OUTPUTS)[:, None])
        trunk, bias = self.dense(1, self.width), self.learned(1)
        spellings = (
            lambda b, t: b @ t.T,
            lambda b, t: torch.einsum("bk,pk->bp", b, t),
            lambda b, t: (b[:, None] * t).sum(-1),
        )
        join = self.draw.choice(spellings)
        return lambda h, points, basis: join(h, trunk(self.grid)) + bias()

    def moving_trunk(self):
        first, second = self.dense(2, 24), self.dense(24, self.width)
        spellings = (
            lambda b, t: torch.einsum("bk,bpk->bp", b, t),
            lambda b, t: torch.matmul(t, b.unsqueeze(-1))[..., 0],
            lambda b, t: (b.unsqueeze(1).expand_as(t) * t).mean(dim=2),
        )
        join = self.draw.choice(spellings)
        return lambda h, points, basis: join(h, second(first(points)))[:, 1:]

    def tensor_basis(self):
        layer = self.linear(self.width, 4)
        spellings = (
            lambda g, basis: torch.einsum("bn,bnk->bk", g, basis),
            lambda g, basis: (g.view(-1, 4, 1, 1) * basis.reshape(-1, 4, 2, 3)).sum(1).flatten(1),
            lambda g, basis: sum(g[:, n, None] * basis[:, n] for n in range(4)),
        )
        join = self.draw.choice(spellings)
        return lambda h, points, basis: join(layer(h), basis)

    def mixture(self):
        gate = self.linear(self.width, 3)
        experts = [self.dense(self.width, OUTPUTS) for _ in range(3)]

        def head(h, points, basis):
            stacked = torch.stack([expert(h) for expert in experts], dim=-1)
            return (stacked @ gate(h).softmax(-1)[..., None]).squeeze()

        return head

    def forward(self, u, x, points, basis):
        h = self.first(torch.cat((u, x), dim=-1))
        for block in self.blocks:
            h = block(h, u)
        return 3 * self.head(h, points, basis)  # so that the limits matter


def apply_limits(limits, y):
    """Return the nearest predictions (n, channels) within stored `TargetLimits`, by bisection."""
    lower, upper = (torch.tensor(bound) for bound in limits.bounds)
    for group in limits.sums:  # the other members' bounds limit each member
        lows, highs = lower[list(group.channels)], upper[list(group.channels)]
        for index, channel in enumerate(group.channels):
            others = torch.arange(len(lows)) != index
            lower[channel] = max(lows[index], group.total - highs[others].sum())
            upper[channel] = min(highs[index], group.total - lows[others].sum())
    y = y.clamp(lower, upper)
    for group in limits.sums:
        members = torch.tensor(group.channels)
        bounds = lower[members], upper[members]
        clipped = y[:, members]
        variance, growth = (y.new_tensor(each) for each in (group.variance, group.growth))
        weights = variance + growth * clipped**2
        with torch.no_grad():
            low, high = (torch.full_like(y[:, :1], end) for end in (-300, 300))
            for _ in range(70):  # in the inverse hyperbolic sine of the shift
                middle = (low + high) / 2
                moved = (clipped + middle.sinh() * weights).clamp(*bounds)
                is_low = moved.sum(1, keepdim=True) < group.total
                low, high = middle.where(is_low, low), high.where(is_low, middle)
        # Given the members that are at a bound, the shift has a differentiable formula.
        is_free = (moved > bounds[0] + 1e-13) & (moved < bounds[1] - 1e-13)
        rest = group.total - clipped.where(is_free, moved).sum(1, keepdim=True)
        shift = rest / (weights * is_free).sum(1, keepdim=True).clamp(min=1e-150)
        y = y.index_copy(1, members, (clipped + shift * weights).where(is_free, moved))
    return y


def differentiate(function, rows):
    """Return the values (n, outputs) and Jacobians (n, outputs, inputs) of a function of rows."""
    x = torch.tensor(rows, requires_grad=True)
    y = function(x).reshape(len(x), -1)
    gradients = [torch.autograd.grad(each, x, retain_graph=True)[0] for each in y.sum(0)]
    return y.detach().numpy(), torch.stack(gradients, 1).numpy()


def predict(module, spec, rows):
    """Return the predictions of a regression without fitted transforms, for raw inputs."""
    inputs = {}
    parts = rows.split([math.prod(field.shape) for field in spec.features], 1)
    for field, part in zip(spec.features, parts, strict=True):
        centered = part.reshape(-1, *field.shape) - rows.new_tensor(field.mean)
        inputs[field.name] = centered / rows.new_tensor(field.std)
    (label,) = spec.target.fields
    y = module(**inputs) * rows.new_tensor(label.std) + rows.new_tensor(label.mean)
    return apply_limits(spec.target.limits, y) if spec.target.limits else y
