"""The PyTorch modules of `families.py`: one ordinary model of each family, at a realistic size."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F


class Skip(nn.Sequential):
    """A sequence of modules with a residual connection."""

    def forward(self, x: Tensor) -> Tensor:
        return x + super().forward(x)


class Moved(nn.Sequential):
    """A sequence of modules that is applied with the channel axis last."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.permute(0, 2, 3, 1)).permute(0, 3, 1, 2)


def conv_norm(
    inputs: int, outputs: int, kernel: int, stride: int = 1, groups: int = 1
) -> nn.Module:
    conv = nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, groups=groups, bias=False)
    return nn.Sequential(conv, nn.BatchNorm2d(outputs))


def classifier(channels: int) -> list[nn.Module]:
    return [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 10)]


def inverted_residual(inputs: int, outputs: int, stride: int) -> nn.Module:
    wide = 6 * inputs
    block = Skip if inputs == outputs and stride == 1 else nn.Sequential
    expand, depthwise = conv_norm(inputs, wide, 1), conv_norm(wide, wide, 3, stride, wide)
    return block(expand, nn.ReLU6(), depthwise, nn.ReLU6(), conv_norm(wide, outputs, 1))


def mobilenet() -> nn.Module:
    blocks = [inverted_residual(*sizes) for sizes in ((32, 32, 1), (32, 64, 2), (64, 64, 1))]
    return nn.Sequential(conv_norm(3, 32, 3, 2), nn.ReLU6(), *blocks, *classifier(64))


def cosmoflow() -> nn.Module:
    layers: list[nn.Module] = []
    for inputs, outputs in ((4, 32), (32, 64), (64, 128)):
        layers += [nn.Conv3d(inputs, outputs, 3, padding=1), nn.LeakyReLU(0.3), nn.MaxPool3d(2)]
    head = nn.Linear(128 * 4**3, 128), nn.LeakyReLU(0.3), nn.Linear(128, 4)
    return nn.Sequential(*layers, nn.Flatten(), *head)


class Recurrent(nn.Module):
    def __init__(self, kind: type[nn.LSTM | nn.GRU]) -> None:
        super().__init__()
        self.cells, self.head = kind(64, 256, 2, batch_first=True), nn.Linear(256, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.cells(x)[0][:, -1])


def encoder() -> nn.Module:
    layers = [nn.TransformerEncoderLayer(256, 4, 1024, 0.0, batch_first=True) for _ in range(2)]
    return nn.Sequential(nn.Linear(32, 256), *layers, nn.Linear(256, 4))


class Dilated(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        convs = [nn.Conv1d(64, 64, 3, padding=2**i, dilation=2**i) for i in range(6)]
        blocks = [Skip(conv, nn.ReLU()) for conv in convs]
        self.body = nn.Sequential(nn.Conv1d(4, 64, 7, padding=3), nn.ReLU(), *blocks)
        self.head = nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(x.transpose(1, 2)).mean(2))


def bottlenecks(width: int, groups: int) -> nn.Module:
    layers: list[nn.Module] = []
    for _ in range(2):
        middle = conv_norm(width, width, 3, groups=groups)
        body = conv_norm(512, width, 1), nn.ReLU(), middle, nn.ReLU(), conv_norm(width, 512, 1)
        layers += [Skip(*body), nn.ReLU()]
    return nn.Sequential(conv_norm(3, 512, 4, 4), nn.ReLU(), *layers, *classifier(512))


def narrow_mlp() -> nn.Module:
    hidden = [layer for _ in range(5) for layer in (nn.Linear(50, 50), nn.Tanh())]
    return nn.Sequential(nn.Linear(2, 50), nn.Tanh(), *hidden, nn.Linear(50, 1))


def double_conv(inputs: int, outputs: int) -> nn.Module:
    convs = (nn.Conv2d(channels, outputs, 3, padding=1) for channels in (inputs, outputs))
    return nn.Sequential(*(m for c in convs for m in (c, nn.GroupNorm(8, outputs), nn.SiLU())))


