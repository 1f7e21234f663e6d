"""Modules with sparse embeddings."""

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.checkpoint import checkpoint


class Tables(nn.Module):
    """Two tables between dense layers. `use` adds another way to use the first one."""

    def __init__(self, use: str = "", rows: int = 13):
        super().__init__()
        torch.manual_seed(1)
        self.use = use
        self.scale = nn.Parameter(torch.ones(3))
        max_norm = 1.0 if use == "max_norm" else None
        self.words = nn.Embedding(13 if max_norm else rows, 3, 2, max_norm, sparse=True)
        self.hidden = nn.Linear(3, 5)
        self.bags = nn.EmbeddingBag(rows, 5, mode="sum", padding_idx=1, sparse=True)
        self.unused = nn.Embedding(1, 2, sparse=True)
        self.head = nn.Linear(5, 1)
        if use == "tied":
            self.decoder = nn.Linear(3, rows, bias=False)
            self.decoder.weight = self.words.weight

    def look_up(self, ids, scale):
        return self.words(ids) * scale

    def forward(self, ids):
        if self.use == "reentrant" and torch.is_grad_enabled():
            x = sum(checkpoint(self.look_up, i, self.scale, use_reentrant=True) for i in ids.T)
        elif self.use == "max_norm":
            x = self.look_up(ids, self.scale).sum(1)
        else:
            x = sum(self.look_up(column, self.scale) for column in ids.T)
        if self.use == "tied":
            x = x + self.decoder(x).mean(1, keepdim=True)
        if self.use == "direct":
            x = x + self.words.weight.mean(0)
        if self.use == "detached":
            x = x + self.words.weight.data.mean(0)
        if self.use == "sometimes" and (ids == 12).any():
            x = x + (ids == 12).any(1, keepdim=True) * self.words.weight.mean(0)
        return self.head((self.hidden(x) + self.bags(ids)).tanh())

    def split(self):
        """Return the parameters with sparse gradients, and the others."""
        sparse = [self.bags.weight, self.unused.weight]
        sparse += [] if self.use in ("tied", "direct") else [self.words.weight]
        return sparse, [p for p in self.parameters() if all(p is not table for table in sparse)]


class Stepping(Tables):
    def training_step(self, batch):
        return mse_loss(self(batch["x"].long()), batch["label"])


class Configured(Stepping):
    def configure_optimizers(self):
        sparse, dense = self.split()
        if self.use == "SparseAdam":
            return [torch.optim.SparseAdam(sparse, 0.01, eps=1e-3), torch.optim.SGD(dense, 0.01)]
        return [getattr(torch.optim, self.use)(self.parameters(), 0.01, eps=1e-3)]


class Late(Tables):
    """Uses all parameters, and does something unusual in the passes that `is_unusual` selects."""

    def __init__(self, use: str = ""):
        super().__init__(use)
        del self.unused

    def forward(self, ids):
        outputs = super().forward(ids)
        if not getattr(torch, "is_unusual", bool)():
            return outputs
        if self.use == "raises":
            raise ValueError("a rare branch")
        if self.use == "stray":
            self.scale.sum().backward()
        if self.use == "assigns":
            self.head.bias.data = self.head.bias.data * 0.5
        if self.use == "skips":
            return self.head(self.bags(ids))
        return outputs * (torch.nan if self.use == "nan" else 1)


def mean_error(outputs, targets):
    return mse_loss(outputs, targets)


def summed_error(outputs, targets):
    return mse_loss(outputs, targets, reduction="sum") / 8


def selected_error(outputs, targets):
    return mse_loss(outputs[targets > 0], targets[targets > 0])


def masked_error(outputs, targets):
    is_known = targets > 0
    return ((outputs - targets).square() * is_known).sum(), is_known.sum()
