"""Matrix factorization with biases (Koren et al., 2009), on sparse embedding tables."""

import torch
from torch import nn


class Factors(nn.Module):
    """Predicts a rating from a (user, item) pair of ids. A row is a bias and `width` factors."""

    def __init__(self, users: int, items: int, width: int = 8) -> None:
        super().__init__()
        self.users = nn.Embedding(users, 1 + width, sparse=True)
        self.items = nn.Embedding(items, 1 + width, sparse=True)
        self.mean = nn.Parameter(torch.zeros(1))
        nn.init.normal_(self.users.weight, std=0.05)
        nn.init.normal_(self.items.weight, std=0.05)

    def forward(self, pairs: torch.Tensor) -> torch.Tensor:
        user = self.users(pairs[:, 0])
        item = self.items(pairs[:, 1])
        affinity = (user[:, 1:] * item[:, 1:]).sum(1, keepdim=True)
        return self.mean + user[:, :1] + item[:, :1] + affinity
