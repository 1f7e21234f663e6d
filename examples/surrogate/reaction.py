"""A surrogate for one time step of a chemical reaction, here the logistic equation."""

import math

import torch

GROWTH = math.exp(0.1)  # in one time step


class Reaction(torch.nn.Module):
    """Maps the concentration of each cell, of shape (cells, 1), to its next value."""

    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(1, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1)
        )

    def forward(self, u):
        return {"next": u + 0.1 * u * (1 - u) * self.net(u)}

    def training_step(self, batch):
        u = torch.rand(len(batch), 1)
        exact = GROWTH * u / (1 + (GROWTH - 1) * u)
        return (100 * (self(u)["next"] - exact)).square().mean()
