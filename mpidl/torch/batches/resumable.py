"""A copy of a DataLoader that seeds each sample, and resumes in the middle of an epoch."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property, partial
from inspect import GEN_CLOSED, getgeneratorstate
from operator import length_hint
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, get_worker_info

from mpidl.base.environment import ACCEPT_RESTART, TRIAL
from mpidl.base.log import logger
from mpidl.base.patches.private import LOADER_ITERATOR_KEY
from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import Generators
from mpidl.comm import launcher
from mpidl.data.custom.seeding import mix_seed
from mpidl.errors import CheckpointError, ConfigError
from mpidl.launch.verify.fingerprints import selection_checksum
from mpidl.torch.batches.order import SamplerAttributes, order_checks
from mpidl.torch.batches.samples import (
    RequestSampler,
    SampledEpoch,
    SeededSamples,
    Select,
    pack_generators,
    unpack_generators,
)
from mpidl.torch.batches.streams import StreamEpoch, StreamMark
from mpidl.torch.batches.subclass import SubclassState, inherited_class
from mpidl.torch.resume import sources

T = TypeVar("T")
L = TypeVar("L", bound="ResumableLoader")
LoaderEpoch = SampledEpoch | StreamEpoch
_WORKER_OPTIONS = (
    *("num_workers", "pin_memory", "pin_memory_device", "timeout"),
    *("multiprocessing_context", "prefetch_factor", "persistent_workers"),
)


def _unchanged(batch: T) -> T:
    return batch


def _rank_and_size() -> list[int]:
    c10d = torch.distributed
    if c10d.is_available() and c10d.is_initialized():
        return [c10d.get_rank(), c10d.get_world_size()]
    return [launcher.rank(), launcher.size()]


def draw_base_seed(generator: torch.Generator | None) -> int:
    """Draw the number from which a DataLoader derives the seeds of its workers."""
    return int(torch.empty((), dtype=torch.int64).random_(generator=generator))


def count_batches(batches: Iterable[object]) -> int:
    """Return the length of a loader or a batch sampler, up to `sys.maxsize`; 0 if it has none."""
    try:
        return length_hint(batches)
    except NotImplementedError:
        return 0
    except OverflowError:
        return sys.maxsize


def report_lost_order(text: str) -> None:
    """Raise CheckpointError, unless `State` or a callback will, or the user accepts the restart."""
    if not (order_checks.are_judged or TRIAL.value or ACCEPT_RESTART.value == "1"):
        remedy = f"build the loader as before. To train on anyway, set {ACCEPT_RESTART.name}=1"
        raise CheckpointError(text, where="the restored loader", remedy=remedy)
    if _rank_and_size()[0] == 0:
        logger.warning(text)


@dataclass(frozen=True)
class _StartWorker:
    """A `worker_init_fn` that makes `get_worker_info().dataset` the user's dataset."""

    dataset: Any
    original: Callable[[int], None] | None

    def __call__(self, worker: int) -> None:
        object.__setattr__(get_worker_info(), "dataset", self.dataset)  # the class is frozen
        if self.original is not None:
            self.original(worker)


