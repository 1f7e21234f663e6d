"""PyTorch modules with our kernels: outputs, gradients and weights are theirs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from mpidl.nn import Model, from_torch, to_torch
from tests.unit.adapter.torch_modules import WRITTEN, Fields

torch = pytest.importorskip("torch")
from mpidl.adapter.convert.check import DropNothing  # noqa: E402

pytestmark = pytest.mark.ci

nn, F = torch.nn, torch.nn.functional
Module: Any = nn.Module


class Convolutions(Module):  # type: ignore[misc]
    """As in PyTorch's first examples: functions and methods in `forward`."""

    def __init__(self) -> None:
        super().__init__()
        self.one = nn.Conv2d(2, 6, (3, 5), padding=(1, 2), dilation=1, bias=False)
        self.norm = nn.BatchNorm2d(6, eps=1e-3, momentum=0.3)
        self.two = nn.Conv2d(6, 8, 3, stride=2, padding="valid", groups=2)
        self.drop = nn.Dropout(0.5)
        self.out = nn.Linear(8 * 3 * 2, 3)

    def forward(self, x: Any) -> Any:
        x = F.relu(self.norm(self.one(x)))
        x = self.drop(F.max_pool2d(torch.tanh(self.two(x)), (2, 2)))
        return F.log_softmax(self.out(x.view(-1, 8 * 3 * 2)), dim=1)


