"""Metrics as sums over samples: exact for any number of ranks and any cut into batches.

A metric adds float64 sums of each batch; the sums of all ranks are added, and the values computed
from the totals. No mean of means is ever taken.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays
from mpidl.former import provide_former_names
from mpidl.nn import LossResult

Sums = NDArray[np.float64]
LISTED = 32  # channels with metrics of their own
SHARES = {"accuracy", "top_k", "pixel_accuracy", "mean_iou", "exact_match"}  # shown in percent

# What each metric is, for docs/reference/models.md; `name[...]` is that of a channel or frame
MEANINGS = {
    "accuracy": "share of samples whose most probable class is the true one; of texts: of tokens",
    "top_k": "share of samples whose true class is among the k most probable (`task.top_k`)",
    "macro_f1": "mean over the classes or labels of F1, the harmonic mean of precision and recall",
    "micro_f1": "F1 of all labels together, so that frequent ones count more",
    "exact_match": "share of samples whose labels are all right",
    "mean_iou": "mean over the classes of the intersection over union of true and predicted pixels",
    "pixel_accuracy": "share of pixels with the right class",
    "rmse": "root of the mean squared error, in the units of the targets",
    "mae": "mean absolute error, in the units of the targets",
    "relative_l2": "mean over samples (and frames) of |predicted - true| / |true|",
    "r2": "share of the variance of the targets that is explained, the mean over their channels: "
    "1 is perfect, 0 is as good as always predicting the mean",
    "perplexity": "exponential of the mean loss of a token: as if drawn from so many equal choices",
    "bits_per_byte": "loss in bits for each byte of text; compares models with other tokenizers",
}


@dataclass(frozen=True)
class Scored:
    """A batch whose outputs are compared with its targets.

    Attributes:
        outputs: (n, ...) float64 on the host, in the units of the targets.
        targets: (n, ...) on the host, classes or float64.
        result: Losses.
    """

    outputs: NDArray[Any]
    targets: NDArray[Any]
    result: LossResult
    arrays: Arrays

    @property
    def count(self) -> int:
        """Samples."""
        return len(self.outputs)


@dataclass(frozen=True)
class Evaluation:
    """Means over a data set.

    Attributes:
        loss: Mean loss of the samples.
        metrics: Those of the task, by name.
        score: What the best checkpoint has most of.
        details: What is no single number, such as a confusion matrix.
    """

    loss: float
    samples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    score: float = float("nan")
    details: Mapping[str, Any] = field(default_factory=dict)

    def describe(self) -> str:
        """In words: "accuracy 91.80 %, loss 0.2310"."""
        return describe_metrics(self.loss, self.metrics)

    def record(self) -> dict[str, Any]:
        """Plain values for metrics.jsonl and --json."""
        known = {name: value for name, value in self.metrics.items() if math.isfinite(value)}
        loss = {} if math.isnan(self.loss) else {"loss": self.loss}  # a custom step may have none
        return {**loss, **known, "samples": self.samples}


def describe_metrics(loss: float, metrics: Mapping[str, float]) -> str:
    """Metrics, if there are any, and the loss in words; a metric of each channel is left out."""
    shown = [
        f"{name.replace('_', ' ')} {format_metric(name, value)}"
        for name, value in metrics.items()
        if "[" not in name
    ]
    return ", ".join(shown if shown and math.isnan(loss) else [*shown, f"loss {loss:.4f}"])


def format_metric(name: str, value: float) -> str:
    """A value with its unit: shares in percent."""
    return f"{100 * value:.2f} %" if is_share(name) else f"{value:.4g}"


def is_share(name: str) -> bool:
    """Whether a metric is shown in percent."""
    return name in SHARES or name.startswith("top_")


def is_larger_better(name: str) -> bool:
    """Whether a metric grows as a model gets better; losses and errors fall."""
    return is_share(name) or name.endswith("_f1") or name.startswith("r2")


class Metric(ABC):
    """Values from sums over samples.

    Attributes:
        size: Number of sums.
        join: Sums numbers of samples, (n,), over the ranks that have other parts of them, where
            samples are divided.
    """

    size: int
    join: Callable[[Sums], None] = staticmethod(lambda numbers: None)

    @abstractmethod
    def add(self, sums: Sums, scored: Scored) -> None:
        """Add a batch.

        Args:
            sums: (size,), changed in place.
        """

    @abstractmethod
    def values(self, sums: Sums) -> dict[str, float]:
        """The metrics, from the sums over all batches of all ranks."""

    def details(self, sums: Sums) -> dict[str, Any]:
        """What is no single number; plain values."""
        return {}

    def present(self, sums: Sums) -> float:
        """Share of the targets that are there: the others have added no loss."""
        return 1.0


def ratio(numerator: Any, denominator: Any) -> Any:
    """Elementwise quotients, 0 where the denominator is 0."""
    numerator, denominator = np.asarray(numerator, float), np.asarray(denominator, float)
    safe = np.where(denominator == 0, 1.0, denominator)
    return np.where(denominator == 0, 0.0, numerator / safe)


class Accuracy(Metric):
    """Share of correct samples; a sample with several positions counts as the correct share."""

    size = 2

    def add(self, sums: Sums, scored: Scored) -> None:
        sums += scored.result.correct, scored.count

    def values(self, sums: Sums) -> dict[str, float]:
        return {"accuracy": float(sums[0] / sums[1])}


class TopKAccuracy(Metric):
    """Share of samples whose class is among the k with the largest outputs.

    Of equal outputs the first counts as the larger, as for the accuracy; NaN is no hit.
    """

    size = 2

    def __init__(self, k: int) -> None:
        self.k = k

    def add(self, sums: Sums, scored: Scored) -> None:
        outputs, targets = scored.outputs, scored.targets.reshape(-1, 1)
        own = np.take_along_axis(outputs, targets, axis=1)
        before = (outputs == own) & (np.arange(outputs.shape[1]) < targets)
        ahead = before | ~(outputs <= own)  # also where one of the two is NaN
        sums += float((ahead.sum(axis=1) < self.k).sum()), len(targets)

    def values(self, sums: Sums) -> dict[str, float]:
        return {f"top_{self.k}": float(sums[0] / sums[1])}


class ConfusionMatrix(Metric):
    """Counts of (true class, predicted class), and what follows from them.

    Args:
        regions: Report intersection over union (Jaccard index) of regions, else F1.
    """

    def __init__(self, classes: int, *, regions: bool = False) -> None:
        self.classes = classes
        self.regions = regions
        self.size = classes * classes + 1  # the last: targets, also those without a class

    def add(self, sums: Sums, scored: Scored) -> None:
        true = scored.targets.reshape(-1)
        predicted = scored.outputs.argmax(axis=-1).reshape(-1)
        known = true >= 0
        pairs = true[known] * self.classes + predicted[known]
        sums[:-1] += np.bincount(pairs, minlength=self.size - 1)
        sums[-1] += true.size

    def present(self, sums: Sums) -> float:
        return float(sums[:-1].sum() / sums[-1])

    def values(self, sums: Sums) -> dict[str, float]:
        counts = sums[:-1].reshape(self.classes, self.classes)
        hits, true, predicted = counts.diagonal(), counts.sum(axis=1), counts.sum(axis=0)
        present = true + predicted > 0
        if self.regions:
            overlap = ratio(hits, true + predicted - hits)
            return {
                "mean_iou": float(overlap[present].mean()),
                "pixel_accuracy": float(ratio(hits.sum(), counts.sum())),
            }
        return {"macro_f1": float(ratio(2 * hits, true + predicted)[present].mean())}

    def details(self, sums: Sums) -> dict[str, Any]:
        counts = sums[:-1].reshape(self.classes, self.classes)
        hits, true, predicted = counts.diagonal(), counts.sum(axis=1), counts.sum(axis=0)
        found: dict[str, Any] = {
            "confusion_matrix": counts.astype(np.int64).tolist(),
            "recall": ratio(hits, true).tolist(),
            "precision": ratio(hits, predicted).tolist(),
        }
        if self.regions:
            found["iou"] = ratio(hits, true + predicted - hits).tolist()
        return found


class MultilabelF1(Metric):
    """F1 of several binary labels: micro (all together), macro (mean over labels), exact match.

    Args:
        threshold: Smallest logit from which a label counts as predicted.
    """

    def __init__(self, labels: int, threshold: float) -> None:
        self.labels = labels
        self.threshold = threshold
        self.size = 3 * labels + 2

    def add(self, sums: Sums, scored: Scored) -> None:
        predicted = scored.outputs.reshape(-1, self.labels) > self.threshold
        true = scored.targets.reshape(-1, self.labels) > 0.5
        counts = sums[:-2].reshape(3, self.labels)
        counts[0] += (predicted & true).sum(axis=0)
        counts[1] += predicted.sum(axis=0)
        counts[2] += true.sum(axis=0)
        sums[-2] += (predicted == true).all(axis=1).sum()
        sums[-1] += len(true)

    def values(self, sums: Sums) -> dict[str, float]:
        both, predicted, true = sums[:-2].reshape(3, self.labels)
        return {
            "macro_f1": float(ratio(2 * both, predicted + true).mean()),
            "micro_f1": float(ratio(2 * both.sum(), predicted.sum() + true.sum())),
            "exact_match": float(sums[-2] / sums[-1]),
        }


class RegressionErrors(Metric):
    """RMSE, MAE, relative L2 error and R2, in the units of the targets, also of each channel.

    Sums are taken about a constant near the mean of the targets, so that R2 does not cancel.
    Targets that are NaN are left out.

    Args:
        channels: Number of channels of the targets.
        center: (channels,) the constant.
        names: Names of the channels, for reports.
    """

    def __init__(self, channels: int, center: NDArray[np.float64], names: list[str]) -> None:
        self.channels = channels
        self.center = center
        self.names = names
        # of each channel: squared and absolute errors, targets, squares of targets, count; then
        # count of targets with those that are missing, relative errors, samples that have one
        self.size = 5 * channels + 3

    def add(self, sums: Sums, scored: Scored) -> None:
        true = scored.targets.reshape(scored.count, -1, self.channels)
        error = scored.outputs.reshape(true.shape) - true
        shifted = true - self.center
        missing = np.isnan(true)
        if missing.any():  # these count nowhere
            error, true, shifted = (np.where(missing, 0, each) for each in (error, true, shifted))
        parts = sums[:-3].reshape(5, self.channels)
        parts[0] += (error * error).sum(axis=(0, 1))
        parts[1] += np.abs(error).sum(axis=(0, 1))
        parts[2] += shifted.sum(axis=(0, 1))
        parts[3] += (shifted * shifted).sum(axis=(0, 1))
        parts[4] += (~missing).sum(axis=(0, 1))
        sums[-3] += missing.size
        squares = [(each * each).sum(axis=(1, 2)) for each in (error, true)]
        joined = np.concatenate([*squares, (~missing).sum(axis=(1, 2), dtype=np.float64)])
        self.join(joined)
        size, norm, count = joined.reshape(3, -1)
        sums[-2] += ratio(np.sqrt(size), np.sqrt(norm)).sum()
        sums[-1] += (count > 0).sum()

    def present(self, sums: Sums) -> float:
        return float(sums[:-3].reshape(5, self.channels)[4].sum() / sums[-3])

    @np.errstate(invalid="ignore")  # of channels without any target
    def values(self, sums: Sums) -> dict[str, float]:
        squares, absolute, first, second, count = sums[:-3].reshape(5, self.channels)
        spread = second - first * first / count
        r2 = np.where(spread > 0, 1 - ratio(squares, spread), np.nan)
        found = {
            "rmse": float(np.sqrt(squares.sum() / count.sum())),
            "mae": float(absolute.sum() / count.sum()),
            "relative_l2": float(sums[-2] / sums[-1]),
            "r2": float(r2.mean()),
        }
        if 1 < self.channels <= LISTED:
            for name, error, own in zip(self.names, squares / count, r2, strict=True):
                found |= {f"rmse[{name}]": float(np.sqrt(error)), f"r2[{name}]": float(own)}
        return found


provide_former_names(__name__)
