"""An example of each layer."""

from __future__ import annotations

from collections.abc import Callable

from mpidl.backend.contract.basic import ACTIVATIONS, Nonlinearity
from mpidl.nn import (
    GRU,
    LSTM,
    Activation,
    Affine,
    AvgPool2D,
    BatchNorm,
    ClassToken,
    Clip,
    Concat,
    Conv1D,
    Conv2D,
    Conv3D,
    ConvTranspose2D,
    Coordinates,
    Dense,
    Dropout,
    Flatten,
    GlobalAvgPool,
    GroupNorm,
    Identity,
    Layer,
    LayerNorm,
    MaxPool2D,
    MaxPoolND,
    MixtureOfExperts,
    PerField,
    Permute,
    Pick,
    PositionalEmbedding,
    Recompute,
    ReLU,
    Reshape,
    Residual,
    RMSNorm,
    SelfAttention,
    Sequential,
    Softmax,
    SpectralConv,
)
from tests.unit.nn.joined import JOINED


def leaky_relu(slope):
    """Return the layer to which `from_torch` converts a leaky ReLU."""
    layer = Residual([ReLU(), Affine(1 - slope)], Affine(slope))
    layer.ramp = Nonlinearity(leak=slope)
    return layer


Make = Callable[[], Layer | list[Layer]]
LAYERS: dict[str, tuple[Make, tuple[int, ...]]] = {
    "dense gelu": (lambda: Dense(5, activation="gelu"), (7,)),
    "dense on sequences": (lambda: Dense(5, relu=True), (4, 7)),
    "dense without bias": (lambda: Dense(5, bias=False, activation="silu"), (7,)),
    **{
        f"act {name}": (lambda name=name: [Dense(6), Activation(name)], (5,))  # type: ignore[misc]
        for name in ACTIVATIONS
    },
    "softmax": (lambda: Softmax(), (3, 5)),
    "log-softmax": (lambda: Softmax(log=True), (5,)),
    "dropout": (lambda: [Dense(9), Dropout(0.4), Dense(3)], (5,)),
    "relu": (lambda: [Dense(6), ReLU(), Dense(3)], (5,)),
    "flatten": (lambda: [Flatten(), Dense(3)], (2, 3)),
    "coordinates": (lambda: [Conv2D(2), Coordinates(), Conv2D(2, 1)], (4, 3, 2)),
    "positional embedding": (lambda: PositionalEmbedding(), (4, 3)),
    "conv 2d groups and dilation": (
        lambda: Conv2D(4, (3, 2), stride=(2, 1), pad=(1, 0), dilation=(1, 2), groups=2),
        (7, 8, 6),
    ),
    "conv 2d without bias": (lambda: Conv2D(4, bias=False, relu=True), (5, 6, 3)),
    "conv 2d 1x1": (lambda: Conv2D(4, 1), (5, 6, 3)),
    "conv 2d 1x1 stride 2": (lambda: Conv2D(4, 1, stride=2, pad=0, bias=False), (6, 5, 3)),
    "conv 2d winograd": (lambda: Conv2D(16, relu=True), (6, 9, 16)),
    "conv 2d stride 2": (lambda: Conv2D(5, 3, stride=2, pad=1), (7, 8, 3)),
    "conv 1d": (lambda: Conv1D(4, 5, stride=2, relu=True), (11, 3)),
    "conv 3d": (lambda: Conv3D(3, (2, 3, 2), pad=(1, 1, 0)), (4, 5, 4, 2)),
    "transposed": (lambda: ConvTranspose2D(3, 3, stride=2, pad=1, relu=True), (4, 5, 2)),
    "max pool in 3-D": (lambda: MaxPoolND((2, 3, 1), (2, 1, 2), (0, 1, 0)), (4, 5, 3, 2)),
    "max pool": (lambda: MaxPool2D(3, stride=2, pad=1), (7, 8, 3)),
    "avg pool": (lambda: AvgPool2D(3, stride=2, pad=1), (7, 8, 3)),
    "experts": (lambda: MixtureOfExperts(3, 5, k=2, capacity=3, balance=0), (4, 6)),
    "experts without room": (lambda: MixtureOfExperts(4, 5, capacity=0.5, balance=0), (7, 6)),
    "global average": (lambda: GlobalAvgPool(), (4, 5, 3)),
    "batch norm": (lambda: BatchNorm(), (4, 3, 5)),
    "batch norm relu": (lambda: [Conv2D(4), BatchNorm(relu=True)], (4, 3, 5)),
    "layer norm": (lambda: LayerNorm(), (4, 7)),
    "rms norm": (lambda: RMSNorm(), (4, 7)),
    "group norm": (lambda: GroupNorm(3, relu=True), (4, 3, 6)),
    "attention": (lambda: SelfAttention(2), (5, 6)),
    "causal attention": (lambda: SelfAttention(3, causal=True), (5, 6)),
    "lstm": (lambda: LSTM(4), (5, 3)),
    "lstm last": (lambda: LSTM(4, sequences=False), (5, 3)),
    "gru": (lambda: GRU(4), (5, 3)),
    "gru last": (lambda: GRU(4, sequences=False), (5, 3)),
    "spectral 1d": (lambda: SpectralConv(4, 3), (8, 3)),
    "spectral 1d all modes": (lambda: SpectralConv(2, 4), (8, 3)),
    "spectral 2d": (lambda: SpectralConv(3, 2), (6, 7, 2)),
    "residual": (lambda: Residual([Dense(6, relu=True), Dense(7)]), (7,)),
    "residual shortcut": (
        lambda: Residual([Dense(6, relu=True), Dense(4)], Dense(4), relu=True),
        (7,),
    ),
    "concat": (
        lambda: Concat([Dense(3), Identity(), Sequential([Dense(4, relu=True), Dense(2)])]),
        (5,),
    ),
    "per field": (
        lambda: PerField(
            {"image": (2, 3, 2), "facts": (4,)},
            {"image": [Conv2D(2), Flatten(), Dense(3)], "facts": [Dense(2, relu=True)]},
        ),
        (16,),
    ),
    "recompute": (
        lambda: [
            Recompute([Dense(6, relu=True), Dense(5)]),
            Recompute([Dense(6, relu=True), Dense(5)]),
        ],
        (5,),
    ),
    "recompute dropout": (
        lambda: [
            Recompute(Residual([Dropout(0.5), Dense(5)])),
            Recompute(Residual([Dropout(0.5), Dense(5)])),
        ],
        (5,),
    ),
    "recompute norm": (lambda: Recompute([BatchNorm(), Dense(5)]), (5,)),
    "pick": (lambda: [Dense(4), Pick(-2), Dense(2)], (3, 5)),
    "class token": (lambda: [Dense(4), ClassToken(), Dense(2)], (3, 5)),
    "leaky relu": (lambda: [Dense(4), leaky_relu(0.2)], (5,)),
    "clip": (lambda: [Dense(4), Clip(-0.5, 0.5)], (5,)),
    "permute": (lambda: [Dense(4), Permute(1, 0), Dense(2)], (3, 5)),
    "reshape": (lambda: [Reshape(2, 3), LSTM(2)], (6,)),
    **JOINED,
    "nested": (
        lambda: Sequential([Residual(Sequential([Conv2D(3), MaxPool2D(1)])), GlobalAvgPool()]),
        (4, 4, 3),
    ),
}
