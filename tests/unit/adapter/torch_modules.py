"""PyTorch modules as people write them, small, for `tests/unit/adapter/test_from_torch.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

torch = pytest.importorskip("torch")
nn, F = torch.nn, torch.nn.functional
Module: Any = nn.Module


class Gated(Module):  # type: ignore[misc]
    """The block of mobilenet v3 and efficientnet, whose branch may be left out."""

    def __init__(self) -> None:
        super().__init__()
        self.wide = nn.Sequential(nn.Conv2d(3, 8, 1), nn.BatchNorm2d(8), nn.Hardswish())
        self.one, self.other = nn.Conv2d(8, 4, 1), nn.Conv2d(4, 8, 1)
        self.narrow = nn.Conv2d(8, 3, 1)

    def forward(self, x: Any) -> Any:
        wide = self.wide(x)
        gate = F.hardsigmoid(self.other(F.relu(self.one(F.adaptive_avg_pool2d(wide, 1)))))
        noise = torch.empty(len(x), 1, 1, 1).bernoulli_(0.8).div_(0.8)
        kept = noise if self.training else 1.0
        return F.dropout2d(x + self.narrow(gate * wide) * kept, 0.3, self.training)


class Dense(Module):  # type: ignore[misc]
    """A block of densenet: each layer gets what all before it have made."""

    def __init__(self) -> None:
        super().__init__()
        self.parts = nn.ModuleList(nn.Conv2d(3 + 2 * i, 2, 3, padding=1) for i in range(3))

    def forward(self, x: Any) -> Any:
        found = [x]
        for part in self.parts:
            found.append(part(F.leaky_relu(torch.cat(found, 1), 0.1)))
        return torch.cat(found, 1)


class Upsampled(Module):  # type: ignore[misc]
    """A U-Net that interpolates, pads, and takes parts of the channels."""

    def __init__(self) -> None:
        super().__init__()
        self.down = nn.Conv2d(2, 4, 3, stride=2, padding=1, padding_mode="reflect")
        self.deep = nn.Conv2d(4, 4, 3, stride=2, padding=1)
        self.up = nn.ConvTranspose2d(4, 4, 3, 2, 1, output_padding=1, bias=False)
        self.last = nn.Conv2d(8, 3, 1)

    def forward(self, x: Any) -> Any:
        half = self.down(x).relu()
        deep = F.max_pool2d(half, 3, 2, ceil_mode=True)
        up = F.interpolate(self.up(self.deep(half) + deep), x.shape[-2:], mode="bilinear")
        one, other = F.interpolate(half, scale_factor=2).chunk(2, dim=1)
        return self.last(torch.cat([up, F.pad(one * other, (1, 0, 0, 1))[..., 1:, :-1], x], 1))


class Written(Module):  # type: ignore[misc]
    """Causal attention written out, with its mask in a buffer, and a GELU written out."""

    def __init__(self, width: int = 8, heads: int = 2, tokens: int = 6) -> None:
        super().__init__()
        self.heads = heads
        self.qkv, self.out = nn.Linear(width, 3 * width, False), nn.Linear(width, width, False)
        self.drop = nn.Dropout(0.2)
        self.register_buffer("mask", torch.tril(torch.ones(tokens, tokens))[None, None])
        self.wide = nn.Parameter(torch.randn(width, 12) / 3)
        self.positions = nn.Embedding(tokens, width)

    def forward(self, x: Any) -> Any:
        n, t, width = x.shape
        x = x + self.positions(torch.arange(t))
        q, k, v = (
            one.view(n, t, self.heads, -1).transpose(1, 2) for one in self.qkv(x).chunk(3, dim=-1)
        )
        scores = q @ k.transpose(-2, -1) / (width // self.heads) ** 0.5
        scores = scores.masked_fill(self.mask[:, :, :t, :t] == 0, float("-inf"))
        y = self.drop(F.softmax(scores, dim=-1)) @ v
        x = x + self.out(y.transpose(1, 2).reshape(n, t, width))
        x = torch.matmul(x, self.wide)
        return 0.5 * x * (1 + torch.tanh(0.7978845608 * (x + 0.044715 * torch.pow(x, 3))))


class Crossed(Module):  # type: ignore[misc]
    """Attention between two sequences, of which one has been turned by constants."""

    def __init__(self) -> None:
        super().__init__()
        self.q, self.k, self.v = (nn.Linear(8, 8) for _ in range(3))
        self.register_buffer("turn", torch.linspace(0.5, 1.5, 4))

    def forward(self, x: Any) -> Any:
        n, t, _ = x.shape
        q, k, v = (one(x).view(n, t, 2, 4).transpose(1, 2) for one in (self.q, self.k, self.v))
        one = torch.einsum("bhij,bhjd->bhid", torch.einsum("bhid,bhjd->bhij", q, k), v * self.turn)
        other = F.scaled_dot_product_attention(q, k, v, attn_mask=torch.eye(t), scale=0.3)
        return (one - other).transpose(1, 2).flatten(2)


class BothWays(Module):  # type: ignore[misc]
    """The last states of both directions, as classifiers of texts take them."""

    def __init__(self, kind: Any, **more: Any) -> None:
        super().__init__()
        self.inner = kind(3, 4, num_layers=2, bidirectional=True, dropout=0.2, **more)
        self.out = nn.Linear(8, 2)

    def forward(self, x: Any) -> Any:
        if not self.inner.batch_first:
            x = x.transpose(0, 1)
        states = self.inner(x)[1]
        states = states[0] if isinstance(states, tuple) else states
        return self.out(torch.cat([states[-2], states[-1]], dim=1))


class Fields(Module):  # type: ignore[misc]
    """An image, some numbers, and words."""

    def __init__(self) -> None:
        super().__init__()
        self.look = nn.Sequential(nn.Conv2d(3, 4, 3), nn.ReLU(), nn.AdaptiveAvgPool2d(1))
        self.words, self.out = nn.Embedding(9, 4), nn.Linear(11, 2)

    def forward(self, image: Any, facts: Any, text: Any) -> Any:
        parts = [self.look(image).flatten(1), facts, self.words(text).mean(dim=1)]
        return self.out(torch.cat(parts, dim=1))


WRITTEN: dict[str, tuple[Callable[[], Any], tuple[int, ...]]] = {
    "gated": (Gated, (6, 5, 3)),
    "densely connected": (Dense, (5, 4, 3)),
    "upsampled": (Upsampled, (8, 12, 2)),
    "attention written out": (Written, (5, 8)),
    "attention with constants": (Crossed, (5, 8)),
    "lstm both ways": (lambda: BothWays(nn.LSTM, batch_first=True, bias=False), (5, 3)),
    "gru both ways": (lambda: BothWays(nn.GRU), (5, 3)),
}
