"""Embeddings of tokens and of positions."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import wraps
from typing import ParamSpec

import numpy as np

from mpidl.backend import Array
from mpidl.nn.layer import Backward, Layer, Shape
from mpidl.nn.specs import ParameterSpec


class Positions(Layer, base=True):
    """Base class of layers with a learned positional embedding.

    Attributes:
        choose: Under sequence parallelism, maps a sequence length to this rank's positions. None
            selects all positions.
        extra_positions: Number of additional positional embeddings beyond the sequence length of a
            sample. Only text generation uses them.
    """

    choose: Callable[[int], Sequence[slice]] | None = None
    extra_positions = 0
    defers_gradients = True

    def add_positions(self, name: str, x: Array, y: Array) -> None:
        """Add the positional embeddings to `x`, and write the sum to y (n, t, width)."""
        table = self.value(name)
        if self.extra_positions:
            table = table[: -self.extra_positions]
        if self.choose is not None:
            table = self.ops.xp.concatenate([table[block] for block in self.choose(len(table))])
        self.ops.add(x, table, y, relu=False)

    def sum_positions(self, name: str, dy: Array) -> None:
        """Write the gradient of the positional embeddings, given the output gradient."""
        gradient = self.gradient(name)
        if self.extra_positions:
            self.ops.assign(gradient[-self.extra_positions :], 0)
            gradient = gradient[: -self.extra_positions]
        rows = dy.reshape(len(dy), math.prod(dy.shape[1:]))  # -1 would fail on an empty batch
        if self.choose is None:
            self.ops.column_sums(rows, gradient.reshape(-1))
            return
        local = self.workspace.get(f"d{name}", dy.shape[1:], gradient.dtype)
        self.ops.column_sums(rows, local.reshape(-1))
        gradient[...] = 0
        low = 0
        for block in self.choose(len(gradient)):
            high = low + block.stop - block.start
            gradient[block] = local[low:high]
            low = high


P = ParamSpec("P")


def _explain_sparse(constructor: Callable[P, None]) -> Callable[P, None]:
    """Explain PyTorch's argument `sparse`, without adding it to the stored arguments."""

    @wraps(constructor)
    def construct(*args: P.args, **options: P.kwargs) -> None:
        if "sparse" in options:
            raise TypeError(
                "mpidl.nn.Embedding has no argument 'sparse': for sparse gradients, give mpidl "
                "train a module with torch.nn.Embedding (docs/reference/embeddings.md)"
            )
        constructor(*args, **options)

    return construct


class Embedding(Positions):
    """A token embedding, y (n, t, width) = weight[x] for int64 x (n, t) in [0, rows).

    Args:
        rows: Number of embeddings: the size of the vocabulary.
        width: Size of each embedding.
        positions: Add a learned positional embedding (Radford et al., 2019).
        padding: Index of a padding token whose embedding is not trained, or None.
        extra_positions: Positional embeddings to keep beyond the sample length, for generation.
    """

    kind = "embedding"
    recordable = True
    capturable = True
    takes_ids = True

    @_explain_sparse
    def __init__(
        self,
        rows: int,
        width: int,
        *,
        positions: bool = False,
        padding: int | None = None,
        extra_positions: int = 0,
    ) -> None:
        super().__init__()
        self.rows = rows
        self.width = width
        self.positions = positions
        self.padding = padding
        self.extra_positions = extra_positions

    def output_shape(self, shape: Shape) -> Shape:
        return (*shape, self.width)

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        table = ParameterSpec("weight", (self.rows, self.width), "small_normal")
        if not self.positions:
            return [table]
        if self.extra_positions:
            shape = (shape[0] + self.extra_positions, *shape[1:])
        return [table, ParameterSpec("positions", (*shape, self.width), "small_normal")]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", (*x.shape, self.width), self.parameters.compute_dtype)
        if x.dtype.kind != "i":  # ids that were packed into a floating-point row
            x = x.astype(np.int64)
        self.ops.embedding_forward(self.value("weight"), x, y)
        if self.positions:
            self.add_positions("positions", y, y)

        def backward(dy: Array) -> None:
            def compute() -> None:
                dweight = self.gradient("weight")
                if not self.parameters.is_shared(f"{self.name}.weight"):
                    self.ops.assign(dweight, 0)
                if self.padding is None:
                    self.ops.embedding_backward(dy, x, dweight)
                else:  # keep the contribution of tied layers
                    kept = self.workspace.get("padding", dweight.shape[1:], dweight.dtype)
                    self.ops.assign(kept, dweight[self.padding])
                    self.ops.embedding_backward(dy, x, dweight)
                    self.ops.assign(dweight[self.padding], kept)
                if self.positions:
                    self.sum_positions("positions", dy)

            self.compute_gradients(compute)

        return y, backward


class PositionalEmbedding(Positions):
    """Learned positional embedding: y (n, t, width) = x + weight (t, width)."""

    kind = "positional_embedding"
    recordable = True
    capturable = True

    def output_shape(self, shape: Shape) -> Shape:
        return shape

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        return [ParameterSpec("weight", shape, "small_normal")]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        y = self.workspace.get("y", x.shape, x.dtype)
        self.add_positions("weight", x, y)

        def backward(dy: Array) -> Array:
            kept = dy
            if self.runtime.later is not None:  # the layer before may overwrite its gradient
                kept = self.workspace.get("dy", dy.shape, dy.dtype)
                kept[...] = dy
            self.compute_gradients(lambda: self.sum_positions("weight", kept))
            return dy.reshape(y.shape)

        return y, backward


class ClassToken(Layer):
    """Prepends a learned token to each sequence: x (n, t, width) to y (n, t + 1, width)."""

    kind = "class_token"
    recordable = True
    capturable = True

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) != 2:
            raise self.shape_error(shape, "a class token needs (tokens, width)")
        return shape[0] + 1, shape[1]

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        return [ParameterSpec("weight", (shape[1],), "small_normal")]

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        n, t, width = x.shape
        y = self.workspace.get("y", (n, t + 1, width), x.dtype)
        self.ops.assign(y[:, 0], self.addend("weight"))
        self.ops.assign(y[:, 1:], x)

        def backward(dy: Array) -> Array:
            dy = dy.reshape(y.shape)
            first = self.workspace.passing("first", (n, width), x.dtype)
            self.ops.assign(first, dy[:, 0])
            self.ops.column_sums(first, self.gradient("weight"))
            dx = self.workspace.passing("dx", x.shape, x.dtype)
            self.ops.assign(dx, dy[:, 1:])
            return dx

        return y, backward
