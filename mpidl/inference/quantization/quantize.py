"""Quantizes a trained model, and measures its accuracy and speed."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
import numpy as np

from mpidl import checkpoint as ckpt
from mpidl.assembly.python_state import python_state_of
from mpidl.base.log import route_messages
from mpidl.checkpoint.file.format import EXTERNAL, ExternalFile
from mpidl.comm.context import Context
from mpidl.comm.signals import StopRequest
from mpidl.data.schema.field import Arrays
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError
from mpidl.inference.inputs.datasets import DataChoice
from mpidl.inference.inputs.entrance import open_new
from mpidl.inference.inputs.samples import is_dataset
from mpidl.inference.jobs.choice import PredictionSettings
from mpidl.inference.jobs.job import PredictionJob
from mpidl.inference.predict import Predictor
from mpidl.inference.quantization.fold import fold
from mpidl.inference.quantization.quantized import matrices, prune, quantize_buffers
from mpidl.models.custom import is_in_pytorch
from mpidl.task import Evaluation

ROUNDS = 9  # timing rounds; each round runs every model once
ENOUGH = 0.05  # seconds of forward passes in a round


@dataclass(frozen=True)
class Recipe:
    """Quantization settings.

    Attributes:
        mode: "dynamic", "weight_only" or "none"; see `mpidl.checkpoint.QuantizedStorage`.
        storage: Dtype of the parameters that are not int8.
        fold: Fold batch norms into convolutions.
        prune: Fraction of each weight matrix to set to zero.
    """

    mode: Any
    storage: Any
    fold: bool
    prune: float


def quantize(
    predictor: Predictor, recipe: Recipe, out: Path, context: Context
) -> ckpt.QuantizedStorage:
    """Write a quantized model to `out` and return its storage description. Collective.

    Folding and pruning modify the predictor's parameters in place.
    """
    model = predictor.model
    folded = bool(recipe.fold and fold(model))
    pruned = recipe.prune if recipe.prune and prune(model, recipe.prune) else 0.0
    chosen = {name for _, name in matrices(model)} if recipe.mode != "none" else set()
    names = tuple(name for name in model.parameters.slots if name in chosen)
    is_module = is_in_pytorch(predictor.meta.parameters)
    if predictor.config.train.precision == "float64":
        what = "a float64 model cannot be quantized"
        raise ConfigError(what, file=predictor.path, remedy="train it in float32")
    mode: Any = "weight_only" if is_module and recipe.mode == "dynamic" else recipe.mode
    about = ckpt.QuantizedStorage(mode, recipe.storage, names, folded, pruned)
    with context.fail_together("quantizing"):
        buffers = quantize_buffers(model, about)
    plain = {"parts": (), "ranks": 0, "shared": {}, "own": {}, "sample_hashes": {}}
    meta = msgspec.structs.replace(predictor.meta, quantized=about, **plain)
    if meta.external is not None:  # the file must not depend on the run's folder
        weights, tensors = model.parameters.external, meta.external.tensors
        blocks = [weights.read_block(name, 0, weights.values[name].nbytes) for name in tensors]
        buffers[EXTERNAL] = np.concatenate(blocks)
        meta = msgspec.structs.replace(meta, external=ExternalFile("", tensors))
    ckpt.save_file(
        out,
        meta,
        buffers,
        context,
        state=python_state_of(model),
    )
    return about


def score(
    predictor: Predictor, data: str | Path, context: Context, others: Sequence[str | Path] = ()
) -> Evaluation:
    """Return loss and metrics on a dataset or raw files, as `mpidl evaluate` does. Collective."""
    name = str(data)
    choice = DataChoice.typed(name, {})
    for split, place in predictor.config.data.held_out.items():
        if place == name:
            choice = DataChoice(name, split=split)
            break
    settings = PredictionSettings(
        outputs=None, metrics=True, arguments=choice.arguments, split=choice.split
    )
    result = PredictionJob(predictor, settings, context).run(
        [path if isinstance(path, Path) else Path(path) for path in (data, *others)],
        None,
        StopRequest(),
    )
    assert result.evaluation is not None
    return result.evaluation


def first_samples(predictor: Predictor, folder: str | Path, count: int) -> Arrays:
    """Return the input fields of up to `count` samples of a dataset or a raw file."""
    path = folder if isinstance(folder, Path) else Path(folder)  # keeps the results of --open
    if not is_dataset([path]):
        # The evaluation has logged the notes.
        with route_messages(None), open_new(predictor.task, [path]) as opened:
            return opened.read(count)
    with Reader(folder, driver="posix", fields=predictor.spec.field_names) as reader:
        return reader.read([(0, min(count, len(reader)))])


def measure(
    predictors: Sequence[Predictor], folder: str | Path, batch: int, context: Context
) -> list[float]:
    """Return each model's inference speed in samples/s, as the median of interleaved rounds.

    Args:
        folder: The dataset or raw file whose first samples are used.
        batch: Batch size.
    """
    with context.fail_together("measuring"):
        arrays = first_samples(predictors[0], folder, batch)
        count = len(next(iter(arrays.values())))
        features = predictors[0].inputs.features(arrays)

        def passes(predictor: Predictor, times: int) -> float:
            start = time.perf_counter()
            for _ in range(times):
                predictor.through.forward(features)
            predictor.ops.synchronize()
            return (time.perf_counter() - start) / times

        first = [min(passes(predictor, 1) for _ in range(2)) for predictor in predictors]
        times = [max(1, math.ceil(ENOUGH / max(seconds, 1e-6))) for seconds in first]
        seconds: list[list[float]] = [[] for _ in predictors]
        for _ in range(ROUNDS):
            for timings, predictor, number in zip(seconds, predictors, times, strict=True):
                timings.append(passes(predictor, number))
        return [count / median(timings) for timings in seconds]
