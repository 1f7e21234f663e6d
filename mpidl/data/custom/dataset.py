"""A user's map-style dataset: seeded reads, collation, and errors that name the sample."""

from __future__ import annotations

import inspect
import sys
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import partial
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray

from mpidl import step
from mpidl.adapter.tracking.failures import describe_failure
from mpidl.base.extras import load_extra
from mpidl.base.files.outages import retry_io
from mpidl.base.usercode import generators
from mpidl.base.usercode.allowed import find_code
from mpidl.base.usercode.code import Code
from mpidl.data.custom.dropping import mark_dropped, unmarked
from mpidl.data.custom.names import names_dataset as names_dataset
from mpidl.data.custom.seeding import (
    COLLATE,
    COMPARE,
    CONSTRUCT,
    READ,
    SET_EPOCH,
    OwnedGenerators,
    Reseed,
    mix_seed,
    private_generators,
    seeded_imports,
    stream_seed,
)
from mpidl.data.schema.ranges import Indices
from mpidl.errors import ConfigError, DataError, Reason, with_reason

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


def runs_code(samples: Any) -> bool:
    """Return whether indexing a dataset may run a user's code, and so draw random numbers."""
    return type(samples) not in (*_CONTAINERS, _torch_class("torch", "Tensor"))


def read_sample(samples: Any, index: Any, seed: int, owned: OwnedGenerators, reseed: Reseed) -> Any:
    """Read one sample after seeding the global generators and those that the dataset owns."""
    owner = _source_of(samples, index)
    owned.seed(owner, seed, reseed)
    sample = samples[index]
    if owned.has_new(owner):
        owned.seed(owner, seed, reseed)
        sample = samples[index]
    return sample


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
        recipes: Picklable functions that construct "samples" and "collate" in a spawned worker.
        legacy_seeds: A stored fact of some resumed runs: all splits share their seeds, only the
            global generators are seeded, and the dataset is not told the epoch.

    Raises:
        DataError: `samples` is not a map-style dataset.
    """

    # The latest call of `set_epoch` in this process. Two splits may wrap the same object.
    _epoch_call: ClassVar[tuple[Any, ...]] = ()

    def __init__(
        self, samples: Any, name: str, setting: str = "", collate: Collate | None = None
    ) -> None:
        self.samples = samples
        self.name = name
        self.setting = setting
        self.code: Code | None = None
        self.progress: Any = [IDLE]
        self.recipes: dict[str, Callable[[], Any]] = {}
        self.legacy_seeds = False
        self._owned = OwnedGenerators()
        self._token = object()
        self._rows: Indices | None = None
        self._length = self._measure()
        self.collate = collate or _collate_method(samples)
        self._is_tensor = type(samples) is _torch_class("torch", "Tensor")
        self._runs_code = runs_code(samples)
        self._epoch_setters = list(_epoch_setters(samples))

    @classmethod
    def open(
        cls,
        source: str | Code,
        arguments: Mapping[str, Any] | None = None,
        *,
        setting: str = "",
        seed: int = 0,
        split: str = "train",
    ) -> Self:
        """Construct a dataset from a class, function or object in a user's file.

        Args:
            source: The code to run. A string "data.py:Name" must come directly from the user,
                because it counts as consent to run that file. For a name from stored settings, pass
                the `Code` that `find_code` returns for the stored checksum.
            arguments: Keyword arguments of the class or function.
            seed: Seeds the constructor, so that a random split is the same on all ranks.
            split: The split whose constructor seed is used.

        Raises:
            ConfigError: The code cannot be found or executed, or does not take the arguments.
            DataError: The constructor fails, or the result is not a map-style dataset.
        """
        code = (
            find_code(source, "", setting or "the dataset") if isinstance(source, str) else source
        )
        recipe = partial(_instantiate, code, arguments or {}, setting, seed, split)
        dataset = cls(recipe(), code.name, setting)
        dataset.code, dataset.recipes["samples"] = code, recipe
        return dataset

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the dataset for a spawned worker, which constructs the user's objects anew."""
        is_method = self.collate == _collate_method(self.samples)
        parts = {"samples": self.samples, "collate": None if is_method else self.collate}
        parts |= {name: _Rebuilt(recipe) for name, recipe in self.recipes.items()}
        state = {name: vars(self)[name] for name in ("_rows", "_length", "legacy_seeds")}
        return type(self), (parts["samples"], self.name, self.setting, parts["collate"]), state

    def __len__(self) -> int:
        return self._length

    @property
    def split(self) -> str:
        """The split whose seeds the reads use: "train", "validation" or "test"."""
        is_held_out = self.setting in ("data.validation", "data.test") and not self.legacy_seeds
        return self.setting.removeprefix("data.") if is_held_out else "train"

    def subset(self, indices: Indices, setting: str) -> Self:
        """Return some of the samples. Seeds and error messages keep the original indices."""
        part = object.__new__(type(self))
        vars(part).update(vars(self), recipes=dict(self.recipes))
        part._rows, part._length, part.setting = indices, len(indices), setting
        return part

    def _resolve(self, indices: SampleIndices) -> list[int]:
        rows = np.asarray(indices, np.int64)
        resolved: list[int] = (rows if self._rows is None else self._rows[rows]).tolist()
        return resolved

    def read(self, indices: SampleIndices, *, seed: int = 0, epoch: int = 0) -> list[Any]:
        """Read samples, seeding the random generators from (seed, split, epoch, index).

        Raises:
            DataError: The dataset raises; the message has the index and the traceback.
        """
        with self._reading(seed, epoch) as reseed:
            return self._read(self._resolve(indices), seed, epoch, reseed)

    def read_alike(self, index: int, *, seed: int = 0) -> Any:
        """Read a sample of epoch 0 with a seed that is the same for all indices and splits."""
        with self._reading(seed, 0) as reseed:
            return self._read_one(self._resolve([index])[0], stream_seed(COMPARE, 0, 0), reseed)

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        """Return a context for trial reads, in which `set_epoch` is called anew."""
        CustomDataset._epoch_call = ()
        owned = generators.find({"": self.samples}) if self.legacy_seeds else {}
        states = generators.capture(owned)
        yield
        generators.restore(owned, states)
        CustomDataset._epoch_call = ()

    def batch(self, indices: SampleIndices, *, seed: int = 0, epoch: int = 0) -> Any:
        """Read and collate a non-empty batch. Evaluation uses the default seed and epoch.

        Raises:
            DataError: The dataset or the collate function raises.
        """
        return unmarked(self.batches([indices], seed=seed, epoch=epoch)[0])

    def batches(
        self, groups: Sequence[SampleIndices], *, seed: int = 0, epoch: int = 0
    ) -> list[Any]:
        """Return the result of `collate_samples` for each group of indices; None if it is empty."""
        lists = list(map(self._resolve, groups))
        if self._is_tensor and self.collate is None:
            return [self.samples[indices].contiguous() if indices else None for indices in lists]
        with self._reading(seed, epoch) as reseed:
            return [self._batch(part, seed, epoch, reseed) if part else None for part in lists]

    @contextmanager
    def _reading(self, seed: int, epoch: int) -> Iterator[Reseed]:
        """Tell the dataset the epoch, and restore all generators afterwards."""
        with private_generators() as reseed:
            if self.legacy_seeds:
                yield reseed
                return
            split: Any = self.split
            try:
                with step.activate(step.StepContext(epoch=epoch, split=split)):
                    self._set_epoch(seed, epoch, reseed)
                    yield reseed
            finally:
                self._owned.restore()

    def _set_epoch(self, seed: int, epoch: int, reseed: Reseed) -> None:
        call = self._token, self.split, seed, epoch
        if not self._epoch_setters or call == CustomDataset._epoch_call:
            return
        CustomDataset._epoch_call, length = (), len(self.samples)
        state = stream_seed(SET_EPOCH, seed, epoch, self.split)
        try:
            for index, method in enumerate(self._epoch_setters):
                owned = OwnedGenerators()
                owned.seed(method, mix_seed(state, index), reseed)
                method(epoch)
                owned.restore()
        except (Exception, SystemExit) as error:
            what = f"set_epoch({epoch}) of {self.name} fails"
            raise user_code_error(what, error, self.setting) from error
        if len(self.samples) != length:
            raise DataError(
                f"set_epoch({epoch}) of {self.name} must keep the length {length:,}, but changes "
                f"it to {len(self.samples):,}",
                setting=self.setting,
                remedy="keep the length, and map the indices to the samples of each epoch",
            )
        self._owned = OwnedGenerators()  # the method may have replaced generators
        CustomDataset._epoch_call = call

    def _batch(self, indices: list[int], seed: int, epoch: int, reseed: Reseed) -> Any:
        samples = self._read(indices, seed, epoch, reseed)
        if self.collate is not None:
            state = collate_seed(indices, seed, epoch, self.split)
            self._owned.seed(None if self.legacy_seeds else self.collate, state, reseed)
        return collate_samples(self.collate, samples, indices, self.name)

    def _read(self, indices: list[int], seed: int, epoch: int, reseed: Reseed) -> list[Any]:
        if not self._runs_code:
            return [self.samples[index] for index in indices]
        state = stream_seed(READ, seed, epoch, self.split)
        return [self._read_one(index, mix_seed(state, index), reseed) for index in indices]

    def _read_one(self, index: int, seed: int, reseed: Reseed) -> Any:
        self.progress[0] = index
        try:
            if self.legacy_seeds:
                reseed(seed)
                return self.samples[index]
            return retry_io(partial(read_sample, self.samples, index, seed, self._owned, reseed))
        except (Exception, SystemExit) as error:
            what = f"sample {index} of {self.name} cannot be read"
            failure = user_code_error(what, error, self.setting)
            raise with_reason(Reason.BAD_SAMPLE, failure) from error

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


