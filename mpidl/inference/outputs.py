"""The registry of per-sample outputs, selected with `--output NAME` or `NAME:ARGUMENT`."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.by_name import DecodedArrays
from mpidl.assembly.evaluate import EVALUATION, preserving_key
from mpidl.base.registry import Registry
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.missing import UNLABELED
from mpidl.errors import ConfigError
from mpidl.inference.inputs.ids import Columns
from mpidl.nn import Loss, Model
from mpidl.nn.layers.skip_path import SkipPath
from mpidl.task import Scored
from mpidl.task.classification import softmax

if TYPE_CHECKING:
    from mpidl.inference.predict import Predictor

SETTING = "--output"
DEFAULT, STEP = "predictions", "predict_step"


class Passed:
    """Lazily computes and caches a model's results for a set of samples.

    Args:
        arrays: The fields of the samples, (n, *field shape).
        batch: Samples per forward pass; None for all. Postprocessing is not batched, because for a
            small model its per-batch overhead would exceed the forward pass.
        first: The index of the first sample in its dataset. Each batch then draws the random
            numbers that a validation during training would. With None, the caller seeds the model.
    """

    def __init__(
        self,
        predictor: Predictor,
        arrays: Arrays,
        batch: int | None = None,
        first: int | None = None,
    ) -> None:
        self.predictor = predictor
        self.arrays = arrays
        self._count = len(next(iter(arrays.values())))
        self._batch = batch or self._count
        self._first = first

    def with_arrays(self, arrays: Arrays) -> Passed:
        """Return the results for other values of the same samples."""
        return Passed(self.predictor, arrays, self._batch, self._first)

    def batches(self) -> Iterator[tuple[slice, Arrays]]:
        """Yield the row slice and the fields of each batch, with the model seeded for it."""
        runtime = self.predictor.model.runtime
        for low in range(0, self._count, self._batch):
            rows = slice(low, min(low + self._batch, self._count))
            arrays = {name: array[rows] for name, array in self.arrays.items()}
            if self._first is None:
                yield rows, arrays
                continue
            with preserving_key(runtime):
                runtime.key = 0, EVALUATION, self._first + low
                yield rows, DecodedArrays(arrays)

    @cached_property
    def outputs(self) -> NDArray[np.float32]:
        """Return the raw model outputs, with shape (n, *shape)."""
        outputs = np.empty((self._count, *self.predictor.shape), self.predictor.task.dtype)
        for rows, arrays in self.batches():
            self.predictor.outputs(arrays, outputs[rows])
        return outputs

    def activations(self, layer: str) -> NDArray[np.float32]:
        """Return the output of a layer, with shape (n, ...)."""
        parts = [self.predictor.activations(arrays, layer) for _, arrays in self.batches()]
        return np.concatenate(parts)

    def score(self, loss: Loss) -> Iterator[tuple[int, Scored]]:
        """Yield the first row of each batch, and its outputs beside its targets."""
        predictor = self.predictor
        task, ops = predictor.task, predictor.scoring_ops
        loss.runtime = predictor.model.runtime
        known = vars(self).get("outputs")  # an evaluation alone keeps only one batch of them
        for rows, arrays in self.batches():
            outputs = predictor.outputs(arrays) if known is None else known[rows]
            if UNLABELED in arrays:
                is_labeled = ~arrays[UNLABELED]
                if not is_labeled.any():
                    continue
                outputs = outputs[is_labeled]
                arrays = {name: array[is_labeled] for name, array in arrays.items()}
            result = loss(ops.to_device(outputs), ops.to_device(task.targets(arrays)), 1)
            yield rows.start, task.scored(outputs, result, arrays)

    @cached_property
    def predictions(self) -> Columns:
        """Return the task's predictions by name."""
        return self.predictor.task.predictions(self.outputs)


class Output(ABC):
    """Base class of the outputs that can be written for each sample.

    Args:
        argument: The ARGUMENT of NAME:ARGUMENT, or "".

    Attributes:
        needs_masks: Whether it uses the masks of imputed inputs.
        steps: The length of the step axis that its arrays have after the samples; 0 for none.

    Raises:
        ConfigError: The model or its task has no such output.
    """

    needs_masks = False
    steps = 0

    def __init__(self, name: str, argument: str, predictor: Predictor) -> None:
        self.name = name
        self.argument = argument
        self.predictor = predictor
        self.check()

    def check(self) -> None:
        """Raise `ConfigError` if the argument or the task is not supported."""
        if self.argument:
            raise self.error(f"takes no argument after a colon, but has {self.argument!r}")

    @abstractmethod
    def columns(self, passed: Passed) -> Columns:
        """Return the arrays to write by name, each of shape (n, ...)."""

    def error(self, what: str, remedy: str = "") -> ConfigError:
        """Return an error that names this output."""
        remedy = remedy or "omit it; without --output, the task's usual outputs are written"
        return ConfigError(f"the output {self.name!r} {what}", option=SETTING, remedy=remedy)


class Predictions(Output):
    """All predictions of the task: labels and probabilities, or values in their original units."""

    def columns(self, passed: Passed) -> Columns:
        return passed.predictions


