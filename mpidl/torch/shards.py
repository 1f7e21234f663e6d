"""Read a sharded dataset in a PyTorch loop."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from mpidl.comm import context as job
from mpidl.comm.context import Context
from mpidl.data import LaneSampler, Loader
from mpidl.data.admission import open_signed
from mpidl.data.loading.sampler import Order
from mpidl.data.schema.ragged import Ragged
from mpidl.errors import ConfigError


class Shards(torch.utils.data.IterableDataset):  # type: ignore[misc]
    """Yields this rank's part of each batch of a sharded dataset, reshuffled in each epoch.

    The global batches do not depend on the number of ranks. Background threads prefetch the data,
    so iterate over this object directly, or use `DataLoader(shards, batch_size=None)` without
    workers.

    Args:
        folder: The dataset directory.
        global_batch: The batch size over all ranks.
        seed: The seed of the order.
        shuffle: If False, read the samples in file order.
        channels_first: Yield images as (n, c, h, w), as PyTorch's layers expect.
        context: The participating ranks; None for all.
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
                f"global_batch ({global_batch}) is out of range for {len(self._reader)} samples",
                file=folder,
                remedy="choose a global_batch between 1 and the number of samples",
            )
        sampler = LaneSampler(
            len(self._reader),
            global_batch,
            context.rank,
            context.size,
            seed,
            shuffle,
            order="blocks",
        )
        self._loader = Loader(self._reader, sampler, context=context)
        self._channels_first = channels_first
        self.epoch = self.step = 0

    def __len__(self) -> int:
        """Return the number of batches per epoch."""
        return self._loader.steps

    @property
    def fields(self) -> list[str]:
        """Return the field names, in the order of the tensors of a batch."""
        return list(self._reader.fields)

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        """Yield the remaining batches of the epoch, each with one tensor per field."""
        for batch in self._loader.epoch(self.epoch, self.step):
            self.step += 1
            yield tuple(self._tensor(array) for array in batch.arrays.values())
        self.epoch, self.step = self.epoch + 1, 0

    def _tensor(self, array: Any) -> Any:
        """Copy an array from the loader's buffer to a tensor, or to a list of tensors if ragged."""
        if isinstance(array, Ragged):
            return [torch.from_numpy(np.array(sample)) for sample in array]
        if array.dtype in (np.uint16, np.uint32, np.uint64):
            array = array.astype(np.int64)
        tensor = torch.from_numpy(np.array(array))
        images = self._channels_first and tensor.dim() >= 4 and tensor.shape[-1] <= 16
        return tensor.movedim(-1, 1) if images else tensor

    def set_epoch(self, epoch: int) -> None:
        """Select the epoch of the next iteration, like `DistributedSampler.set_epoch`."""
        if epoch != self.epoch:
            self.epoch, self.step = epoch, 0

    def state_dict(self) -> dict[str, int]:
        """Return the epoch and step of the next batch, and which shuffle is in use."""
        blocks = int(self._loader.sampler.order == "blocks")
        return {"epoch": self.epoch, "step": self.step, "blocks": blocks}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the result of `state_dict`."""
        self.epoch, self.step = state["epoch"], state["step"]
        order: Order = "blocks" if state.get("blocks") else "lanes"  # absent up to 0.4.0
        self._loader.sampler = replace(self._loader.sampler, order=order)
