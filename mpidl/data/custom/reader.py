"""Gives a user's map-style dataset the interface of a `Reader`, with optional worker processes."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from mpidl.data.custom.dataset import CustomDataset
from mpidl.data.custom.hashes import SampleHash, hash_sample
from mpidl.data.custom.workers import WorkerPool
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.manifest import new_manifest
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError, Reason, with_reason

PREFETCH = 2  # jobs for each worker
Stack = Callable[[list[Any], list[int]], Arrays]  # samples, indices -> "feature" and "label"


class ReadJob(NamedTuple):
    """A request to read one batch for each group of sample indices, with a seed and an epoch.

    Attributes:
        hashes: Return the hashes of each group's samples instead of a batch.
    """

    groups: Sequence[Indices]
    seed: int = 0
    epoch: int = 0
    hashes: bool = False


class CustomReader(Reader):
    """Reads a custom dataset lazily. Its manifest lists no files, and no method is collective.

    Args:
        identity: A string that identifies the dataset's code and arguments. `digest` is a hash of
            this string and the dataset's length; it does not cover the samples.
        stack: Function that turns samples into the fields of a built-in task. If None, samples are
            collated for a user's `training_step`, and the manifest has no fields.
        workers: Number of worker processes, which the constructor starts.
        spawn: Start the workers as new interpreters instead of forking them.

    Attributes:
        sample_hashes: The hashes of the start-up comparison, which checkpoints store.
        overlap: Describes the samples that this comparison has also found in an earlier split.
    """

    def __init__(
        self,
        dataset: CustomDataset,
        identity: str = "",
        stack: Stack | None = None,
        workers: int = 0,
        *,
        spawn: bool = False,
    ) -> None:
        self.dataset = dataset
        self.stack = stack
        self.folder = Path(dataset.name)
        self.driver = "posix"
        self.copy = self.context = None
        self.digest = hashlib.sha256(f"{identity}\0{len(dataset)}".encode()).hexdigest()
        self.describe({})
        self._load = partial(_load, dataset, stack)
        self._pool = WorkerPool(self._load, dataset, workers, spawn=spawn)
        self.sample_hashes: list[SampleHash] = []
        self.overlap = ""

    def describe(self, fields: dict[str, Field]) -> None:
        """Set the fields of the manifest: the feature, and the label if there is one."""
        empty = new_manifest("in-place", fields, ())
        self.manifest = msgspec.structs.replace(empty, samples=len(self.dataset))
        self.fields = dict(fields)

    @property
    def place(self) -> str:
        """Return the dataset's name and the setting that names it, which tells the splits apart."""
        return f"{self.dataset.name} ({self.dataset.setting})"

    @property
    def files_read(self) -> list[str]:
        """Return an empty result, because the files that a custom dataset opens are unknown."""
        return []

    def locate(self, sample: int) -> tuple[str, int]:
        """Return the name of the dataset and the index, for error messages."""
        return self.dataset.name, sample

    def stream(self, jobs: Iterable[ReadJob]) -> Iterator[list[Any]]:
        """Yield the batches of each job, while the worker processes prefetch later jobs.

        If `stack` is set, a batch consists of the stacked fields. Otherwise it is the collated
        object, or None for an empty group of samples.

        Raises:
            DataError: A read fails or a worker has died. The error is raised when the iteration
                reaches the affected job.
        """
        ahead: deque[tuple[ReadJob, Callable[[], Any]]] = deque()
        for job in jobs:
            pool = self._pool
            ahead.append((job, pool.submit(*job).result if pool else partial(self._load, *job)))
            if len(ahead) > PREFETCH * len(pool):
                due, result = ahead.popleft()
                yield self._checked(due, result())
        for due, result in ahead:
            yield self._checked(due, result())

    def read(
        self,
        pieces: Sequence[tuple[int, int]],
        memory: Arrays | None = None,
        place: Indices | None = None,
        *,
        threads: int = 1,
    ) -> Arrays:
        """Read ranges of samples as arrays by field, always with seed 0 and epoch 0."""
        assert self.stack is not None and place is None
        indices = np.concatenate([np.arange(*piece) for piece in pieces or [(0, 0)]])
        jobs = (ReadJob([part]) for part in np.array_split(indices, max(len(self._pool), 1)))
        parts = [arrays for (arrays,) in self.stream(jobs)]
        return {name: np.concatenate([part[name] for part in parts]) for name in self.fields}

    def hash_samples(self, indices: list[int], seed: int, *, in_workers: bool) -> list[SampleHash]:
        """Hash samples as epoch 0 reads them, in this process or in the workers, if any."""
        parts = np.array_split(np.array(indices, np.int64), in_workers * len(self._pool) or 1)
        jobs = [ReadJob([part], seed, hashes=True) for part in parts]
        results = self.stream(jobs) if in_workers else (self._load(*job) for job in jobs)
        return [sample for (hashes,) in results for sample in hashes]

    def _checked(self, job: ReadJob, batches: list[Any]) -> list[Any]:
        if self.stack is None or job.hashes or not self.fields:
            return batches
        return [self._as_fields(*pair) for pair in zip(batches, job.groups, strict=True)]

    def _as_fields(self, arrays: Arrays | None, indices: Indices) -> Arrays:
        """Return the selected fields in the dtypes of the manifest."""
        if arrays is None:
            return self.allocate(0)
        fields = {}
        for name, field in self.fields.items():
            array = arrays.get(field.role)
            fits = array is not None and np.can_cast(array.dtype, field.dtype, "same_kind")
            if array is None or not fits or array.shape[1:] != field.shape:
                actual = "none" if array is None else f"{array.dtype} of shape {array.shape[1:]}"
                error = DataError(
                    f"{name!r} of {self.dataset.name} must be {field.dtype} of shape "
                    f"{field.shape}, but sample {indices[0]} and its batch have {actual}",
                    setting=self.dataset.setting,
                    remedy="return samples of one shape and dtype, or define training_step",
                )
                raise with_reason(Reason.BAD_SAMPLE, error)
            fields[name] = np.ascontiguousarray(array, field.dtype)
        return fields

    def check_unchanged(self) -> None:
        """Do nothing: the files of the dataset are unknown."""

    def close(self) -> None:
        """Stop the workers. Later reads run in this process."""
        self._pool.close()


def _load(
    dataset: CustomDataset,
    stack: Stack | None,
    groups: Sequence[Indices],
    seed: int,
    epoch: int,
    hashes: bool,
) -> list[Any]:
    if hashes:
        with dataset.undisturbed():
            read = partial(dataset.read, seed=seed, epoch=epoch)
            return [[hash_sample(*read([index])) for index in group] for group in groups]
    if stack is None:
        return dataset.batches(groups, seed=seed, epoch=epoch)
    return [
        stack(dataset.read(group, seed=seed, epoch=epoch), group.tolist()) if len(group) else None
        for group in groups
    ]
