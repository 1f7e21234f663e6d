"""Layers that join several results, and others that converted modules consist of."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from mpidl.nn import (
    GRU,
    LSTM,
    Affine,
    AlongAxis,
    Constant,
    Conv2D,
    ConvTranspose2D,
    Dense,
    Dropout,
    GlobalAvgPool,
    Layer,
    LayerGraph,
    Node,
    Permute,
    Reshape,
    SelfAttention,
    Softmax,
)

JOINED: dict[str, tuple[Callable[[], Layer | list[Layer]], tuple[int, ...]]] = {
    "dropout of channels": (lambda: [Dense(5), Dropout(0.4, whole="channels"), Dense(3)], (4, 3)),
    "dropout of samples": (lambda: [Dense(5), Dropout(0.4, whole="samples"), Dense(3)], (4, 3)),
    "transposed without bias": (
        lambda: ConvTranspose2D(3, 3, stride=2, output_pad=1, bias=False, relu=True),
        (4, 5, 2),
    ),
    "attention without bias": (lambda: SelfAttention(2, bias=False), (5, 6)),
    "attention dropout": (lambda: SelfAttention(2, causal=True, dropout=0.3), (5, 6)),
    "lstm without bias": (lambda: LSTM(4, bias=False), (5, 3)),
    "gru without bias": (lambda: GRU(4, bias=False), (5, 3)),
    "affine": (lambda: [Dense(4), Affine(2.0, -0.5), Dense(2)], (5,)),
    "interpolated": (
        lambda: [Dense(4), AlongAxis(0, np.linspace(-1, 1, 15).reshape(3, 5)), Dense(2)],
        (5, 3),
    ),
    "turned round": (lambda: [Dense(4), AlongAxis(0, np.eye(5)[[4, 3, 2]]), Dense(2)], (5, 3)),
    "padded": (lambda: [Dense(4), AlongAxis(1, np.eye(6, 4, -1)), Dense(2)], (5, 3)),
    "repeated": (lambda: [Dense(4), AlongAxis(0, np.eye(3)[[0, 0, 1, 1, 2, 2]])], (3, 3)),
    "densely connected": (
        lambda: LayerGraph(
            [
                Node([Dense(5, relu=True)]),
                Node([Dense(3)], (0, 1), "concat"),
                Node([Dense(4)], (0, 1, 2), "concat"),
            ]
        ),
        (7,),
    ),
    "gate": (
        lambda: LayerGraph(
            [
                Node([Conv2D(6)]),
                Node([GlobalAvgPool(), Dense(6, activation="sigmoid"), Reshape(1, 1, 6)], (1,)),
                Node([], (1, 2), "multiply"),
            ]
        ),
        (4, 5, 3),
    ),
    "constants": (
        lambda: LayerGraph(
            [
                Node([Constant((1, 3))]),
                Node([Dense(3)], (0, 1), "add"),
                Node([Constant((4, 3), values=np.ones((4, 3)))]),
                Node([], (2, 3), "multiply"),
            ]
        ),
        (4, 3),
    ),
    "fewer axes": (
        lambda: LayerGraph(
            [
                Node([Constant((3,))]),
                Node([Dense(3)], (0, 1), "multiply"),
                Node([Reshape(12), Dense(3)]),
                Node([], (2, 3), "multiply"),
                Node([Dense(2)], (3, 4, 1), "add"),
            ]
        ),
        (4, 3),
    ),
    "products": (
        lambda: LayerGraph(
            [
                Node([Dense(5)]),
                Node([Permute(1, 0)], (1,)),
                Node([Softmax()], (1, 2), "matmul"),
                Node([], (3, 0), "matmul"),
            ]
        ),
        (4, 3),
    ),
    **{
        f"{how} of projections": (
            lambda how=how: LayerGraph(  # type: ignore[misc]
                [
                    *(Node([Dense(6), Reshape(4, 2, 3)]) for _ in range(3)),
                    Node([Reshape(4, 6)], (1, 2, 3), how),
                ]
            ),
            (4, 5),
        )
        for how in ("attention", "causal_attention")
    },
}
