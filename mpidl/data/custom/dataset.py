"""A user's map-style dataset: seeded reads, collation, and errors that name the sample."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy, deepcopy
from typing import Any, Self

import numpy as np

from mpidl.data.custom.names import names_dataset as names_dataset
from mpidl.data.custom.seeding import (
    COLLATE,
    CONSTRUCT,
    READ,
    Reseed,
    mix_seed,
    private_generators,
    seeded_imports,
    stream_seed,
)
from mpidl.data.schema.ranges import Indices
from mpidl.errors import ConfigError, DataError
from mpidl.extras import load_extra
from mpidl.nn.torch.tracking.failures import describe_failure
from mpidl.usercode.allowed import find_code
from mpidl.usercode.code import Code

Collate = Callable[[list[Any]], Any]
SampleIndices = Sequence[int] | Indices
SHOWN_INDICES = 16
IDLE = -1  # in `CustomDataset.progress`
_CONTAINERS = list, tuple, range, np.ndarray  # indexing them runs no user code


def load_seeded(code: Code) -> Any:
    """Execute a user's file with a fixed random seed, and return the object that `code` names."""
    with seeded_imports():
        return code.load(any_object=True)


def is_map_style(samples: Any) -> bool:
    """Return whether an object is a map-style dataset, whose samples are read by index."""
    stream = _torch_class("torch.utils.data", "IterableDataset") or str
    is_indexed = hasattr(samples, "__len__") and hasattr(samples, "__getitem__")
    return is_indexed and not isinstance(samples, str | bytes | stream)


def is_factory(target: Any) -> bool:
    """Return whether an object must be called to obtain the dataset."""
    return inspect.isclass(target) or (callable(target) and not hasattr(target, "__getitem__"))


class CustomDataset:
    """Wraps a map-style dataset and seeds each read, so the order of reads does not matter.

    Args:
        name: The name of the dataset in error messages.
        setting: The setting that names the dataset.
        collate: Joins a list of samples. By default the dataset's `collate` method, else PyTorch's
            default collation.

    Attributes:
        code: The file that defines the dataset; None if the dataset was passed as a Python object.
        progress: A one-element list or buffer with the index of the sample that was read last. A
            worker process shares it with its rank, for crash reports.

    Raises:
        DataError: `samples` is not a map-style dataset.
    """

    def __init__(
        self, samples: Any, name: str, setting: str = "", collate: Collate | None = None
    ) -> None:
        self.samples = samples
        self.name = name
        self.setting = setting
        self.code: Code | None = None
        self.progress: Any = [IDLE]
        self._rows: Indices | None = None
        self._length = self._measure()
        self.collate = collate or _collate_method(samples)
        self._is_tensor = type(samples) is _torch_class("torch", "Tensor")
        self._runs_code = not self._is_tensor and type(samples) not in _CONTAINERS

    @classmethod
    def open(
        cls,
        source: str | Code,
        arguments: Mapping[str, Any] | None = None,
        *,
        setting: str = "",
        seed: int = 0,
    ) -> Self:
        """Construct a dataset from a class, function or object in a user's file.

        Args:
            source: The code to run. A string "data.py:Name" must come directly from the user,
                because it counts as consent to run that file. For a name from stored settings, pass
                the `Code` that `find_code` returns for the stored checksum.
            arguments: Keyword arguments of the class or function.
            seed: Seeds the constructor, so that a random split is the same on all ranks.

        Raises:
            ConfigError: The code cannot be found or executed, or does not take the arguments.
            DataError: The constructor fails, or the result is not a map-style dataset.
        """
        code = (
            find_code(source, "", setting or "the dataset") if isinstance(source, str) else source
        )
        samples = load_seeded(code)
        if is_factory(samples):
            samples = construct(samples, arguments or {}, code.name, setting, seed)
        elif arguments:
            raise ConfigError(
                f"{code.name} is an object, so it cannot take arguments: it has already been "
                "constructed",
                setting=_arguments_key(setting),
                remedy="name a class or a function instead",
            )
        dataset = cls(samples, code.name, setting)
        dataset.code = code
        return dataset

    def __len__(self) -> int:
        return self._length

    def subset(self, indices: Indices, setting: str) -> Self:
        """Return some of the samples. Seeds and error messages keep the original indices."""
        part = copy(self)
        part._rows, part._length, part.setting = indices, len(indices), setting
        return part

    def _resolve(self, indices: SampleIndices) -> list[int]:
        rows = np.asarray(indices, np.int64)
        resolved: list[int] = (rows if self._rows is None else self._rows[rows]).tolist()
        return resolved

    def read(self, indices: SampleIndices, *, seed: int = 0, epoch: int = 0) -> list[Any]:
        """Read samples, seeding the random generators from (seed, epoch, index) for each one.

        Raises:
            DataError: The dataset raises; the message has the index and the traceback.
        """
        with private_generators() as reseed:
            return self._read(self._resolve(indices), seed, epoch, reseed)

    def batch(self, indices: SampleIndices, *, seed: int = 0, epoch: int = 0) -> Any:
        """Read and collate a non-empty batch. Evaluation uses the default seed and epoch.

        Raises:
            DataError: The dataset or the collate function raises.
        """
        return self.batches([indices], seed=seed, epoch=epoch)[0]

    def batches(
        self, groups: Sequence[SampleIndices], *, seed: int = 0, epoch: int = 0
    ) -> list[Any]:
        """Return one collated batch per group of indices, or None for an empty group."""
        lists = list(map(self._resolve, groups))
        if self._is_tensor and self.collate is None:
            return [self.samples[indices].contiguous() if indices else None for indices in lists]
        with private_generators() as reseed:
            return [self._batch(part, seed, epoch, reseed) if part else None for part in lists]

    def _batch(self, indices: list[int], seed: int, epoch: int, reseed: Reseed) -> Any:
        samples = self._read(indices, seed, epoch, reseed)
        if self.collate is not None:
            reseed(collate_seed(indices, seed, epoch))
        return collate_samples(self.collate, samples, indices, self.name)

    def _read(self, indices: list[int], seed: int, epoch: int, reseed: Reseed) -> list[Any]:
        state, samples = stream_seed(READ, seed, epoch), []
        for index in indices:
            if self._runs_code:
                self.progress[0] = index
                reseed(mix_seed(state, index))
            try:
                samples.append(self.samples[index])
            except (Exception, SystemExit) as error:
                what = f"sample {index} of {self.name} cannot be read"
                raise user_code_error(what, error, self.setting) from error
        return samples

    def _measure(self) -> int:
        samples = self.samples
        if not is_map_style(samples):
            kind = "an iterable-only" if isinstance(samples, Iterable) else "a"
            raise DataError(
                f"{self.name} must be a map-style dataset with __len__ and __getitem__, but is "
                f"{kind} {type(samples).__name__}",
                setting=self.setting,
                remedy="define both methods, or return list(samples); for a DataLoader, name its "
                "dataset. Shuffling and resuming need access by index",
            )
        try:
            return len(samples)
        except Exception as error:
            raise user_code_error(f"len() of {self.name} fails", error, self.setting) from error


