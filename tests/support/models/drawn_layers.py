"""Draws small models from all of mpidl's layers and losses."""

import random

import numpy as np

from mpidl import nn

SHAPE = 4, 4, 2


def on_tokens(*layers):
    return [nn.Reshape(8, 4), *layers, nn.Reshape(*SHAPE)]


def restored(*layers):
    return [*layers, nn.Flatten(), nn.Dense(32), nn.Reshape(*SHAPE)]


# Each keeps SHAPE. `inner` draws the layers within a container.
BLOCKS = [
    lambda inner: [nn.BatchNorm()],
    lambda inner: [nn.Conv2D(2), nn.BatchNorm(relu=True)],
    lambda inner: [nn.BatchNorm(synchronized=False)],
    lambda inner: on_tokens(nn.Residual([nn.MixtureOfExperts(3, 4, k=2, balance=0.5)])),
    lambda inner: [nn.Dropout(0.3), nn.Activation("gelu")],
    lambda inner: on_tokens(nn.PositionalEmbedding(), nn.SelfAttention(2, dropout=0.2)),
    lambda inner: on_tokens(nn.GRU(4), nn.LayerNorm()),
    lambda inner: on_tokens(nn.LSTM(4), nn.RMSNorm(), nn.Conv1D(4)),
    lambda inner: restored(nn.Reshape(8, 4), nn.ClassToken(), nn.SelfAttention(1), nn.Pick()),
    lambda inner: [nn.AvgPool2D(), nn.ConvTranspose2D(2), nn.GroupNorm(1)],
    lambda inner: restored(nn.MaxPool2D(), nn.ReLU(), nn.GlobalAvgPool()),
    lambda inner: restored(
        nn.Reshape(2, 2, 4, 2), nn.Conv3D(2), nn.MaxPoolND((2, 2, 2), (2, 2, 2), (0, 0, 0))
    ),
    lambda inner: [nn.Coordinates(), nn.SpectralConv(2, 2), nn.Affine(0.5, 0.1), nn.Clip(-1, 1)],
    lambda inner: [nn.Permute(1, 0, 2), nn.AlongAxis(0, np.tri(4) / 2), nn.Softmax()],
    lambda inner: [nn.Residual(inner(), relu=True)],
    lambda inner: [nn.Recompute(inner())],
    lambda inner: [
        nn.Concat([nn.Sequential(inner()), nn.Identity()]),
        nn.Conv2D(2, 1),
    ],
    lambda inner: [
        nn.LayerGraph([nn.Node(inner()), nn.Node([nn.Constant(SHAPE)]), nn.Node((), (1, 2), "add")])
    ],
]
LOSSES = [
    nn.MSELoss,
    nn.CrossEntropy,
    nn.BCEWithLogitsLoss,
    nn.H1Loss,
    nn.HuberLoss,
    nn.MAELoss,
    nn.RelativeL2Loss,
    lambda ops: nn.FrameLoss(nn.MSELoss(ops)),
]


def draw_model(seed, ops, **options):
    """Return an initialized model and a loss. Any `len(BLOCKS)` seeds in a row use all layers."""
    rng = random.Random(seed)

    def inner():
        return rng.choice(BLOCKS[:5] if rng.random() < 0.4 else BLOCKS)(inner)

    first = [
        nn.Dense(32),
        nn.Embedding(5, 4),
        nn.PerField({"a": (3,), "b": (5,)}, {"a": [nn.Dense(16)], "b": [nn.Dense(16)]}),
    ][rng.randrange(3)]
    body = [*BLOCKS[seed % len(BLOCKS)](inner), *inner()]
    layers = [first, nn.Reshape(*SHAPE), *body, nn.Conv2D(2, 1)]
    model = nn.Model(layers, (8,), ops, dtype=np.float64, **options)
    model.parameters.initialize(seed)
    return model, LOSSES[seed % len(LOSSES)](ops)


def draw_batches(seed, model, loss, rank=0, size=1):
    """Yield a rank's inputs and targets, and the global count. Ranks may have no samples."""
    rng = np.random.default_rng(seed)
    for count in (7, 2, 6):
        x = rng.integers(0, 5, (count, 8)) if model.takes_ids else rng.normal(size=(count, 8))
        y = rng.uniform(size=(count, *SHAPE))
        if loss.targets == "classes":
            y = y.argmax(axis=-1)
        yield x[rank::size], y[rank::size], count