class Block(Module):  # type: ignore[misc]
    """A residual block whose sum is in place."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(outputs)
        self.relu = nn.ReLU(inplace=True)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        down = [nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs)]
        self.downsample = nn.Sequential(*down) if stride > 1 else None

    def forward(self, x: Any) -> Any:
        identity = x
        out = self.bn2(self.conv2(self.relu(self.bn1(self.conv1(x)))))
        if self.downsample is not None:
            identity = self.downsample(x)
        out += identity
        return self.relu(out)


class UNet(Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.down = nn.Conv2d(2, 6, 3, padding=1)
        self.norm = nn.GroupNorm(2, 6)
        self.inner = nn.Conv2d(6, 10, 3, padding=1)
        self.up = nn.ConvTranspose2d(10, 6, 2, stride=2)
        self.last = nn.Conv2d(12, 3, 1)

    def forward(self, x: Any) -> Any:
        wide = F.silu(self.norm(self.down(x)))
        deep = F.relu(self.inner(F.avg_pool2d(wide, 2)))
        return self.last(torch.cat([self.up(deep), wide], dim=1))


class Recurrent(Module):  # type: ignore[misc]
    def __init__(self, kind: Any, result: Callable[[Any, Any], Any]) -> None:
        super().__init__()
        self.embedding = nn.Embedding(7, 5)
        self.inner = kind(5, 6, num_layers=2, batch_first=True, dropout=0.2)
        self.out = nn.Linear(6, 7)
        self.result = result

    def forward(self, x: Any) -> Any:
        outputs, state = self.inner(self.embedding(x))
        return self.out(self.result(outputs, state))


class Attention(Module):  # type: ignore[misc]
    """Causal attention as GPTs write it."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)

    def forward(self, x: Any) -> Any:
        n, t, width = x.size()
        parts = self.qkv(x).split(width, dim=2)
        q, k, v = (one.view(n, t, self.heads, width // self.heads).transpose(1, 2) for one in parts)
        y = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        return self.out(y.transpose(1, 2).contiguous().view(n, t, width))


class GPT(Module):  # type: ignore[misc]
    """With positions and, if wanted, tied outputs."""

    def __init__(self, tied: bool) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(7, 8), nn.Embedding(5, 8)
        self.norm1, self.attention = nn.LayerNorm(8), Attention(8, 2)
        self.norm2, self.wide, self.narrow = nn.LayerNorm(8), nn.Linear(8, 12), nn.Linear(12, 8)
        self.head = nn.Linear(8, 7, bias=False)
        if tied:
            self.head.weight = self.tokens.weight

    def forward(self, x: Any) -> Any:
        x = self.tokens(x) + self.positions(torch.arange(x.size(1)))
        x = x + self.attention(self.norm1(x))
        x = x + self.narrow(F.gelu(self.wide(self.norm2(x)), approximate="tanh"))
        return self.head(x)


class Patches(Module):  # type: ignore[misc]
    """A vision transformer with a class token, of PyTorch's own layers."""

    def __init__(self) -> None:
        super().__init__()
        self.cut = nn.Conv2d(3, 8, 4, stride=4)
        self.first = nn.Parameter(torch.randn(1, 1, 8))
        self.positions = nn.Parameter(torch.randn(1, 7, 8))
        self.inner = nn.TransformerEncoderLayer(8, 2, 16, 0.0, F.gelu, batch_first=True)
        self.out = nn.Linear(8, 3)

    def forward(self, x: Any) -> Any:
        x = self.cut(x).flatten(2).transpose(1, 2)
        x = torch.cat([self.first.expand(len(x), -1, -1), x], dim=1) + self.positions
        return self.out(self.inner(x)[:, 0])


class Scaled(Module):  # type: ignore[misc]
    """A block of convnext, and the inverted bottleneck of mobilenet."""

    def __init__(self) -> None:
        super().__init__()
        self.deep = nn.Conv2d(4, 4, 3, padding=1, groups=4)
        self.norm, self.wide, self.narrow = nn.LayerNorm(4), nn.Linear(4, 9), nn.Linear(9, 4)
        self.scale = nn.Parameter(torch.randn(4, 1, 1))
        first = [nn.BatchNorm2d(4), nn.Conv2d(4, 8, 1, bias=False), nn.BatchNorm2d(8), nn.ReLU6()]
        self.bottleneck = nn.Sequential(*first, nn.Conv2d(8, 8, 3, groups=8), nn.ReLU6())

    def forward(self, x: Any) -> Any:
        y = self.norm(self.deep(x).permute(0, 2, 3, 1))
        y = self.narrow(F.gelu(self.wide(y))).permute(0, 3, 1, 2)
        return self.bottleneck(x + self.scale * y).mean((2, 3))


def residual() -> Any:
    blocks = nn.Sequential(Block(4, 4, 1), Block(4, 6, 2))
    stem = [nn.Conv2d(3, 4, 3, padding=1), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
    return nn.Sequential(*stem, blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(6, 4))


def volumes() -> Any:
    """Max pooling with overlapping, padded and incomplete windows, and fused activations."""
    first = nn.Conv3d(2, 4, 3, padding=1), nn.BatchNorm3d(4), nn.LeakyReLU(0.2)
    pool = nn.MaxPool3d((3, 2, 2), (2, 1, 2), (1, 0, 1), ceil_mode=True)
    second = nn.Conv3d(4, 4, 1, groups=4), nn.GroupNorm(2, 4), nn.ReLU6(), nn.MaxPool3d(2)
    return nn.Sequential(*first, pool, *second, nn.Flatten(2), nn.MaxPool1d(2, 1), nn.Flatten())


MODULES: dict[str, tuple[Callable[[], Any], tuple[int, ...]]] = {
    "mlp": (lambda: nn.Sequential(nn.Linear(6, 8), nn.GELU(), nn.Linear(8, 3, bias=False)), (6,)),
    "convolutions": (Convolutions, (15, 10, 2)),
    "residual": (residual, (12, 12, 3)),
    "volumes": (volumes, (6, 5, 7, 2)),
    "unet": (UNet, (8, 6, 2)),
    "gpt": (lambda: GPT(tied=False), (5,)),
    "gpt tied": (lambda: GPT(tied=True), (5,)),
    "vision transformer": (Patches, (8, 12, 3)),
    "convnext, mobilenet": (Scaled, (5, 6, 4)),
    "lstm": (lambda: Recurrent(nn.LSTM, lambda y, state: y), (4,)),
    "lstm last step": (lambda: Recurrent(nn.LSTM, lambda y, state: y[:, -1]), (4,)),
    "gru last state": (lambda: Recurrent(nn.GRU, lambda y, state: state[-1]), (4,)),
    **WRITTEN,
}


@pytest.mark.ci("volumes", "gated")
@pytest.mark.slow
@pytest.mark.parametrize("name", MODULES)
def test_a_step_is_that_of_the_module(name: str) -> None:
    """`from_torch` compares outputs and gradients itself; here both take a step of training."""
    make, shape = MODULES[name]
    torch.manual_seed(0)
    module = make()
    state = {key: value.clone() for key, value in module.state_dict().items()}
    model = from_torch(module, shape, NumpyOps())
    same(to_torch(model, module), state)
    same(module.state_dict(), state)
    x = samples(model, shape)
    y, backward = without_dropout(model).forward(x, train=True)
    backward(y.copy(), None)
    model.parameters.values -= 0.1 * model.parameters.gradients
    step(module, x)
    found = to_torch(model, module)
    for key, value in module.state_dict().items():
        if not key.endswith("num_batches_tracked"):
            torch.testing.assert_close(found[key], value, rtol=1e-3, atol=1e-5)


def test_several_inputs_are_one_row() -> None:
    module = Fields().eval()
    shapes = {"image": (5, 4, 3), "facts": (3,), "text": (6,)}
    model = from_torch(module, shapes, NumpyOps())
    generator = np.random.default_rng(0)
    image, facts = (generator.standard_normal((2, *shapes[name])) for name in ("image", "facts"))
    text = generator.integers(0, 9, (2, 6))
    rows = np.concatenate([one.reshape(2, -1) for one in (image, facts, text)], axis=1)
    fields = [torch.from_numpy(one).float() for one in (image.transpose(0, 3, 1, 2), facts)]
    wanted = module(*fields, torch.from_numpy(text)).detach()
    torch.testing.assert_close(torch.from_numpy(model.forward(rows)[0]), wanted)
    same(to_torch(model, module, shapes), module.state_dict())


def same(found: dict[str, Any], wanted: dict[str, Any]) -> None:
    assert found.keys() == wanted.keys()
    assert all(torch.equal(found[name], wanted[name]) for name in wanted)


def samples(model: Model, shape: tuple[int, ...]) -> Any:
    generator = np.random.default_rng(1)
    if model.takes_ids:
        return generator.integers(0, 7, (5, *shape))
    return generator.standard_normal((5, *shape)).astype(np.float32)


def without_dropout(model: Model) -> Model:
    for layer in model.walk():
        if hasattr(layer, "rate"):
            layer.rate = 0.0
    return model


def step(module: Any, x: Any) -> None:
    """A step of SGD whose loss is half the sum of the squares of the outputs."""
    for one in module.modules():
        if isinstance(one, nn.RNNBase):
            one.dropout = 0.0
    inputs = torch.from_numpy(x)
    inputs = inputs.movedim(-1, 1).contiguous() if x.ndim >= 4 else inputs
    module.train()
    with DropNothing():
        outputs = module(inputs)
    (outputs.square().sum() / 2).backward()
    torch.optim.SGD(module.parameters(), 0.1).step()


class Odd(Module):  # type: ignore[misc]
    """Something that has no counterpart, in a `forward` of one line."""

    def __init__(self, function: Callable[[Any], Any]) -> None:
        super().__init__()
        self.inner = nn.Linear(4, 4)
        self.function = function

    def forward(self, x: Any) -> Any:
        return self.function(self.inner(x))


class Buffer(Module):  # type: ignore[misc]
    """Adds a buffer, and counts its passes in it if wanted."""

    def __init__(self, counts: bool) -> None:
        super().__init__()
        self.inner, self.counts = nn.Linear(4, 4), counts
        self.register_buffer("table", torch.ones(4))

    def forward(self, x: Any) -> Any:
        if self.counts:
            self.table += 1
            return self.inner(x)
        return self.inner(x) + self.table


def shared() -> Any:
    inner = nn.Linear(4, 4)
    return nn.Sequential(inner, nn.ReLU(), inner)


REFUSED: dict[str, tuple[Callable[[], Any], tuple[int, ...], str]] = {
    "operation": (lambda: Odd(torch.erf), (4,), r"Odd, test_from_torch.py:\d+: .* erf\b"),
    "always dropped": (lambda: Odd(F.dropout), (4,), "in evaluation"),
    "values decide": (lambda: Odd(lambda x: x if x.sum() > 0 else -x), (4,), "recorded"),
    "no affine": (lambda: nn.BatchNorm2d(2, affine=False), (5, 5, 2), "affine=False"),
    "cumulative statistics": (
        lambda: nn.BatchNorm2d(2, momentum=None),
        (5, 5, 2),
        "momentum=None",
    ),
    "two outputs": (lambda: Odd(lambda x: (x, x)), (4,), "single tensor"),
    "batch statistics": (
        lambda: nn.BatchNorm2d(2, track_running_stats=False),
        (5, 5, 2),
        "track_running_stats",
    ),
    "changed buffer": (lambda: Buffer(counts=True), (4,), "changes table"),
    "renormalized": (lambda: nn.Embedding(7, 4, max_norm=1.0), (3,), "changes weight"),
    "shared": (shared, (4,), "several operations"),
    "computed": (lambda: nn.utils.parametrizations.weight_norm(nn.Linear(4, 2)), (4,), "computed"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_has_no_counterpart_is_named(name: str) -> None:
    make, shape, message = REFUSED[name]
    with pytest.raises(ConfigError, match=message):
        from_torch(make(), shape, NumpyOps())