class UNetLevel(nn.Module):
    def __init__(self, inputs: int, width: int, depth: int) -> None:
        super().__init__()
        self.before, self.after = double_conv(inputs, width), double_conv(2 * width, width)
        inner = UNetLevel(width, 2 * width, depth - 1) if depth else double_conv(width, 2 * width)
        self.inner = nn.Sequential(
            nn.MaxPool2d(2), inner, nn.ConvTranspose2d(2 * width, width, 2, 2)
        )

    def forward(self, x: Tensor) -> Tensor:
        x = self.before(x)
        return self.after(torch.cat([x, self.inner(x)], 1))


class ConvNeXtBlock(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.depthwise = nn.Conv2d(width, width, 7, padding=3, groups=width)
        mlp = nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        self.mlp = Moved(nn.LayerNorm(width), *mlp)
        self.scale = nn.Parameter(torch.full((width, 1, 1), 1e-2))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.scale * self.mlp(self.depthwise(x))


def convnext() -> nn.Module:
    first = nn.Conv2d(3, 96, 4, 4), Moved(nn.LayerNorm(96)), ConvNeXtBlock(96), ConvNeXtBlock(96)
    second = Moved(nn.LayerNorm(96)), nn.Conv2d(96, 192, 2, 2), ConvNeXtBlock(192)
    return nn.Sequential(*first, *second, *classifier(192))


class Attention(nn.Module):
    def __init__(self, width: int, heads: int, causal: bool) -> None:
        super().__init__()
        self.heads = heads
        self.causal = causal
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        n, tokens, width = x.shape
        q, k, v = self.qkv(x).view(n, tokens, 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        y = F.scaled_dot_product_attention(q, k, v, is_causal=self.causal)
        return self.out(y.transpose(1, 2).reshape(n, tokens, width))


def transformer(width: int, depth: int, heads: int, causal: bool) -> nn.Module:
    layers: list[nn.Module] = []
    for _ in range(depth):
        mlp = nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        layers += [Skip(nn.LayerNorm(width), Attention(width, heads, causal))]
        layers += [Skip(nn.LayerNorm(width), *mlp)]
    return nn.Sequential(*layers, nn.LayerNorm(width))


class GPT(nn.Module):
    def __init__(self, width: int = 256, vocabulary: int = 50_000, context: int = 256) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Parameter(torch.zeros(context, width))
        self.body = transformer(width, depth=4, heads=4, causal=True)
        self.head = nn.Linear(width, vocabulary, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(self.tokens(x) + self.positions))


class Family(NamedTuple):
    """A model and its batch.

    Attributes:
        make: Returns the module, or is the name of a built-in model that has a PyTorch version.
        batch: Shape of a batch, channels last.
        classifies: Whether the loss is cross-entropy instead of the mean squared error.
    """

    make: Callable[[], nn.Module] | str
    batch: tuple[int, ...]
    classifies: bool = True


FAMILIES = {
    "mobilenet": Family(mobilenet, (8, 96, 96, 3)),
    "cosmoflow": Family(cosmoflow, (4, 32, 32, 32, 4), False),
    "lstm": Family(lambda: Recurrent(nn.LSTM), (32, 100, 64)),
    "gru": Family(lambda: Recurrent(nn.GRU), (32, 100, 64)),
    "encoder": Family(encoder, (2, 1024, 32), False),
    "dilated": Family(Dilated, (16, 2048, 4)),
    "bottleneck": Family(lambda: bottlenecks(128, 1), (8, 108, 108, 3)),
    "resnext": Family(lambda: bottlenecks(256, 32), (8, 108, 108, 3)),
    "narrow_mlp": Family(narrow_mlp, (8192, 2), False),
    "unet": Family(
        lambda: nn.Sequential(UNetLevel(3, 32, 1), nn.Conv2d(32, 3, 1)), (4, 64, 64, 3), False
    ),
    "convnext": Family(convnext, (4, 224, 224, 3)),
    "fno": Family("fno", (8, 64, 64, 3), False),
    "gpt": Family(GPT, (2, 256)),
}
