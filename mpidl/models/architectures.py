"""The built-in architectures: MLP, CNN, ResNet, U-Net, FNO, LSTM and transformers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated, Literal

from msgspec import Meta

from mpidl.errors import ConfigError, ShapeError
from mpidl.models import model
from mpidl.nn import (
    Activation,
    BatchNorm,
    Concat,
    Conv1D,
    Conv2D,
    Conv3D,
    ConvTranspose2D,
    Coordinates,
    Dense,
    Dropout,
    Embedding,
    Flatten,
    GlobalAvgPool,
    GroupNorm,
    Identity,
    Layer,
    LayerNorm,
    MaxPool2D,
    PositionalEmbedding,
    Recompute,
    Reshape,
    Residual,
    Sequential,
)
from mpidl.options import NotNegative, Positive, Share

PadMode = Literal["zeros", "circular", "reflect"]
ActivationName = Literal[
    "relu", "gelu", "gelu_tanh", "silu", "tanh", "sigmoid", "hard_sigmoid", "hard_swish"
]


@model(samples="any", tiny={"hidden": (32,)})
def mlp(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    hidden: tuple[Positive, ...] = (256, 256),
    activation: ActivationName = "relu",
) -> list[Layer]:
    """Multi-layer perceptron on flattened samples.

    Args:
        hidden: Sizes of the hidden layers.
        activation: Activation function of the hidden layers. With "relu", the derivatives are
            piecewise constant; "gelu", "silu" and "tanh" give smooth derivatives.
    """
    return [Flatten(), *(Dense(units, activation=activation) for units in hidden), Dense(outputs)]


@model(samples="image", tiny={"channels": (8, 16), "hidden": (32,)})
def cnn(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    channels: tuple[Positive, ...] = (32, 64),
    hidden: tuple[Positive, ...] = (128,),
) -> list[Layer]:
    """Convolutions with max-pooling, then dense layers.

    Args:
        channels: Channels of the 3x3 convolutions, each with ReLU and a 2x2 max-pool.
        hidden: Sizes of the hidden dense layers.
    """
    layers: list[Layer] = []
    for count in channels:
        layers += [Conv2D(count, 3, relu=True), MaxPool2D(2)]
    return [*layers, Flatten(), *(Dense(units, relu=True) for units in hidden), Dense(outputs)]


@model(samples="series", tiny={"channels": (8, 16)})
def cnn1d(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    channels: tuple[Positive, ...] = (32, 64, 64),
    kernel: Positive = 7,
    synchronized: bool = True,
) -> list[Layer]:
    """Convolutions over time with global average pooling (Wang et al., 2017), for series (t, c).

    Args:
        channels: Channels of the convolutions, each with batch norm and ReLU. All but the first
            halve the length.
        kernel: Number of steps that a convolution spans.
        synchronized: Synchronize batch norm over the ranks.
    """
    layers: list[Layer] = []
    for index, count in enumerate(channels):
        layers.append(Conv1D(count, kernel, stride=2 if index else 1, pad=kernel // 2, bias=False))
        layers.append(BatchNorm(relu=True, synchronized=synchronized))
    return [*layers, GlobalAvgPool(), Dense(outputs)]


BLOCKS = {
    10: (1, 1, 1, 1),
    18: (2, 2, 2, 2),
    34: (3, 4, 6, 3),
    50: (3, 4, 6, 3),
    101: (3, 4, 23, 3),
}
BOTTLENECKS_FROM = 50  # depth
SMALL = 64  # pixels: up to this size the stem keeps the resolution
Norm = Callable[..., BatchNorm]


def _conv(channels: int, kernel: int, stride: int = 1) -> Conv2D:
    return Conv2D(channels, kernel, stride=stride, pad=kernel // 2, bias=False)


def _body(inner: int, outer: int, stride: int, norm: Norm, *, bottleneck: bool) -> list[Layer]:
    if bottleneck:
        middle = [_conv(inner, 1), norm(), _conv(inner, 3, stride), norm()]
        return [*middle, _conv(outer, 1), norm(relu=False)]
    return [_conv(inner, 3, stride), norm(), _conv(outer, 3), norm(relu=False)]


def _stage(
    inner: int, blocks: int, stride: int, channels: int, norm: Norm, *, bottleneck: bool
) -> list[Layer]:
    """Build the residual blocks of one resolution. Only the first may have a projection shortcut.

    Args:
        inner: Channels of the 3x3 convolutions.
        stride: Stride of the first block.
        channels: Channels of the input.
        bottleneck: Use three convolutions per block instead of two.
    """
    outer = 4 * inner if bottleneck else inner
    layers: list[Layer] = []
    for block in range(blocks):
        step = stride if block == 0 else 1
        changed = step > 1 or channels != outer
        shortcut = [_conv(outer, 1, step), norm(relu=False)] if changed else None
        body = _body(inner, outer, step, norm, bottleneck=bottleneck)
        layers.append(Residual(body, shortcut, relu=True))
        channels = outer
    return layers


@model(samples="image", tiny={"depth": 10, "width": 8}, real={"depth": 50})
def resnet(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    depth: Literal[10, 18, 34, 50, 101] = 18,
    width: Positive = 64,
    stem: Literal["auto", "imagenet", "small"] = "auto",
    synchronized: bool = True,
) -> list[Layer]:
    """Residual network as in torchvision, with channels last.

    Args:
        depth: Number of layers with weights. Depths of 50 and more use bottleneck blocks.
        width: Channels of the first stage.
        stem: "imagenet" (7x7 with stride 2 and pooling), "small" (3x3), or "auto" by image size.
        synchronized: Synchronize batch norm over the ranks.
    """
    norm = partial(BatchNorm, relu=True, synchronized=synchronized)
    if stem == "small" or (stem == "auto" and max(input_shape[:2]) <= SMALL):
        layers: list[Layer] = [_conv(width, 3), norm()]
    else:
        layers = [_conv(width, 7, 2), norm(), MaxPool2D(3, stride=2, pad=1)]
    bottleneck = depth >= BOTTLENECKS_FROM
    channels = width
    for stage, blocks in enumerate(BLOCKS[depth]):
        inner = width << stage
        stride = 2 if stage else 1
        layers += _stage(inner, blocks, stride, channels, norm, bottleneck=bottleneck)
        channels = 4 * inner if bottleneck else inner
    return [*layers, GlobalAvgPool(), Dense(outputs)]


resnet18 = model(samples="image", tiny={"width": 8})(partial(resnet, depth=18))
resnet50 = model(samples="image", tiny={"width": 8})(partial(resnet, depth=50))


def _double_conv(channels: int, groups: int) -> list[Layer]:
    pair = (Conv2D(channels, 3, bias=False), GroupNorm(groups, relu=True))
    return [*pair, Conv2D(channels, 3, bias=False), GroupNorm(groups, relu=True)]


@model(samples="image", tiny={"channels": (8, 16), "groups": 4})
def unet(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    channels: tuple[Positive, ...] = (64, 128, 256, 512),
    groups: Positive = 8,
) -> list[Layer]:
    """U-Net (Ronneberger et al., 2015) with group norm: (h, w, c) to (h, w, outputs).

    For regression of fields, or for segmentation with a cross-entropy at every pixel.

    Args:
        channels: Channels of each level. Each level halves the resolution, so height and width must
            be divisible by 2^(levels - 1).
        groups: Groups of the group norms; must divide all channels.

    Raises:
        ShapeError: Height or width is not divisible.
    """
    step = 1 << (len(channels) - 1)
    if input_shape[0] % step or input_shape[1] % step:
        raise ShapeError(
            f"a U-Net with {len(channels)} levels needs a height and width divisible by {step}, "
            f"got {input_shape[:2]}",
            where="model unet",
            setting="model.channels",
            remedy="set fewer levels (model.channels), or pad the images",
        )
    inner = _double_conv(channels[-1], groups)
    for here in reversed(channels[:-1]):
        inner = [
            *_double_conv(here, groups),
            Concat([Identity(), Sequential([MaxPool2D(2), *inner, ConvTranspose2D(here)])]),
            *_double_conv(here, groups),
        ]
    return [*inner, Conv2D(outputs, 1)]


def _choose_convolution(shape: tuple[int, ...], modes: int) -> type[Conv1D | Conv2D | Conv3D]:
    if len(shape) == 2:
        return Conv1D
    if len(shape) == 3:
        return Conv2D
    if len(shape) == 4 and not modes:
        return Conv3D
    raise ShapeError(
        "the model takes fields (size, channels) or (height, width, channels), but samples have "
        f"the shape {shape}",
        where="model.name = 'fno'",
        setting="model.name",
        remedy="for volumes set model.modes = 0 and model.stencil = 3; mlp takes any samples",
    )


@model(samples="any", tiny={"width": 16, "modes": 6, "depth": 3})
def fno(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: Positive = 64,
    modes: NotNegative = 16,
    depth: Positive = 4,
    coordinates: bool = False,
    stencil: Literal[1, 3, 5, 7, 9] = 1,
    pad_mode: PadMode | tuple[PadMode, ...] = "zeros",
) -> list[Layer]:
    """Fourier neural operator (Li et al., 2021) on lines, planes or volumes (*size, c).

    Each block adds a spectral and a local convolution; pointwise layers lift the input to the
    channels of the blocks and project the result to the outputs.

    Args:
        width: Channels of the blocks.
        modes: Fourier modes kept per axis; at most half of its size. 0 leaves a residual network
            of local convolutions, which is required for volumes.
        depth: Number of blocks.
        coordinates: Append the coordinates of each point (0 to 1 along each axis) as input
            channels, so that the model can locate boundaries. New runs default to true.
        stencil: Points that each local convolution spans along an axis.
        pad_mode: Boundary of the local convolutions: "zeros", "circular" (periodic) or "reflect";
            or a list with one for each spatial axis.

    Raises:
        ShapeError: The samples have too few or too many spatial axes.
    """
    point = _choose_convolution(input_shape, modes)
    if stencil == 1 and pad_mode != "zeros":
        what = "model.pad_mode cannot apply to convolutions of one point"
        raise ConfigError(what, setting="model.pad_mode", remedy="set model.stencil = 3")

    def block(*, last: bool) -> Layer:
        from mpidl.nn import SpectralConv

        local = point(width, 1) if stencil == 1 else point(width, stencil, pad_mode=pad_mode)
        if not modes:
            return Residual([local, Activation("gelu")])
        both = Residual(SpectralConv(width, modes), local)
        return both if last else Sequential([both, Activation("gelu")])

    blocks = [block(last=index == depth - 1) for index in range(depth)]
    last = [point(2 * width, 1), Activation("gelu"), point(outputs, 1)]
    return [*([Coordinates()] if coordinates else []), point(width, 1), *blocks, *last]


@model(samples="series", tiny={"units": 64, "depth": 1, "embedding": 32})
def lstm(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    units: Positive = 512,
    depth: Positive = 2,
    embedding: Positive = 256,
    sequences: bool | None = None,
    dropout: Share = 0.0,
) -> list[Layer]:
    """Stacked LSTMs for tokens (t,) or series (t, c).

    Tokens are embedded; the outputs are logits of the next token.

    Args:
        units: Size of the state.
        depth: Number of LSTM layers.
        embedding: Size of the token embeddings.
        sequences: Return an output for every step. Defaults to true for tokens and false for
            series.
        dropout: Dropout rate of the output of each LSTM layer.
    """
    from mpidl.nn import LSTM

    tokens = len(input_shape) == 1
    every = tokens if sequences is None else sequences
    layers: list[Layer] = [Embedding(outputs, embedding)] if tokens else []
    for index in range(depth):
        layers.append(LSTM(units, sequences=every or index < depth - 1))
        layers += [Dropout(dropout)] if dropout else []
    return [*layers, Dense(outputs)]


def _blocks(
    width: int, depth: int, heads: int, *, causal: bool, gelu: str, dropout: float, recompute: bool
) -> list[Layer]:
    """Build pre-norm transformer blocks (Xiong et al., 2020).

    The feed-forward network is four times wider.
    """
    from mpidl.nn import SelfAttention

    layers: list[Layer] = []

    def drop() -> list[Layer]:
        return [Dropout(dropout)] if dropout else []

    for _ in range(depth):
        attention = [LayerNorm(), SelfAttention(heads, causal=causal), *drop()]
        feed_forward = [LayerNorm(), Dense(4 * width, activation=gelu), Dense(width), *drop()]
        pair: list[Layer] = [Residual(attention), Residual(feed_forward)]
        layers += [Recompute(pair)] if recompute else pair
    return layers


@model(samples="any", tiny={"width": 64, "depth": 2, "heads": 4})
def gpt(  # noqa: PLR0913 (the keyword arguments are the settings of [model])
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: Positive = 768,
    depth: Positive = 12,
    heads: Positive = 12,
    dropout: Share = 0.0,
    recompute: bool = False,
    tied: bool = False,
    context: Annotated[int, Meta(ge=0, le=1 << 20)] = 0,
    eos_token_id: tuple[int, ...] = (),
) -> list[Layer]:
    """GPT-2 (Radford et al., 2019): tokens (t,) to logits (t, outputs) of the next token.

    Args:
        width: Size of the token embeddings.
        depth: Number of blocks.
        heads: Number of attention heads; must divide the width.
        dropout: Dropout rate of attention and feed-forward outputs.
        recompute: Recompute activations in the backward pass to save memory.
        tied: Weight tying: the output layer shares the token embedding matrix, as in GPT-2.
        context: Context length for generation, if it exceeds the window of the training data.
            Pretrained weights set it.
        eos_token_id: End-of-text tokens, at which generation stops. Pretrained weights set them.
    """
    if not all(0 <= token < outputs for token in eos_token_id):
        raise ValueError(f"eos_token_id must be in [0, {outputs}), got {list(eos_token_id)}")
    blocks = _blocks(
        width, depth, heads, causal=True, gelu="gelu_tanh", dropout=dropout, recompute=recompute
    )
    extra_positions = max(0, context - input_shape[0])
    tokens = Embedding(outputs, width, positions=True, extra_positions=extra_positions)
    logits = Dense(outputs, bias=False, init="small_normal", tied=tokens if tied else None)
    return [tokens, *blocks, LayerNorm(), logits]


@model(samples="image", tiny={"patch": 4, "width": 32, "depth": 2, "heads": 2})
def vit(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    patch: Positive = 16,
    width: Positive = 384,
    depth: Positive = 12,
    heads: Positive = 6,
    dropout: Share = 0.0,
    recompute: bool = False,
) -> list[Layer]:
    """Vision transformer (Dosovitskiy et al., 2021) with mean pooling, for images (h, w, c).

    Args:
        patch: Height and width of the patches.
        width: Size of the patch embeddings.
        depth: Number of blocks.
        heads: Number of attention heads; must divide the width.
        dropout: Dropout rate of attention and feed-forward outputs.
        recompute: Recompute activations in the backward pass to save memory.

    Raises:
        ShapeError: The images are smaller than a patch.
    """
    rows, columns = input_shape[0] // patch, input_shape[1] // patch
    if not rows or not columns:
        raise ShapeError(
            f"images of shape {input_shape} are smaller than a patch of {patch} x {patch}",
            where="model vit",
            setting="model.patch",
            remedy="choose a smaller patch",
        )
    blocks = _blocks(
        width, depth, heads, causal=False, gelu="gelu", dropout=dropout, recompute=recompute
    )
    tokens: list[Layer] = [
        Conv2D(width, patch, stride=patch, pad=0),
        Reshape(rows * columns, width),
        PositionalEmbedding(),
    ]
    return [*tokens, *blocks, LayerNorm(), GlobalAvgPool(), Dense(outputs)]


@model(samples="any", tiny={"width": 64, "depth": 2, "heads": 4, "experts": 4})
def gpt_moe(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: Positive = 768,
    depth: Positive = 12,
    heads: Positive = 12,
    experts: Positive = 8,
    chosen: Positive = 2,
    capacity: Annotated[float, Meta(ge=1, le=64)] = 1.25,
) -> list[Layer]:
    """GPT-2 with a mixture of experts in every second block (Lepikhin et al., 2021).

    Args:
        width: Size of the token embeddings.
        depth: Number of blocks.
        heads: Number of attention heads; must divide the width.
        experts: Number of experts in each mixture.
        chosen: Number of experts per token (top-k routing).
        capacity: Capacity factor: an expert's token limit in training, as a multiple of an even
            share.
    """
    from mpidl.nn import MixtureOfExperts, SelfAttention

    layers: list[Layer] = [Embedding(outputs, width, positions=True)]
    for block in range(depth):
        layers.append(Residual([LayerNorm(), SelfAttention(heads, causal=True)]))
        feed_forward: list[Layer] = [Dense(4 * width, activation="gelu_tanh"), Dense(width)]
        if block % 2:
            feed_forward = [MixtureOfExperts(experts, 4 * width, k=chosen, capacity=capacity)]
        layers.append(Residual([LayerNorm(), *feed_forward]))
    return [*layers, LayerNorm(), Dense(outputs, bias=False, init="small_normal")]
