"""Finds samples that a restart repeats or omits, and splits that differ between processes."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise, takewhile

from mpidl.check.script.jobs import JobRecords
from mpidl.check.script.records import IN_DATASET, LoadedBatch, ScriptStep


def training_epochs(steps: Sequence[ScriptStep]) -> list[list[LoadedBatch]]:
    """Return the passes over DataLoaders that span several steps, and are thus for training."""
    passes: list[list[tuple[int, LoadedBatch]]] = []
    current: dict[str, list[tuple[int, LoadedBatch]]] = {}
    for index, step in enumerate(steps):
        for batch in step.batches:
            if batch.is_first or batch.loader not in current:
                current[batch.loader] = []
                passes.append(current[batch.loader])
            current[batch.loader].append((index, batch))
    return [[batch for _, batch in each] for each in passes if each[0][0] < each[-1][0]]


def training_batches(steps: Sequence[ScriptStep]) -> list[list[LoadedBatch]]:
    """Return the batches of the training loader in each step, if their indices are known."""
    # In a job of one step, or with epochs of one batch, the loader that was read last trains.
    epochs = training_epochs(steps) or [step.batches[-1:] for step in steps if step.batches][:1]
    size = epochs[0][0].size if epochs else 0
    loaders = {epoch[0].loader for epoch in epochs if epoch[0].size == size}
    return [[b for b in step.batches if b.loader in loaders and b.indices] for step in steps]


def _joined(by_step: Sequence[list[LoadedBatch]]) -> list[LoadedBatch]:
    return [batch for batches in by_step for batch in batches]


def _indices(batches: Sequence[LoadedBatch]) -> list[int]:
    return [index for batch in batches for index in batch.indices]


def _places(batches: Sequence[LoadedBatch]) -> dict[tuple[int, ...], int]:
    """Return the index of each sample by its content; nothing if contents do not identify them."""
    pairs = {
        (content, index)
        for batch in batches
        if batch.fields and all(len(rows) == len(batch.indices) for rows in batch.fields)
        for content, index in zip(zip(*batch.fields, strict=True), batch.indices, strict=True)
    }
    places = dict(pairs)
    return places if len(places) == len(set(places.values())) == len(pairs) else {}


def has_other_split(job: JobRecords, other: Sequence[ScriptStep], *, is_rank: bool) -> bool:
    """Return whether a process has another training set than rank 0 of a job.

    Args:
        is_rank: The process is another rank, which may own a separate part of the data.
    """
    ours = _joined(training_batches(job.root))
    theirs = _joined(training_batches(other))
    if not (ours and theirs):
        return False
    is_fixed = len({batch.selection for batch in ours}) == 1
    is_common = ours[0].is_share or not is_rank
    is_comparable = is_fixed and is_common and ours[0].size == theirs[0].size
    if is_comparable and ours[0].selection != theirs[0].selection:
        return True
    if any(draw.place.startswith(IN_DATASET) for draw in job.draws):
        return False  # the dataset may draw a sample, whatever the index
    first = _places(ours)
    second = _places(theirs)
    moved = [first[content] != second[content] for content in first.keys() & second.keys()]
    return is_common and sum(moved) > max(1, len(moved) / 2)


def _epoch_so_far(by_step: Sequence[list[LoadedBatch]]) -> list[LoadedBatch]:
    batches = _joined(by_step)
    return batches[max((n for n, batch in enumerate(batches) if batch.is_first), default=0) :]


def _rest_of_epoch(batches: Sequence[LoadedBatch]) -> list[LoadedBatch]:
    return [*batches[:1], *takewhile(lambda batch: not batch.is_first, batches[1:])]


def is_within_epoch(reference: Sequence[ScriptStep], start: int) -> bool:
    """Return whether the step after `start` continues a pass that draws each sample once."""
    by_step = training_batches(reference)
    if start >= len(by_step) or any(batch.is_first for batch in by_step[start][:1]):
        return False
    done = _epoch_so_far(by_step[:start])
    return bool(done) and not done[0].has_replacement


def describe_lost_position(
    reference: Sequence[ScriptStep], restarted: Sequence[ScriptStep], start: int
) -> str:
    """Return how one rank's restart after step `start` repeats or omits samples, or ""."""
    ours = training_batches(reference)
    theirs = training_batches(restarted)
    if not is_within_epoch(reference, start) or not (theirs and theirs[0]):
        return ""
    done = _epoch_so_far(ours[:start])
    # The restart may read and discard batches before its first step.
    if not (count := len(ours[start])):  # a loader that reads ahead has reached its end
        expected = done[-1:]
        actual = theirs[0][-1:]
        done = done[:-1]
    else:
        expected = _rest_of_epoch(_joined(ours[start:]))
        actual = _rest_of_epoch(_joined([theirs[0][-count:], *theirs[1:]]))
    common = min(len(expected), len(actual))
    if sorted(_indices(expected[:common])) == sorted(_indices(actual[:common])):
        return ""
    seen = _indices(actual)
    repeated = len(set(seen).intersection(_indices(done)))
    return (
        "the interrupted epoch is not continued in its order, so samples are repeated or omitted "
        f"({repeated} of the next {len(seen)} were already used in it)"
    )


def describe_wrong_epoch(
    reference: Sequence[ScriptStep], restarted: Sequence[ScriptStep], start: int
) -> str:
    """Return how the script's epoch counter differs after a restart, or ""."""
    begins = [any(batch.is_first for batch in step) for step in training_batches(reference)]
    for name, actual in restarted[0]["counter"].items() if any(begins[1:]) else ():
        values = [step["counter"][name].number for step in reference if name in step["counter"]]
        counts_passes = [b - a for a, b in pairwise(values)] == list(map(float, begins[1:]))
        if (
            name.endswith("epoch")
            and counts_passes
            and values[start:][:1] not in ([], [actual.number])
        ):
            effect = "repeated" if actual.number < values[start] else "skipped"
            return f"an epoch is {effect}: {name} is {actual.number:g} instead of {values[start]:g}"
    return ""


def repeats_first_batches(
    reference: Sequence[ScriptStep], restarted: Sequence[ScriptStep], start: int
) -> bool:
    """Return whether a loop without epochs draws the run's first batches again."""

    def drawn(steps: Sequence[ScriptStep]) -> list[list[int]]:
        pairs = zip(training_batches(steps), steps, strict=True)
        return [_indices(batches) or step.samples for batches, step in pairs]

    if any(not batch.has_replacement for batch in _joined(training_batches(reference))):
        return False
    ours = drawn(reference)
    count = min(start, len(restarted), len(reference) - start)
    seen = {sample for batch in ours[:start] for sample in batch}
    is_new = [sample not in seen for batch in ours[start:][:count] for sample in batch]
    return drawn(restarted)[:count] == ours[:count] and sum(is_new) > len(is_new) / 2
