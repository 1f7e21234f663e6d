"""Stores the generator states of the reference run, and gives them to a restarted trial.

Both jobs call the same methods at the same events: around a batch, before a forward pass, and after
a step. If the restart then equals the reference, only its random numbers had differed.
"""

from __future__ import annotations

import mmap
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.adapter.snapshot import codec
from mpidl.base.patches.replace import NUMPY_SEED, PYTHON_SEED, TORCH_SEED
from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import Generators
from mpidl.check.script.records import RandomPlan
from mpidl.errors import CheckpointError


class RandomTransfer:
    """One process's part in a `RandomPlan`.

    Args:
        find_owned: Returns the generators in the script's variables.
        find_rank: Returns the rank, also in a DataLoader worker.
    """

    def __init__(
        self, plan: RandomPlan, find_owned: Callable[[], Generators], find_rank: Callable[[], int]
    ) -> None:
        self._plan = plan
        self._find_owned = find_owned
        self._find_rank = find_rank
        self._step = memoryview(mmap.mmap(-1, 8)).cast("q")  # shared with forked workers
        self._step[0] = plan.start
        self._forwards = 0  # in this step
        self._has_loaded = False
        self._continued: set[str] = set()  # loaders whose pass is the rest of an interrupted epoch

    def _folder(self, *event: object) -> Path:
        return Path(self._plan.folder, f"{self._find_rank()}-{zlib.crc32(repr(event).encode())}")

    def _store(self, folder: Path, value: object) -> None:
        with suppress(CheckpointError):  # a sampler may yield any objects
            encoded = codec.encode(value, "")
            folder.mkdir(exist_ok=True)
            (folder / str(self._step[0])).write_bytes(encoded.data)

    def _load(self, folder: Path) -> Any:
        """Return the value of the nearest step, since loaders read ahead; None if there is none."""
        with suppress(OSError, ValueError, CheckpointError):
            path = min(folder.iterdir(), key=lambda path: abs(int(path.name) - self._step[0]))
            return codec.decode(np.fromfile(path, np.uint8), "")
        return None

    def _transfer(self, find: Callable[[], Generators], *event: object) -> None:
        if not self._plan.folder:
            return
        if not self._plan.start:
            self._store(self._folder(*event), generators.capture(find()))
        elif states := self._load(self._folder(*event)):
            for path, generator in find().items():
                with suppress(KeyError, ValueError, RuntimeError):  # it is another one in this job
                    generators.load_state(generator, states[path])

    def _all(self) -> Generators:
        return generators.global_generators() | self._find_owned()

    def choose_indices(self, loader: str, position: int, indices: Any) -> Any:
        """Return the reference's indices of a batch: the order of a whole epoch is random too."""
        if not self._plan.folder or type(indices) is not list:
            return indices
        folder = self._folder("indices", loader, position)
        if not self._plan.start:
            self._store(folder, indices)
            return indices
        if position == 0:
            self._continued.discard(loader)
            if self._plan.is_in_epoch and self._step[0] == self._plan.start:
                self._continued.add(loader)
        return indices if loader in self._continued else self._load(folder) or indices

    def before_fetch(self, dataset: object, indices: object) -> None:
        """Note that a batch is about to be read, possibly in a worker."""

        def find() -> Generators:
            return generators.host_generators() | generators.find({"dataset": dataset})

        self._transfer(find, "fetch", indices)

    def after_batch(self, indices: list[int]) -> None:
        """Note that the loop has received a batch."""
        if indices:
            self._transfer(self._all, "batch", indices)

    def before_forward(self) -> None:
        """Note a forward pass with gradients."""
        self._transfer(self._all, "forward", self._step[0], self._forwards)
        self._forwards += 1

    def after_step(self) -> None:
        """Note an optimizer step."""
        self._step[0] += 1
        self._forwards = 0
        self._transfer(self._all, "step", self._step[0])
        self.between_steps()

    def between_steps(self) -> None:
        """Note a checkpoint or an evaluation. The next step draws its data after the last one."""
        is_first = self._has_loaded and self._step[0] == self._plan.start
        if not self._forwards and (is_first or not self._plan.start):
            self._transfer(self._all, "between", self._step[0])

    def after_load(self) -> None:
        """Note that a module has loaded its state."""
        if self._plan.draws_data and not self._has_loaded:
            self._has_loaded = True
            for patch in NUMPY_SEED, PYTHON_SEED, TORCH_SEED:
                patch.replace_permanently(self._overriding(patch.current()))
        self.between_steps()

    def _overriding(self, set_seed: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(set_seed)
        def seed(*args: Any, **options: Any) -> Any:
            result = set_seed(*args, **options)
            self.between_steps()
            return result

        return seed
