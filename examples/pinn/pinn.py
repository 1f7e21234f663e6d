"""A physics-informed network for the heat equation u_t = 0.1 u_xx on the unit square.

With u(x, 0) = sin(pi x) and u(0, t) = u(1, t) = 0, the solution is exp(-0.1 pi^2 t) sin(pi x).
"""

import torch
from torch import nn

DIFFUSIVITY = 0.1


def solution(x, t):
    return torch.exp(-DIFFUSIVITY * torch.pi**2 * t) * torch.sin(torch.pi * x)


def derivative(u, variable):
    return torch.autograd.grad(u.sum(), variable, create_graph=True)[0]


class Heat(nn.Module):
    def __init__(self, width=32):
        super().__init__()
        self.body = nn.Sequential(
            nn.Linear(2, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 1)
        ).double()

    def forward(self, x, t):
        return self.body(torch.stack([x, t], dim=1))[:, 0]

    def draw_points(self, count):
        weight = self.body[0].weight
        return torch.rand(2, count, dtype=weight.dtype, device=weight.device)

    def training_step(self, batch):
        x, t = (values.requires_grad_() for values in self.draw_points(len(batch)).unbind())
        u = self(x, t)
        residual = (derivative(u, t) - DIFFUSIVITY * derivative(derivative(u, x), x)) ** 2
        initial = (self(x, torch.zeros_like(t)) - torch.sin(torch.pi * x)) ** 2
        boundary = self(x.round(), t) ** 2
        terms = {"residual": residual.mean(), "conditions": (initial + boundary).mean()}
        return {"loss": list(terms.values()), **terms}

    def validation_step(self, batch):
        x, t = self.draw_points(len(batch))
        return self.training_step(batch) | {"error": (self(x, t) - solution(x, t)).abs().mean()}

    def predict_step(self, batch):
        x, t = self.draw_points(len(batch))
        return {"x": x, "t": t, "u": self(x, t)}