def construct(
    factory: Callable[..., Any],
    arguments: Mapping[str, Any],
    name: str,
    setting: str,
    seed: int = 0,
) -> Any:
    """Call a user's class or function with seeded generators.

    Raises:
        ConfigError: An argument is unknown or missing.
        DataError: The call raises.
    """
    with suppress(ValueError):  # some extension types have no signature
        signature = inspect.signature(factory)
        try:
            signature.bind(**arguments)
        except TypeError as error:
            key = _arguments_key(setting)
            raise ConfigError(
                f"{name} cannot be called with the given arguments: {error}",
                setting=key,
                remedy=f"pass the arguments of {name}{signature}{f' in {key}' if key else ''}",
            ) from None
    with private_generators() as reseed:
        reseed(stream_seed(CONSTRUCT, seed, 0))
        try:
            return factory(**deepcopy(arguments))
        except (Exception, SystemExit) as error:
            raise user_code_error(f"{name} cannot be constructed", error, setting) from error


def _arguments_key(setting: str) -> str:
    return f"{setting}_args" if setting.startswith("data.") else setting


def collate_seed(indices: list[int], seed: int, epoch: int) -> int:
    """Return the seed for collating a micro-batch, which depends only on its samples."""
    return mix_seed(mix_seed(stream_seed(COLLATE, seed, epoch), indices[0]), sum(indices))


def collate_samples(
    collate: Collate | None, samples: list[Any], indices: list[int], name: str
) -> Any:
    """Join samples with a user's function, or with PyTorch's default collation.

    Raises:
        DataError: Collation fails; the message has the indices and the traceback.
    """
    function = collate or load_extra("torch", "a custom dataset").utils.data.default_collate
    try:
        return function(samples)
    except (Exception, SystemExit) as error:
        shown = ", ".join(map(str, indices[:SHOWN_INDICES]))
        more = ", ..." if len(indices) > SHOWN_INDICES else ""
        failure = user_code_error(
            f"samples {shown}{more} of {name} cannot be collated", error, "data.collate"
        )
        if collate is None:
            remedy = 'samples of different sizes need a function: data.collate = "data.py:collate"'
            failure = failure.replace(remedy=remedy)
        raise failure from error


def user_code_error(what: str, error: BaseException, setting: str) -> DataError:
    """Return an error that includes the exception and the traceback of a user's code."""
    return DataError(
        f"{what}: {describe_failure(error)}",
        setting=setting,
        remedy="correct the code or the data, then run the command again",
    )


def _torch_class(module: str, name: str) -> Any:
    """Return a class of PyTorch, or None if PyTorch has not been imported."""
    return getattr(sys.modules.get(module), name, None)


def _collate_method(samples: Any) -> Collate | None:
    subset = _torch_class("torch.utils.data", "Subset") or ()
    while isinstance(samples, subset) and not hasattr(samples, "collate"):  # of random_split
        samples = samples.dataset
    method = getattr(samples, "collate", None)
    return method if callable(method) else None
