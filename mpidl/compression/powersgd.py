"""PowerSGD: each weight matrix is approximated by two thin factors that are all-reduced."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import ops_for
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.comm.transport import array_module, is_device
from mpidl.compression import Compressor, Layout
from mpidl.compression.error_feedback import Residuals, drop_nonfinite, take_arrays
from mpidl.optim import RunState
from mpidl.options import Positive

Arrays = Sequence[NDArray[Any]]


class PowerSGD(Compressor):
    """Low-rank gradient compression by one warm-started power iteration (Vogels et al., 2019).

    Each tensor is viewed as a matrix whose columns are its last axis. Without a layout, the whole
    bucket is one nearly square matrix. Vectors are sent uncompressed. Requires error feedback.
    """

    on_device = False
    any_order = True
    _uses_nccl = True

    class Options(Compressor.Options, frozen=True):
        """Options of powersgd.

        Attributes:
            rank: Rank of the low-rank approximation.
            error_feedback: Add each step's compression error to the next step's gradient.
        """

        rank: Positive = 4

    options: Options

    def __init__(self, options: Options | None = None, *, seed: int = 0) -> None:
        super().__init__(options, seed=seed)
        self.residuals = Residuals("residual")
        self._right: dict[str, Arrays] = {}  # factors (columns, rank) by bucket

    def reduce(self, values: NDArray[Any], group: Group, key: str, layout: Layout = ()) -> None:
        """All-reduce a low-rank approximation of each gradient matrix in the bucket."""
        residual = None
        if self.options.error_feedback:
            residual = self.residuals.of(key, values.shape, values)
            ops_for(values).add_and_keep(values, residual)
        matrices, vectors = _split(values, layout)
        local_vectors = [vector.copy() for vector in vectors]
        factors = self._factors(key, matrices)
        left: Arrays = [_matmul(m, factor) for m, factor in zip(matrices, factors, strict=True)]
        left, summed = self._sum(left, vectors, group, key)
        left = list(map(_orthonormalize, left))
        local_right = [_matmul(m.T, factor) for m, factor in zip(matrices, left, strict=True)]
        right, _ = self._sum(local_right, [], group, key)
        if is_device(values):
            self._right[key] = list(map(_keep_usable_columns, right, factors))
        elif all(np.isfinite(factor).all() for factor in right):
            self._right[key] = right
        else:  # all ranks discard the factors, which would make every later factor non-finite
            self._right.pop(key, None)
        _join(values, layout, left, right, summed)
        if residual is not None:
            # the others got the projections of this rank's matrices, and its vectors
            sent = array_module(residual).zeros_like(residual)
            _join(sent, layout, left, local_right, local_vectors)
            residual -= sent
            drop_nonfinite(residual)  # may also come from another rank's non-finite values

    def _factors(self, key: str, matrices: Arrays) -> Arrays:
        """Return the right factors of the previous step, or random factors in the first step."""
        factors = self._right.get(key)
        if factors is None:
            generator = np.random.default_rng(self.seed)
            shapes = [(m.shape[1], min(self.options.rank, *m.shape)) for m in matrices]
            factors = [generator.standard_normal(shape).astype(np.float32) for shape in shapes]
        return [array_module(m).asarray(f) for m, f in zip(matrices, factors, strict=True)]

    def _sum(
        self, matrices: Arrays, vectors: Arrays, group: Group, key: str
    ) -> tuple[Arrays, Arrays]:
        """All-reduce the matrices and vectors in one message."""
        parts = [*matrices, *vectors]
        rows = [part.reshape(-1) for part in parts]
        flat = array_module(rows[0]).concatenate(rows) if rows else np.zeros(0, np.float32)
        all_reduce(flat, comm=group, name=key)
        self.sent += all_reduce_bytes(flat.nbytes, group.size)
        ends = accumulate(part.size for part in parts)
        back = [
            flat[end - part.size : end].reshape(part.shape)
            for end, part in zip(ends, parts, strict=True)
        ]
        return back[: len(matrices)], back[len(matrices) :]

    def state(self) -> RunState:
        """Return the residuals, the right factors and the approximation rank."""
        state = RunState()
        self.residuals.save(state)
        state.shared = {
            f"factor:{key}:{index}": ops_for(factor).to_host(factor).copy()
            for key, right in self._right.items()
            for index, factor in enumerate(right)
        }
        state.set_numbers(rank=self.options.rank)
        return state

    def load_state(self, state: RunState) -> None:
        """Restore the state; discard factors that were saved with another approximation rank."""
        if self.options.error_feedback:
            self.residuals.load(state)
        self._right = {}
        if state.take_number("rank", self.options.rank) != self.options.rank:
            return
        factors: dict[str, list[NDArray[Any]]] = {}
        for name, factor in take_arrays(state, "factor").items():  # in the order of their indices
            factors.setdefault(name.rpartition(":")[0], []).append(factor)
        self._right.update(factors)


def _matmul(a: Any, b: Any, out: Any = None) -> Any:
    """Return a @ b of host or device matrices, in `out` if that is given."""
    if not is_device(a):
        return np.matmul(a, b, out=out)
    if out is None:
        out = array_module(a).empty((a.shape[0], b.shape[1]), a.dtype)
    ops_for(a).matmul(a, b, out)
    return out


def _orthonormalize(factor: Any) -> Any:
    """Return an orthonormal basis of the columns of `factor`. A GPU overwrites `factor`."""
    if not is_device(factor):
        return np.linalg.qr(factor)[0].astype(np.float32)
    ops_for(factor).launch("orthonormalize", factor, *factor.shape)
    return factor


def _keep_usable_columns(factor: Any, previous: Any) -> Any:
    """Replace the zero or non-finite columns of a factor, which would persist in later steps."""
    xp = array_module(factor)
    norms = abs(factor).sum(axis=0)
    return xp.where(xp.isfinite(norms) & (norms > 0), factor, previous)


def _split(values: NDArray[Any], layout: Layout) -> tuple[Arrays, Arrays]:
    """Return views of a bucket's matrices and vectors, or a padded copy if there is no layout."""
    if not layout:
        columns = max(1, int(np.sqrt(values.size)))
        flat = array_module(values).zeros(-(-values.size // columns) * columns, np.float32)
        flat[: values.size] = values
        return [flat.reshape(-1, columns)], []
    tensors = [(values[start:stop], shape) for start, stop, shape in layout]
    matrices = [part.reshape(-1, shape[-1]) for part, shape in tensors if len(shape) > 1]
    return matrices, [part for part, shape in tensors if len(shape) < 2]


def _join(
    values: NDArray[Any], layout: Layout, left: Arrays, right: Arrays, vectors: Arrays
) -> None:
    """Reconstruct a bucket from its factors and vectors; the inverse of `_split`."""
    if not layout:
        values[...] = _matmul(left[0], right[0].T).reshape(-1)[: values.size]
        return
    factors, rest = iter(zip(left, right, strict=True)), iter(vectors)
    for start, stop, shape in layout:
        part = values[start:stop]
        if len(shape) > 1:
            p, q = next(factors)
            # no temporary: fresh pages for it took longer than the product
            _matmul(p, q.T, part.reshape(-1, shape[-1]))
        else:
            part[...] = next(rest)
