"""Runs a module's `training_step` in plain PyTorch, with one backward pass per global batch."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch

from mpidl import step
from mpidl.check.causes import Cause, Randomness
from mpidl.check.pytorch.probes import without_batch_statistics
from mpidl.check.pytorch.randomness import ConstantRandomness, watch_randomness
from mpidl.check.pytorch.reference import Objective, PlainTraining
from mpidl.check.trials import read_batches
from mpidl.config import Config
from mpidl.data.custom.reader import CustomReader
from mpidl.modeling.custom.batches import BatchSource, field_collator
from mpidl.nn.torch.step.layer import TRAINING, call_step
from mpidl.nn.torch.step.terms import count_targets, map_leaves, move_batch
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
        self._is_constant = False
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
        for number, micro_batches in enumerate(self._batches):
            samples = np.concatenate([samples for _, _, samples in micro_batches])
            batch = source.take(samples, seed=config.train.seed, epoch=self.position(number).epoch)
            self._whole.append([(0, batch, samples)])
        self._collates_randomly = _collates_randomly(config, parts.data.train, samples)

    def on_whole_batches(self) -> PlainSteps:
        """Return a copy that runs each global batch in one pass, with randomness disabled."""
        whole = copy.copy(self)
        whole._batches, whole._is_constant = self._whole, True
        return whole

    def objective(self, module: Any) -> tuple[Objective, dict[str, Any]]:
        """Return a function that computes a step's loss, and the module's parameters by name."""

        def total(position: step.StepContext) -> Any:
            terms = self._terms(module, self._batches[position.step], position)
            return sum(terms, torch.zeros((), device=self._device)) if terms else None

        return total, dict(module.named_parameters())

    def backward(self, loss: Any) -> None:
        """Run the backward pass. Recomputed forward passes get the same random numbers."""
        with self._randomness():
            loss.backward()

    def _randomness(self) -> Any:
        return ConstantRandomness() if self._is_constant else nullcontext()

    def _terms(
        self, module: Any, micro_batches: Sequence[MicroBatch], position: step.StepContext
    ) -> list[Any]:
        """Return each term of the loss: its sum over the global batch, divided by its count."""
        with self._randomness():
            results = self._run(module, micro_batches, position)
        rows = []
        for result, (_, _, samples) in zip(results, micro_batches, strict=True):
            loss = result.get("loss") if isinstance(result, Mapping) else result
            terms = [] if loss is None else loss if isinstance(loss, list) else [loss]
            rows.append([_as_pair(term, len(samples)) for term in terms])
        return [
            sum(total for total, _ in pairs) / (sum(float(count) for _, count in pairs) or np.inf)
            for pairs in zip(*rows, strict=True)
        ]

    def _run(
        self, module: Any, micro_batches: Sequence[MicroBatch], position: step.StepContext
    ) -> list[Any]:
        """Run `training_step` on each micro-batch. Each new `step.gather` call restarts all."""
        buffers = [(buffer, buffer.clone()) for buffer in module.buffers()]
        gathered: list[list[Any]] = []
        while True:
            results, parts = [], []
            for index, batch, samples in micro_batches:
                context = replace(position, micro_batch=index, samples=samples)
                gather = partial(_gather, iter(gathered)) if len(micro_batches) > 1 else None
                moved = move_batch(batch, self._device.type, clone=True)
                try:
                    with (
                        step.activate(context, gather),
                        self._layer.seeding(context),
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

    def find_randomness(self) -> Randomness:
        """Find out which random numbers the step and the collate function draw."""
        module = self.new_module()
        phases = range(len(self.new_updates(module, dict(module.named_parameters())).phases))
        with watch_randomness() as watch:
            for number, ((_, batch, samples),) in enumerate(self._whole):
                for phase in phases:
                    context = replace(self.position(number), phase=phase, samples=samples)
                    with step.activate(context), self.autocast():
                        call_step(
                            module, TRAINING, move_batch(batch, self._device.type, clone=True)
                        )
        randomness = watch.result
        others = (*randomness.others, *["the collate function"] * self._collates_randomly)
        return Randomness(randomness.replaceable, others)

    def find_split_dependence(self, tolerance: float) -> Cause | None:
        """Return a `Cause` if micro-batching changes a term of the loss, else None."""
        whole = self.on_whole_batches()
        for number, micro_batches in enumerate(self._batches):
            modules = [without_batch_statistics(self.new_module()) for _ in range(2)]
            named = dict(modules[0].named_parameters())
            for phase in range(len(self.new_updates(modules[0], named).phases)):
                position = replace(self.position(number), phase=phase)
                split = whole._terms(modules[0], micro_batches, position)
                joined = whole._terms(modules[1], self._whole[number], position)
                for index, pair in enumerate(zip(split, joined, strict=False), 1):
                    first, second = (torch.as_tensor(term).item() for term in pair)
                    if abs(first - second) > tolerance * abs(second):
                        name = f"term {index} of the loss" if len(split) > 1 else "the loss"
                        values = f"{first:.6g} from micro-batches, but {second:.6g}"
                        return Cause.of("term", f"in step {number + 1}, {name} is {values}")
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
    with watch_randomness() as watch:
        if collate is not None:
            collate(samples)
    return watch.result != Randomness()
