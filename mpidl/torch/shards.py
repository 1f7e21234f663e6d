"""A sharded dataset as the batches of one rank of a PyTorch loop."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch

from mpidl.comm import context as job
from mpidl.comm.context import Context
from mpidl.data import LaneSampler, Loader
from mpidl.data.admission import open_signed
from mpidl.data.schema.ragged import Ragged
from mpidl.errors import ConfigError


class Shards(torch.utils.data.IterableDataset):  # type: ignore[misc]
    """Batches of a data set: each rank reads its own part, in a new order in each epoch.

    Any number of ranks sees the same batches, divided among them. Threads read ahead: give it to a
    loop as it is, or to `DataLoader(shards, batch_size=None)`, without workers.

    Args:
        folder: The folder of the data set.
        global_batch: Samples of a batch, over all ranks.
        seed: The seed of the order.
        shuffle: False: always the order of the files.
        channels_first: Give images as (n, c, h, w), as PyTorch's layers take them.
        context: The ranks; None: all.
    """

    def __init__(
        self,
        folder: str | Path,
        global_batch: int,
        *,
        seed: int = 0,
        shuffle: bool = True,
        channels_first: bool = True,
        context: Context | None = None,
    ) -> None:
        context = context or job.init()
        self._reader = open_signed(Path(folder), context)
        if not 0 < global_batch <= len(self._reader):
            raise ConfigError(
                f"a batch of {global_batch} of {len(self._reader)} samples",
                file=folder,
                remedy="choose a global_batch between 1 and the number of samples",
            )
        sampler = LaneSampler(
            len(self._reader), global_batch, context.rank, context.size, seed, shuffle
        )
        self._loader = Loader(self._reader, sampler, context=context)
        self._channels_first = channels_first
        self.epoch = self.step = 0

    def __len__(self) -> int:
        """Batches of an epoch."""
        return self._loader.steps

    @property
    def fields(self) -> list[str]:
        """What a batch consists of, in its order."""
        return list(self._reader.fields)

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        """The batches of an epoch, or what is left of it; a tensor for each field."""
        for batch in self._loader.epoch(self.epoch, self.step):
            self.step += 1
            yield tuple(self._tensor(array) for array in batch.arrays.values())
        self.epoch, self.step = self.epoch + 1, 0

    def _tensor(self, array: Any) -> Any:
        """Return a copy, since the loader reuses its memory; a list of them for a ragged field."""
        if isinstance(array, Ragged):
            return [torch.from_numpy(np.array(sample)) for sample in array]
        if array.dtype in (np.uint16, np.uint32, np.uint64):
            array = array.astype(np.int64)
        tensor = torch.from_numpy(np.array(array))
        images = self._channels_first and tensor.dim() >= 4 and tensor.shape[-1] <= 16
        return tensor.movedim(-1, 1) if images else tensor

    def set_epoch(self, epoch: int) -> None:
        """Begin this epoch next, as samplers of PyTorch have it."""
        if epoch != self.epoch:
            self.epoch, self.step = epoch, 0

    def state_dict(self) -> dict[str, int]:
        """Where the next batch is."""
        return {"epoch": self.epoch, "step": self.step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Go on from there."""
        self.epoch, self.step = state["epoch"], state["step"]
