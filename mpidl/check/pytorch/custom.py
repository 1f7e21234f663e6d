"""Runs a module's `training_step` in plain PyTorch, with one backward pass per global batch."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from msgspec import structs

from mpidl import step
from mpidl.adapter.device import device_of
from mpidl.adapter.step.graph import count_targets
from mpidl.adapter.step.layer import TRAINING, call_step
from mpidl.adapter.step.split import find_split_difference
from mpidl.adapter.step.terms import map_leaves, move_batch
from mpidl.assembly.custom.batches import BatchSource, field_collator
from mpidl.check.causes import Cause, Randomness
from mpidl.check.pytorch.randomness import FixedRandomness
from mpidl.check.pytorch.reference import Objective, PlainTraining, without_batch_statistics
from mpidl.check.trials import read_batches
from mpidl.config import Config
from mpidl.data.custom.dropping import open_batch, unmarked
from mpidl.data.custom.reader import CustomReader
from mpidl.train.assemble import Parts

MicroBatch = tuple[int, Any, Any]  # its index in the global batch, the batch, its samples


class _Unknown(BaseException):
    """Aborts a forward pass at `step.gather` until the other micro-batches have reached it."""


class PlainSteps(PlainTraining):
    """Calls `training_step` on the micro-batches of the job, with the job's seeds.

    Args:
        steps: Number of batches to read.
    """

    def __init__(self, config: Config, parts: Parts, steps: int) -> None:
        super().__init__(config, parts)
        self._is_whole = False
        self._batches: list[list[MicroBatch]] = [
            [
                (index, *item)
                for index, item in enumerate(batch.micro_batches)
                if item and len(item[1])
            ]
            for batch in islice(read_batches(parts), steps)
        ]
        source = BatchSource(config, parts.data.train)
        self._whole: list[list[MicroBatch]] = []
        self._halves: list[list[MicroBatch]] = []
        for number, micro_batches in enumerate(self._batches):
            read = partial(
                source.marked_take, seed=config.train.seed, epoch=self.position(number).epoch
            )
            samples = np.concatenate([samples for _, _, samples in micro_batches])
            self._whole.append([(0, read(samples), samples)])
            halves = np.array_split(samples, min(2, len(samples)))
            self._halves.append([(index, read(half), half) for index, half in enumerate(halves)])
        self._collates_randomly = _collates_randomly(config, parts.data.train, samples)

    def on_whole_batches(self) -> PlainSteps:
        """Return a copy that runs each global batch in one pass, with fixed random numbers."""
        whole = copy.copy(self)
        whole._batches, whole._is_whole = self._whole, True
        return whole

    def objective(self, module: Any) -> tuple[Objective, dict[str, Any]]:
        """Return a function that computes a step's loss, and the module's parameters by name."""

        def total(position: step.StepContext) -> Any:
            with self._fix_random_numbers():
                rows = self._terms(module, self._batches[position.step], position)
            terms = [
                sum(total for total, _ in pairs) / (sum(float(n) for _, n in pairs) or np.inf)
                for pairs in zip(*rows, strict=True)
            ]
            return sum(terms, torch.zeros((), device=self._device)) if terms else None

        return total, dict(module.named_parameters())

    def backward(self, loss: Any, position: step.StepContext) -> None:
        ((_, _, samples),) = self._whole[position.step]
        with step.activate(replace(position, samples=samples)), self._fix_random_numbers():
            loss.backward()

    def _fix_random_numbers(self) -> Any:
        return FixedRandomness(self.randomness.axes) if self._is_whole else nullcontext()

    def _terms(
        self, module: Any, micro_batches: Sequence[MicroBatch], position: step.StepContext
    ) -> list[list[Any]]:
        """Return for each micro-batch the pair (sum, count) of each term of the loss."""
        rows, results = [], self._run(module, micro_batches, position)
        for result, (_, batch, samples) in zip(results, micro_batches, strict=True):
            loss = result.get("loss") if isinstance(result, Mapping) else result
            terms = [] if loss is None else loss if isinstance(loss, list) else [loss]
            _, kept = open_batch(batch, samples)
            rows.append([_as_pair(term, len(kept)) for term in terms])
        return rows

    def _run(
        self,
        module: Any,
        micro_batches: Sequence[MicroBatch],
        position: step.StepContext,
        *,
        seeded: bool = True,
    ) -> list[Any]:
        """Run `training_step` on each micro-batch. Each new `step.gather` call restarts all."""
        buffers = [(buffer, buffer.clone()) for buffer in module.buffers()]
        gathered: list[list[Any]] = []
        while True:
            results, parts = [], []
            for index, batch, samples in micro_batches:
                context = replace(position, micro_batch=index, samples=samples)
                gather = partial(_gather, iter(gathered)) if len(micro_batches) > 1 else None
                moved = move_batch(unmarked(batch), device_of(self._layer.ops), clone=True)
                try:
                    with (
                        step.activate(context, gather),
                        self._layer.seeding(context) if seeded else nullcontext(),
                        self.autocast(),
                    ):
                        results.append(call_step(module, TRAINING, moved))
                except _Unknown as unknown:
                    parts.append(unknown.args)
            if not parts:
                return results
            gathered.append([torch.cat(column) for column in zip(*parts, strict=True)])
            for buffer, saved in buffers:
                buffer.data.copy_(saved)

    def _list_positions(self, module: Any) -> list[step.StepContext]:
        """Return the position of each phase of each step."""
        phases = range(len(self.new_updates(module, dict(module.named_parameters())).phases))
        return [replace(self.position(n), phase=p) for n in range(len(self._whole)) for p in phases]

    @cached_property
    def randomness(self) -> Randomness:
        """Return the random numbers that the step and the collate function draw."""
        module = without_batch_statistics(self.new_module())
        positions = self._list_positions(module)
        draws = FixedRandomness()
        with draws:
            for position in positions:
                self._run(module, self._whole[position.step], position, seeded=False)
                if draws.summarize().axes:
                    with suppress(Exception):  # the step may need whole batches
                        self._run(module, self._halves[position.step], position, seeded=False)
        randomness = draws.summarize()
        others = (*randomness.others, *["the collate function"] * self._collates_randomly)
        return structs.replace(randomness, others=others)

    def find_split_dependence(self, tolerance: float) -> Cause | None:
        """Return a `Cause` if micro-batching changes a term of the loss, else None."""

        def evaluate(position: step.StepContext, micro_batches: Sequence[MicroBatch]) -> Any:
            module = without_batch_statistics(self.new_module())
            with FixedRandomness(self.randomness.axes):
                return self._terms(module, micro_batches, position)

        for position in self._list_positions(self.new_module()):
            (whole,), parts = self._whole[position.step], self._batches[position.step]
            if len(parts) == 1:  # only the ranks split the batch
                parts = self._halves[position.step]
            if text := find_split_difference(partial(evaluate, position), whole, parts, tolerance):
                return Cause.of("term", f"in step {position.step + 1}, {text}")
        return None


def _as_pair(term: Any, samples: int) -> Any:
    if isinstance(term, tuple):
        return term
    count = samples if (targets := count_targets(term)) is None else targets
    return term * count if count else torch.zeros_like(term), count


def _gather(known: Any, structure: Any) -> Any:
    """Replace `step.gather`: return the next gathered result from `known`.

    If there is none yet, abort the pass by raising `_Unknown` with this micro-batch's tensors.
    """
    tensors = next(known, None)
    if tensors is None:
        parts: list[Any] = []
        map_leaves(parts.append, structure)
        raise _Unknown(*parts)
    remaining = iter(tensors)
    return map_leaves(lambda _: next(remaining).clone(), structure)


def _collates_randomly(config: Config, reader: Any, indices: Any) -> bool:
    """Return whether the user's collate function draws random numbers."""
    if isinstance(reader, CustomReader):
        collate, samples = reader.dataset.collate, reader.dataset.read(indices)
    else:
        collator, first = field_collator(config, reader), np.arange(min(len(reader), len(indices)))
        collate = collator.collate
        samples = replace(collator, collate=list)(reader.read([(0, len(first))]), first)
    draws = FixedRandomness()
    with draws:
        if collate is not None:
            collate(samples)
    return draws.summarize() != Randomness()
