"""Keeps a rank's training samples, scaled once, in the memory that the model computes in.

A batch is then a gather of rows in the sampler's order. It has the bits of a streamed batch,
because `Inputs` converts each sample independently of the others.
"""

from __future__ import annotations

import math
from typing import Any, cast

import numpy as np

from mpidl.assembly.inputs import Inputs
from mpidl.backend import Array, Ops
from mpidl.backend.select import count_gpus
from mpidl.data import LaneSampler, Loader
from mpidl.data.loading.sampler import EpochWindow
from mpidl.data.loading.training import free_host_memory, read_memory_limit
from mpidl.data.schema.ranges import Indices
from mpidl.train.step.components import MicroBatch

MEMORY_FRACTION = 1 / 16  # of a GPU or a node, for all of its ranks together
CHUNK_BYTES = 1 << 20  # of the stored samples that are converted at once


def has_fixed_inputs(loader: Loader, inputs: Inputs) -> bool:
    """Return whether the loader caches all samples, and each always gives the same two arrays."""
    task = inputs.task
    # A user's task or sampler may draw random numbers.
    is_plain = type(task).__module__.startswith("mpidl.") and not task.draws
    is_plain &= type(loader) is Loader and type(loader.sampler) is LaneSampler
    is_one_array = not (task.spec.apart and inputs.model.layers[0].field_shapes)
    has_one_shape = not any(field.ragged for field in loader.reader.fields.values())
    return is_plain and is_one_array and has_one_shape and loader._cached_samples > 0


def has_room(ops: Ops, nbytes: int, local_ranks: int) -> bool:
    """Return whether each of a node's ranks may keep this many bytes.

    Call this after a training step. At least half of the memory must still be free.
    """
    if ops.memory:
        sharing = math.ceil(local_ranks / max(count_gpus(pytorch=ops.name == "torch"), 1))
        return nbytes * sharing <= MEMORY_FRACTION * ops.memory and not ops.is_memory_tight()
    limit = read_memory_limit()
    is_free = 2 * free_host_memory(local_ranks) >= limit
    return nbytes * local_ranks <= MEMORY_FRACTION * limit and is_free


class ResidentSamples:
    """The model inputs and the targets of all samples that a loader has cached.

    Attributes:
        arrays: The inputs and the targets, in the order of `EpochWindow.pieces`.

    Raises:
        MemoryError: They need more than `MEMORY_FRACTION` of the memory.
    """

    def __init__(self, loader: Loader, inputs: Inputs, local_ranks: int) -> None:
        self._loader = loader
        self._ops = ops = inputs.ops
        self._space = ops.workspace()
        self._epoch = -1
        self._window: EpochWindow | None = None
        count = loader._cached_samples
        chunk = max(CHUNK_BYTES // max(loader.reader.manifest.sample_bytes, 1), 1)
        self.arrays: list[Array] = []
        for start in range(0, count, chunk):
            stored = loader._read_cache(start, min(start + chunk, count))
            parts = inputs.features(stored), inputs.targets(stored)
            if not self.arrays:
                nbytes = sum(count * part.nbytes // len(part) for part in parts)
                if count >= 1 << 31 or not has_room(ops, nbytes, local_ranks):
                    raise MemoryError
                self.arrays = [ops.xp.empty((count, *p.shape[1:]), p.dtype) for p in parts]
            for array, part in zip(self.arrays, parts, strict=True):
                array[start : start + chunk] = part

    def draw(self, epoch: int) -> EpochWindow:
        """Return the rows of all steps of an epoch."""
        if self._window is None or epoch != self._epoch:
            self._loader._check_files(epoch)
            (self._window,) = self._loader.sampler.windows(epoch)
            self._epoch = epoch
        return self._window

    def get_buffers(self, name: str, count: int) -> MicroBatch:
        """Return arrays for the inputs and the targets of `count` samples, at fixed addresses."""
        inputs, targets = self.arrays
        return (
            self._space.get(f"inputs {name}", (count, *inputs.shape[1:]), inputs.dtype),
            self._space.get(f"targets {name}", (count, *targets.shape[1:]), targets.dtype),
        )

    def gather(self, rows: Indices) -> MicroBatch:
        """Return the given rows, in buffers that are reused for the same number of rows."""
        count = len(rows)
        buffers = self.get_buffers(f"of {count}", count)
        if self._ops.xp is np:
            inputs, targets = cast(Any, self.arrays)
            inputs.take(rows, 0, buffers[0], "clip")  # the default mode copies twice
            targets.take(rows, 0, buffers[1], "clip")
        elif count:
            indices = self._ops.stage(rows, "rows")
            for array, buffer in zip(self.arrays, buffers, strict=True):
                buffer[...] = array[indices]
        return buffers
