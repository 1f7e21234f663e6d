"""Verifies that a restart continues the pass over its training DataLoader.

Only the batches that are read after a restart's first step are compared with those that were read
before its checkpoint. That holds for scripts that discard batches to resume, and for those that
read ahead. Indices and host tensors are used, so no step waits for a GPU, and no method of a user's
object is called. Import this module only after PyTorch.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from weakref import WeakKeyDictionary, ref

import numpy as np
import torch

from mpidl.base.accelerator.checksums import dense_tensor
from mpidl.base.patches import private
from mpidl.base.patches.lengths import known_length
from mpidl.base.patches.loaders import LoaderBatch
from mpidl.base.usercode.inspection import attributes_of, is_a, leaves_of, plain_scalar
from mpidl.launch.verify.history import ORDER, SamplePosition

HEAD = 8  # batches at the start of a pass whose contents are digested
SHORT = 20 * HEAD  # batches of a pass for which digesting each head would slow the training
FOLLOWING = 2  # batches after a checkpoint that are digested
MAX_INDICES = 2048  # of a pass that are kept
MAX_TENSORS = 8  # of a batch, and elements of each, that are digested
MAX_ELEMENTS = 2048
UNDECIDED_STEPS = 20  # after which the order is reported as not verified; a warning may follow
_PERMUTING = "RandomSampler", "SubsetRandomSampler", "DistributedSampler"


def digest_batch(batch: object) -> int:
    """Return a checksum of a sample of a batch's host tensors and strings; 0 if it has none."""
    checksum = 0
    values = attributes_of(batch).get("data", batch)  # a tokenizer returns a UserDict
    for leaf in islice(leaves_of(values), MAX_TENSORS):
        with private.no_subclass_function():
            tensor = dense_tensor(leaf)
        if is_a(leaf, str):
            text = plain_scalar(leaf)[:MAX_ELEMENTS]
            checksum = zlib.crc32(text.encode(errors="replace"), checksum)
        elif tensor is not None and tensor.is_cpu and tensor.numel():
            sample = tensor.reshape(-1)[:: tensor.numel() // MAX_ELEMENTS | 1]
            checksum = zlib.crc32(sample.real.double().numpy().tobytes(), checksum)
    return checksum


def _permutes(sampler: object) -> bool:
    """Return whether a batch sampler is known to draw each index once, in a random order."""
    for _ in range(8):  # wrappers of Accelerate and Lightning
        inner = attributes_of(sampler)
        sampler = inner.get("batch_sampler", inner.get("sampler", sampler))
    name = type(sampler).__name__.removeprefix("Seedable")
    inner = attributes_of(sampler)
    return name in _PERMUTING and bool(inner.get("shuffle", True)) and not inner.get("replacement")


def _is_same_loader(first: str, second: str) -> bool:
    """Compare two `_Pass.loader` names. An unknown length (0) matches any stored length."""
    return first == second or f"{first.rpartition(' ')[0]} 0" == second


@dataclass
class _Pass:
    """One pass over a DataLoader.

    Attributes:
        loader: A name that is equal in all jobs.
        length: Number of batches; 0 if it is unknown.
        last_step: Number of this job's steps before the latest batch.
        in_step: Number of batches since that step.
        per_step: The largest number of batches between two steps of this job.
        has_earlier_head: Whether `head` is that of an earlier pass, as it is without shuffling.
    """

    iterator: ref[object]
    loader: str
    samples: int
    length: int
    permutes: bool
    first_step: int
    last_step: int
    count: int = 0
    in_step: int = 0
    per_step: int = 1
    has_earlier_head: bool = False
    head: list[int] = field(default_factory=list)
    indices: list[int] = field(default_factory=list)

    @classmethod
    def begin(cls, batch: LoaderBatch, step: int) -> _Pass:
        samples = known_length(batch.dataset)
        length = known_length(batch.sampler)
        is_single = 0 < (length - 1) * len(_list_indices(batch)) < samples  # not several epochs
        permutes = is_single and _permutes(batch.sampler)
        name = f"{type(batch.dataset).__name__} {samples}"
        return cls(ref(batch.iterator), name, samples, length, permutes, step, step)

    def add(self, batch: LoaderBatch, step: int) -> None:
        self.in_step = self.in_step + 1 if step == self.last_step else 1
        self.per_step = max(self.per_step, self.in_step if step else 1)
        self.last_step = step
        self.count += 1
        if self.permutes and len(self.indices) < MAX_INDICES:
            self.indices += _list_indices(batch)[: MAX_INDICES - len(self.indices)]
        elif not (self.permutes or self.has_earlier_head) and self.count <= HEAD + self.per_step:
            self.head.append(digest_batch(batch.values))

    def identify(self, batch: LoaderBatch) -> int:
        """Return a digest of a batch. Other samplers' indices may not determine the samples."""
        if self.permutes:
            return zlib.crc32(repr(_list_indices(batch)).encode())
        return digest_batch(batch.values)


def _list_indices(batch: LoaderBatch) -> list[int]:
    indices = batch.indices if type(batch.indices) is list else [batch.indices]
    is_plain = batch.has_exact_indices and all(is_a(index, int) for index in indices[:1])
    return indices if is_plain else []


class _RestartComparison:
    """Compares the batches after a restart's first step with the position of its checkpoint."""

    def __init__(self, saved: SamplePosition) -> None:
        self.saved = saved
        self._used = set(np.frombuffer(saved.indices, "<i8", len(saved.indices) // 8).tolist())
        self._first: list[int] = []
        self._replayed: set[int] = set()
        self._repeats_indices = False
        self._count = 0

    def add(self, current: _Pass, batch: LoaderBatch) -> bool | None:
        """Return whether the order has continued, or None while that is unknown."""
        saved = self.saved
        self._count += 1
        if self._count <= len(saved.following):
            self._first.append(current.identify(batch))
        if saved.following and self._first == saved.following and all(self._first):
            return True
        if current.first_step:  # another epoch has begun
            return None
        # The last batch of a pass may be filled up with its first samples.
        is_early = self._count + current.per_step < saved.remaining
        if current.permutes and is_early:
            self._repeats_indices |= not self._used.isdisjoint(_list_indices(batch))
        number = current.count - 1
        if number < min(len(saved.head), len(current.head)):
            self._replayed |= {saved.head[number]} & {current.head[number]} - {0}
        if self._count < len(saved.following):
            return None
        if self._repeats_indices:
            return False
        if not self._replayed or len(set(saved.head)) < len(saved.head):
            return None
        if saved.remaining > current.per_step:
            return False
        # The replay itself shows whether a pass of an unknown length would have continued.
        if saved.is_from_start and number == saved.count + current.per_step:
            return None if digest_batch(batch.values) in saved.head else False
        return None


class SampleVerifier:
    """Follows the DataLoaders of the thread that creates it.

    Args:
        report: Receives a line, and whether it is a warning.
        on_change: Called when a position that `describe` has returned is completed.
    """

    def __init__(self, report: Callable[[str, bool], None], on_change: Callable[[], None]) -> None:
        self._report = report
        self._on_change = on_change
        self._thread = threading.get_ident()
        self._step = 0  # of this job
        self._passes: WeakKeyDictionary[object, _Pass] = WeakKeyDictionary()
        self._training: _Pass | None = None
        self._has_left_a_pass = False
        self._may_have_offset = False  # whether this job's first pass began in its middle
        self._incomplete: list[tuple[int, _Pass, SamplePosition]] = []
        self._comparison: _RestartComparison | None = None
        self._title = ""  # of the restart
        self._is_reported = True

    def note_batch(self, batch: LoaderBatch) -> None:
        """Observe a batch of any DataLoader."""
        if threading.get_ident() != self._thread or not torch.is_grad_enabled():
            return
        if batch.is_first or batch.iterator not in self._passes:
            self._passes[batch.iterator] = self._begin_pass(batch)
        current = self._passes[batch.iterator]
        if current.last_step + 1 == self._step:  # unlike a pass for validation
            self._choose_training(current)
        current.add(batch, self._step)
        if current is not self._training:
            return
        self._complete(current, batch)
        comparison = self._comparison
        if comparison is None or not _is_same_loader(comparison.saved.loader, current.loader):
            return
        if (result := comparison.add(current, batch)) is not None:
            self._conclude(result)

    def _begin_pass(self, batch: LoaderBatch) -> _Pass:
        current = _Pass.begin(batch, self._step)
        before = self._training
        if before is None or before.loader != current.loader:
            current.has_earlier_head = current.length == 1  # full batches have no order
        elif before.count < SHORT and self._is_from_start(before):
            current.head = before.head
            current.has_earlier_head = True
        return current

    def _choose_training(self, current: _Pass) -> None:
        """Follow the pass over the largest dataset that is read in consecutive steps."""
        before = self._training
        if before is current:
            return
        if before is not None:
            if before.last_step + 1 >= self._step and before.samples > current.samples:
                return
            self._has_left_a_pass |= before.count < before.length and bool(before.first_step)
        self._training = current

    def _complete(self, current: _Pass, batch: LoaderBatch) -> None:
        for entry in [entry for entry in self._incomplete if entry[0] < self._step]:
            _, saved_pass, position = entry
            position.following.append(current.identify(batch))
            if current is not saved_pass:
                position.remaining = 0
            elif self._has_known_end(current):
                position.remaining = current.length - position.count
            else:
                position.remaining = current.count - position.count + 1
            if len(position.following) == FOLLOWING:
                self._incomplete.remove(entry)
            self._on_change()

    def _has_known_end(self, current: _Pass) -> bool:
        return bool(current.length) and self._is_from_start(current)

    def _is_from_start(self, current: _Pass) -> bool:
        return bool(current.first_step) or not self._may_have_offset

    def note_step(self) -> None:
        """Count an optimizer step."""
        self._step += 1
        if self._step == UNDECIDED_STEPS:
            self.finish()

    def describe(self) -> SamplePosition | None:
        """Return the position for a checkpoint, or None if no DataLoader has fed the last step."""
        current = self._training
        if current is None or current.last_step + 2 < self._step:
            return None
        is_open = current.iterator() is not None and not self._has_left_a_pass
        is_certain = is_open and self._has_known_end(current)
        position = SamplePosition(
            current.loader,
            current.count,
            current.length - current.count if is_certain else 0,
            self._is_from_start(current),
            current.head[: current.count],
            np.array(current.indices, "<i8").tobytes(),
        )
        self._incomplete = [*self._incomplete[-FOLLOWING:], (self._step, current, position)]
        return position

    def expect(self, saved: SamplePosition | None, step: int | None) -> None:
        """Verify the next batches against the position of the checkpoint of a step."""
        self._title = "after the restart" + (f" at step {step}" if step else "")
        self._is_reported = False
        self._may_have_offset = True
        if saved is None:
            self.finish()
        else:
            self._comparison = _RestartComparison(saved)

    def _conclude(self, has_continued: bool) -> None:
        self._comparison = None
        self._is_reported = True
        text = "matches"
        if not has_continued:
            text = (
                "NOT restored (it repeats samples that the checkpoint has trained on in this "
                "epoch). Restore the loader's order and position, or save only between epochs"
            )
        self._report(f"{self._title}: {ORDER} {text}", not has_continued)

    def finish(self) -> None:
        """Report a restart that no batch has decided so far."""
        if not self._is_reported:
            self._is_reported = True
            self._report(f"{self._title}: {ORDER} not verified", False)