class _Rebuilt:
    """Unpickles as the result of a function."""

    def __init__(self, recipe: Callable[[], Any]) -> None:
        self._recipe = recipe

    def __reduce__(self) -> tuple[Any, ...]:
        return self._recipe, ()


def _instantiate(
    code: Code, arguments: Mapping[str, Any], setting: str, seed: int, split: str
) -> Any:
    samples = load_seeded(code)
    if is_factory(samples):
        return construct(samples, arguments, code.name, setting, seed, split)
    if arguments:
        raise ConfigError(
            f"{code.name} is an object, so it cannot take arguments: it has already been "
            "constructed",
            setting=_arguments_key(setting),
            remedy="name a class or a function instead",
        )
    return samples


def construct(
    factory: Callable[..., Any],
    arguments: Mapping[str, Any],
    name: str,
    setting: str,
    seed: int = 0,
    split: str = "train",
) -> Any:
    """Call a user's class or function with generators that are seeded from `seed` and `split`.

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
        reseed(stream_seed(CONSTRUCT, seed, 0, split))
        try:
            return factory(**deepcopy(arguments))
        except (Exception, SystemExit) as error:
            raise user_code_error(f"{name} cannot be constructed", error, setting) from error


def _arguments_key(setting: str) -> str:
    return f"{setting}_args" if setting.startswith("data.") else setting


def collate_seed(indices: list[int], seed: int, epoch: int, split: str = "train") -> int:
    """Return the seed for collating a micro-batch, which depends only on its samples."""
    return mix_seed(mix_seed(stream_seed(COLLATE, seed, epoch, split), indices[0]), sum(indices))


def collate_samples(
    collate: Collate | None, samples: list[Any], indices: list[int], name: str
) -> Any:
    """Join samples with a user's function, or with PyTorch's default collation.

    Returns:
        The batch, in a `PartialBatch` if the function has dropped samples.

    Raises:
        DataError: Collation fails; the message has the indices and the traceback.
    """
    function = collate or load_extra("torch", "a custom dataset").utils.data.default_collate
    try:
        batch = function(list(samples))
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
    return batch if collate is None else mark_dropped(batch, samples, collate)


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


def _epoch_setters(samples: Any) -> Iterator[Callable[[int], Any]]:
    """Yield a dataset's `set_epoch`, or those of the datasets in a `Subset` or `ConcatDataset`."""
    if inspect.getattr_static(samples, "set_epoch", None) is not None:
        yield samples.set_epoch
    elif isinstance(samples, _torch_class("torch.utils.data", "Subset") or ()):
        yield from _epoch_setters(samples.dataset)
    elif isinstance(samples, _torch_class("torch.utils.data", "ConcatDataset") or ()):
        for part in samples.datasets:
            yield from _epoch_setters(part)


def _source_of(samples: Any, index: int) -> Any:
    """Return the dataset in a `Subset` or `ConcatDataset` that holds a sample.

    Seeding only its generators keeps the cost of a read independent of the number of datasets.
    """
    if type(samples) is _torch_class("torch.utils.data", "Subset"):
        return _source_of(samples.dataset, int(samples.indices[index]) % len(samples.dataset))
    if type(samples) is _torch_class("torch.utils.data", "ConcatDataset"):
        part = bisect_right(samples.cumulative_sizes, index)
        start = samples.cumulative_sizes[part - 1] if part else 0
        return _source_of(samples.datasets[part], index - start)
    return samples


def value_to_array(value: Any) -> NDArray[Any]:
    """Convert a tensor or another value of a sample; the dtype is `object` if that fails."""
    try:
        if hasattr(value, "detach"):
            value = value.detach().cpu()
        if hasattr(value, "resolve_conj"):  # PyTorch conjugates and negates lazily
            value = value.resolve_conj().resolve_neg()
            if str(value.dtype) == "torch.bfloat16":  # NumPy lacks this type
                value = value.float()
        return np.asarray(value)
    except (ValueError, TypeError, RuntimeError):
        return np.array(None)