class PredictedArray(Output):
    """One of the arrays that the task predicts."""

    def check(self) -> None:
        super().check()
        predictor = self.predictor
        sample = np.zeros((1, *predictor.shape), predictor.task.dtype)
        known = predictor.task.predictions(sample)
        if self.name not in known:
            raise self.error(
                f"is not an output of the task {predictor.spec.task!r}",
                f"choose one of {', '.join([*known, 'raw'])}",
            )

    def columns(self, passed: Passed) -> Columns:
        return {self.name: passed.predictions[self.name]}


class Raw(Output):
    """The raw model outputs, such as logits, before the task's postprocessing."""

    def columns(self, passed: Passed) -> Columns:
        return {"raw": passed.outputs}


class TopClasses(Output):
    """The most probable classes, and their probabilities."""

    def check(self) -> None:
        classes = self.predictor.spec.target.classes or 0
        if self.predictor.spec.task != "classification":
            raise self.error("needs a classification task, with one class for each sample")
        digits = re.fullmatch("[1-9][0-9]{0,8}", self.argument)
        self._count = int(self.argument) if digits else 0
        if not 1 <= self._count <= classes:
            raise self.error(
                f"takes a number of classes, not {self.argument!r}",
                f"write top_k:5, with a number from 1 to {classes}",
            )

    def columns(self, passed: Passed) -> Columns:
        count = self._count
        task = self.predictor.task
        probability = softmax(task._select_prediction(passed.outputs), task.probability_dtype)
        order = np.argsort(-probability, axis=-1, kind="stable")[..., :count]
        return {
            "top_label": order.astype(np.int64),
            "top_probability": np.take_along_axis(probability, order, axis=-1),
        }


class LayerOutput(Output):
    """The output of a named layer."""

    def check(self) -> None:
        model = self.predictor.model
        names = [layer.name for layer in model.layers]
        if not isinstance(self.predictor.through, Model | SkipPath):
            raise self.error("is not available for rollouts or with model parallelism")
        if self.argument not in names:
            raise self.error(
                f"takes the name of a layer, not {self.argument!r}",
                f"write embedding:{names[-2] if len(names) > 1 else names[0]}; the layers are "
                f"{', '.join(names)}",
            )

    def columns(self, passed: Passed) -> Columns:
        return {f"embedding_{self.argument}": passed.activations(self.argument)}


class StepOutputs(Output):
    """The outputs of the module's `predict_step`."""

    def check(self) -> None:
        super().check()
        if not self.predictor._has_predict_step:
            raise self.error("needs a PyTorch module that defines this method")

    def columns(self, passed: Passed) -> Columns:
        parts = [self.predictor._run_predict_step(arrays) for _, arrays in passed.batches()]
        return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


class LogLikelihood(Output):
    """The log probability of each token given the preceding tokens."""

    def check(self) -> None:
        super().check()
        if not self.predictor.task.gives_tokens:
            raise self.error("needs a language model")

    def columns(self, passed: Passed) -> Columns:
        logits = passed.outputs.astype(np.float64)
        targets = self.predictor.task.targets(passed.arrays).reshape(logits.shape[:-1])
        logits -= logits.max(axis=-1, keepdims=True)
        target_logits = np.take_along_axis(logits, targets[..., None], axis=-1)[..., 0]
        log_probability = target_logits - np.log(np.exp(logits).sum(axis=-1))
        return {"log_likelihood": log_probability.astype(np.float32)}


OUTPUTS: Registry[type[Output]] = Registry(
    "output",
    SETTING,
    {
        "predictions": "mpidl.inference.outputs:Predictions",
        "label": "mpidl.inference.outputs:PredictedArray",
        "probability": "mpidl.inference.outputs:PredictedArray",
        "value": "mpidl.inference.outputs:PredictedArray",
        "top_k": "mpidl.inference.outputs:TopClasses",
        "embedding": "mpidl.inference.outputs:LayerOutput",
        "log_likelihood": "mpidl.inference.outputs:LogLikelihood",
        STEP: "mpidl.inference.outputs:StepOutputs",
        "raw": "mpidl.inference.outputs:Raw",
        "variables": "mpidl.inference.variables:Variables",
        "forecast": "mpidl.inference.variables:Forecast",
    },
)


def choose_outputs(wanted: Sequence[str], predictor: Predictor) -> list[Output]:
    """Create the outputs that the user requested.

    Args:
        wanted: Outputs as NAME or NAME:ARGUMENT; empty for the task's defaults.

    Raises:
        ConfigError: An output is unknown, unsupported by the model, or conflicts with another.
    """
    outputs: list[Output] = []
    if not wanted:
        wanted = (DEFAULT, STEP) if predictor._has_predict_step else (DEFAULT,)
    for text in dict.fromkeys(wanted):
        name, _, argument = text.partition(":")
        OUTPUTS.check(name)
        output = OUTPUTS[name](name, argument, predictor)
        if name == "top_k" and any(other.name == name for other in outputs):
            raise output.error(
                "is given twice, and both would write the same arrays", "give one number of classes"
            )
        if output.needs_masks and any(other.needs_masks for other in outputs):
            raise output.error("would write the same arrays as another output", "give one of them")
        outputs.append(output)
    return outputs


def compute(outputs: Sequence[Output], passed: Passed) -> Columns:
    """Return the columns of all outputs for a set of samples."""
    columns: Columns = {}
    for output in outputs:
        columns |= output.columns(passed)
    return columns