class ResumableLoader(DataLoader):  # type: ignore[misc]
    """The class of the loaders that `resumable` and `use_all_ranks` return.

    A second DataLoader reads the batches, so this one keeps the user's dataset and samplers.

    Attributes:
        epochs_begun: Number of iterations that were started, which selects the seeds of the next.
        legacy_seeds: Whether a restored state has neither seeds for samples nor a position.
        pending_rewind: A state to load if the loader is read next, except for its generators.
        pending_epoch: A state to load in the same way if its epoch is about to begin.
    """

    epochs_begun = 0
    legacy_seeds = False
    pending_rewind: dict[str, Any] | None = None
    pending_epoch: dict[str, Any] | None = None
    _subclass: SubclassState | None = None
    _iterations: WeakKeyDictionary[Any, list[LoaderEpoch]]
    _sample_seed: int | None = None
    _seeds_by_rank = True  # ranks may use equal indices for different samples
    _splits_stream = True  # whether each rank may read another part of a stream
    _keeps_streams = False  # whether the workers' streams keep their state between epochs
    _select: Select = staticmethod(_unchanged)
    _restored: dict[str, Any] | None = None
    _latest: LoaderEpoch | None = None
    _is_finished = True  # whether the latest iteration has reached its end
    _requests: RequestSampler
    _accelerated: Any = None  # Accelerate's wrapper around the loader that reads

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of Accelerate's loader, if this loader was made from one."""
        if self._accelerated is None:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._accelerated, name)

    def __getstate__(self) -> dict[str, Any]:
        """Return the attributes to pickle or copy, without the iterations in progress."""
        state = vars(self) | {LOADER_ITERATOR_KEY: None, "_is_finished": True}
        state["_requests"] = self._requests.without_epoch()
        state.pop("_iterations", None)
        if not self.is_stream:
            state["_latest"] = None
        return state

    def wrap_in(self, prepared: Any) -> None:
        """Read through a copy of a loader of Accelerate, which moves batches and marks the last."""
        self._accelerated = object.__new__(type(prepared))
        vars(self._accelerated).update(vars(prepared), base_dataloader=self._build_reader())

    @property
    def is_stream(self) -> bool:
        """Return whether the dataset is iterable-style."""
        return isinstance(self.dataset, IterableDataset)

    @property
    def has_subclass_state(self) -> bool:
        """Return whether the original loader is of a subclass with its own `state_dict`."""
        return self._subclass is not None

    @property
    def is_in_epoch(self) -> bool:
        """Return whether an iteration is in progress, or a restored one has yet to continue."""
        return self._restored is not None or self.running_epoch is not None

    @property
    def restored_batches(self) -> int | None:
        """Return the position of a restored iteration that has yet to continue, if there is one."""
        return None if self._restored is None else int(self._restored["batches"])

    @property
    def running_epochs(self) -> list[LoaderEpoch]:
        """Return the iterations that are in progress, from the outermost to the innermost."""
        slots: dict[Any, list[LoaderEpoch]] = dict(vars(self).get("_iterations", {}))
        return [slot[0] for it, slot in slots.items() if getgeneratorstate(it) != GEN_CLOSED]

    @property
    def running_epoch(self) -> LoaderEpoch | None:
        """Return the innermost iteration that is in progress, if there is one."""
        return next(reversed(self.running_epochs), None)

    def _apply_rewind(self) -> None:
        if self.pending_rewind is not None:
            self._load_position(self.pending_rewind)

    def _load_position(self, state: dict[str, Any]) -> None:
        self.load_state_dict(state | {"generators": pack_generators(self._sampler_generators())})

    def __iter__(self) -> Iterator[Any]:
        """Yield the batches of a new epoch, or the remaining batches of a restored one."""
        self._apply_rewind()
        pending = self.pending_epoch
        if pending and self._restored is None and pending["epoch"] == self.epochs_begun + 1:
            self._load_position(pending)
        epoch, batches = self._open()
        slot = [epoch]
        iterator = self._follow_restores(slot, batches)
        self.__dict__.setdefault("_iterations", WeakKeyDictionary())[iterator] = slot
        return iterator

    def _follow_restores(self, slot: list[LoaderEpoch], batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches. A script may have created this iterator before it loads a state."""
        self._apply_rewind()
        while True:
            for batch in self._deliver(slot[0], batches) if self._restored is None else ():
                yield batch
                self._apply_rewind()
                if self._restored is not None:
                    break
            if self._restored is None:
                self._is_finished |= slot[0] is self._latest
                return
            slot[0], batches = self._open()

    def _deliver(self, epoch: LoaderEpoch, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            epoch.advance()
            yield batch

    def _open(self) -> tuple[LoaderEpoch, Iterator[Any]]:
        saved, self._restored = self._restored, None
        if saved is None and not self.legacy_seeds:
            self._count_epoch()
        seed = self._sample_seed or 0
        seed = mix_seed(seed, _rank_and_size()[0]) if self._seeds_by_rank else seed
        begin = self._begin_stream if self.is_stream else self._begin_sampling
        self._latest = epoch = begin(seed, self._seeded_epoch, saved and saved["position"])
        epoch.batches, self._is_finished = saved["batches"] if saved else 0, False
        if self._accelerated is not None:
            self._accelerated.base_dataloader.generator.manual_seed(self._worker_seed())
            return epoch, iter(self._accelerated)
        if self._subclass is None or not self._subclass.has_iterator:
            return epoch, super().__iter__()
        if not epoch.batches:
            self._subclass.begin_epoch(self)
            return epoch, super().__iter__()
        count = 0 if self.is_stream else epoch.batches  # a stream cannot be read again
        epoch.batches -= count
        batches = self._subclass.replay(self, super().__iter__, count)
        epoch.batches += count
        return epoch, batches

    @property
    def _seeded_epoch(self) -> int:
        """Return the number that selects the seeds of the latest iteration."""
        return self.epochs_begun - 1

    def _count_epoch(self) -> None:
        draws_seed = not (self.persistent_workers and self.epochs_begun)
        if type(self.sampler) is DistributedSampler:
            self.epochs_begun = max(self.epochs_begun, self.sampler.epoch)
        self.epochs_begun += 1
        if draws_seed:
            # A DataLoader draws this number for its workers, so the order remains PyTorch's.
            self._use_base_seed(draw_base_seed(self.generator))

    def _use_base_seed(self, drawn: int) -> None:
        if self._sample_seed is None:
            self._sample_seed = drawn

    def _index_batches(self) -> Callable[[], Any]:
        """Return a function that draws the batches of indices of an epoch."""
        batches, sampler = self.batch_sampler, self.sampler
        return lambda: ([key] for key in sampler) if batches is None else batches

    @property
    def _sampler_generators(self) -> Callable[[], Generators]:
        parts = {"generator": self.generator, "sampler": self.sampler, "batch": self.batch_sampler}
        return partial(generators.find, parts)

    @cached_property
    def _sampler_attributes(self) -> SamplerAttributes:
        roots = {"sampler": self.sampler, "batch": self.batch_sampler}
        return SamplerAttributes(roots, self.dataset)

    def _begin_sampling(self, seed: int, number: int, position: Any) -> SampledEpoch:
        draw, find = self._index_batches(), self._sampler_generators
        epoch = SampledEpoch(
            draw,
            find,
            self._sampler_attributes,
            self._select,
            report_lost_order,
            seed,
            number,
            position,
        )
        self._requests.epoch_in_progress = epoch
        return epoch

    def _begin_stream(self, seed: int, number: int, position: Any) -> StreamEpoch:
        marks = [StreamMark(worker) for worker in range(max(self.num_workers, 1))]
        if position is not None:
            marks = [StreamMark(**fields) for fields in position["marks"]]
        elif self._keeps_streams and isinstance(self._latest, StreamEpoch):
            marks = [StreamMark(mark.worker, state=mark.state) for mark in self._latest.marks]
        reading = self.dataset, self.batch_size, self.drop_last, self.collate_fn, self._select
        first = position["next"] if position else 0
        return StreamEpoch(*reading, seed, number, marks, first, hashes=not self._splits_stream)

    def _worker_seed(self) -> int:
        return mix_seed(mix_seed(self._sample_seed or 0, self.epochs_begun), _rank_and_size()[0])

    def _build_reader(self) -> Any:
        options = {name: getattr(self, name) for name in _WORKER_OPTIONS}
        if self.legacy_seeds:
            names = "dataset", "batch_sampler", "collate_fn", "worker_init_fn", "generator"
            return DataLoader(**options, **{name: getattr(self, name) for name in names})
        options["worker_init_fn"] = _StartWorker(self.dataset, self.worker_init_fn)
        options["generator"] = torch.Generator().manual_seed(self._worker_seed())
        if self.is_stream:
            return DataLoader(self._latest, batch_size=None, collate_fn=_unchanged, **options)
        is_batched = self.batch_sampler is not None
        samples = SeededSamples(self.dataset, self.collate_fn, is_batched=is_batched)
        return DataLoader(samples, batch_sampler=self._requests, collate_fn=_unchanged, **options)

    def _get_iterator(self) -> Iterator[Any]:
        """Start to read. `DataLoader.__iter__` calls this, also on behalf of a subclass."""
        batches: Iterator[Any] = iter(self._build_reader())
        return self._latest.unwrap(batches) if isinstance(self._latest, StreamEpoch) else batches

    def _layout(self) -> dict[str, Any]:
        """Return what must stay the same for a position in an epoch to be valid."""
        if self.is_stream:
            ranks = _rank_and_size()[1] if self._splits_stream else 1
            return {"workers": self.num_workers, "batch_size": self.batch_size, "ranks": ranks}
        return {"batches": count_batches(self)}

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the batches that were yielded, with the seed and the epoch."""
        if self._restored is not None:
            return dict(self._restored)
        epoch = self.running_epoch or self._latest
        return {
            "seed": self._sample_seed,
            "epoch": self.epochs_begun,
            "batches": epoch.batches if epoch else 0,
            "finished": self._is_finished and self.running_epoch is None,
            "position": epoch.position() if epoch else None,
            "layout": self._layout(),
            "ranks": _rank_and_size(),
            "generators": pack_generators(self._sampler_generators()),
            "attributes": self._sampler_attributes.changes(),
            "selection": selection_checksum(self.dataset),
            "stream": deepcopy(self.dataset.state_dict()) if self.is_stream else None,
            "iteration": getattr(self._accelerated, "iteration", None),
            "legacy_seeds": self.legacy_seeds,
            "subclass": self._subclass and self._subclass.capture(self),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Make the next iteration continue where `state_dict` was called; {} changes nothing."""
        if not (state := dict(state_dict)):
            return
        if self._subclass is not None and "legacy_seeds" not in state:  # only the subclass's state
            self._subclass.load(self, state)
            return
        if self._subclass is not None and state.get("subclass"):
            self._subclass.restore(self, state["subclass"])
        self.pending_rewind = None
        self._sample_seed, self.epochs_begun = state["seed"], state["epoch"]
        self.legacy_seeds, self._latest, self._is_finished = state["legacy_seeds"], None, True
        unpack_generators(self._sampler_generators(), state["generators"])
        if self._accelerated is not None:
            self._accelerated.iteration = state["iteration"] or 0
        fits = state["layout"] == self._layout()
        if self.is_stream and fits:
            self.dataset.load_state_dict(deepcopy(state["stream"]))
            self._latest = self._begin_stream(0, 0, state["position"])
        elif state["position"] and state["ranks"] != _rank_and_size():
            # Both describe the indices of another rank.
            state["position"] = state["position"] | {"checksum": None, "attributes": {}}
        if fits and "selection" in state and state["ranks"] == _rank_and_size():
            self._sampler_attributes.restore(state["attributes"])
            is_same = state["selection"] == selection_checksum(self.dataset)
            order_checks.append(None if self.is_stream or self.legacy_seeds else is_same)
        else:
            order_checks.append(None if fits or state["finished"] else False)
        if not (fits or state["finished"]):
            report_lost_order(
                f"the epoch starts again: the loader was saved with {state['layout']} after batch "
                f"{state['batches']}, but has {self._layout()}"
            )
            state |= {"batches": 0, "position": None, "layout": self._layout()}
        self._restored = None if state["finished"] or self.legacy_seeds else state


def copy_loader(loader: Any, kind: type[L], where: str) -> L:
    """Return a loader of the class `kind` with the attributes and methods of a DataLoader."""
    is_stream = isinstance(loader.dataset, IterableDataset)
    if is_stream and not sources.has_state(loader.dataset):
        raise ConfigError(
            "a stream (an iterable dataset) must have state_dict and load_state_dict",
            where=where,
            remedy="add both methods, or keep the DataLoader and read another part on each rank",
        )
    base = None if isinstance(loader, ResumableLoader) else inherited_class(loader)
    if base is not None:
        kind = type(base.__name__, (kind, base), {})
    copy = object.__new__(kind)
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    # DataLoader forbids assigning most attributes after construction.
    copy.__dict__.update(vars(getattr(loader, "base_dataloader", loader)))
    copy.__dict__.update(_iterator=None, in_order=True, _requests=RequestSampler(sampler))
    copy.__dict__.pop("_iterations", None)
    copy.__dict__.pop("_sampler_attributes", None)
    if base is not None and sources.has_state(loader) and hasattr(base, "state_dict"):
        copy._subclass = SubclassState(base)
    if is_stream:
        copy.__dict__.update(_keeps_streams=loader.persistent_workers, persistent_workers=False)
    sources.register(copy)
    return copy


def resumable(loader: Any, *, seed: int | None = None) -> Any:
    """Return a copy of a DataLoader that resumes in mid-epoch without reading the epoch again.

    The random generators are seeded for each sample from the seed, the epoch and the index, so
    augmented data does not depend on workers or restarts. The copy has `state_dict` and
    `load_state_dict`, and every `State` saves it. It needs no MPI, and does not split batches.

    Args:
        loader: A `torch.utils.data.DataLoader`, also one prepared by Accelerate. An iterable
            dataset must have `state_dict` and `load_state_dict`.
        seed: The seed of the samples on all ranks. The default is the seed of the loader's
            `DistributedSampler`. Without one, each rank draws a seed of its own.

    Raises:
        ConfigError: The loader is of another kind.

    Example:
        >>> import torch
        >>> from mpidl.torch import resumable
        >>> loader = resumable(torch.utils.data.DataLoader(range(6), batch_size=2))
        >>> first, saved = next(iter(loader)), loader.state_dict()
        >>> loader.load_state_dict(saved)
        >>> [batch.tolist() for batch in loader]
        [[2, 3], [4, 5]]
    """
    if isinstance(loader, ResumableLoader):
        return loader
    is_accelerated = hasattr(loader, "base_dataloader")
    is_shard = type(loader).__name__ == "DataLoaderShard" and not loader.skip_batches
    is_supported = is_shard and not isinstance(loader.dataset, IterableDataset)
    if not (is_supported if is_accelerated else isinstance(loader, DataLoader)):
        raise ConfigError(
            f"cannot resume this {type(loader).__name__}",
            where="resumable",
            remedy="pass a DataLoader. One from Accelerate needs a map-style dataset, "
            "dispatch_batches=False and no skipped batches",
        )
    copy = copy_loader(loader, ResumableLoader, "resumable")
    if seed is None and type(loader.sampler) is DistributedSampler:
        seed = loader.sampler.seed
    copy.__dict__.update(_sample_seed=seed, _seeds_by_rank=seed is None)
    if is_accelerated:
        copy.wrap_in(loader)
    return copy
