"""Language modeling: next-token prediction."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Any

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from mpidl.data.schema.field import MAX_CLASSES, Arrays, Field
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import ConfigError, DataError
from mpidl.options import Section
from mpidl.task.base import Scored, Task, TaskData
from mpidl.task.distill import SoftClasses
from mpidl.task.metrics import Metric, Sums
from mpidl.task.spec import OTHER_DATA, Shape, TargetSpec

BYTES = "bytes"
VOCABULARY = "set task.vocabulary to the size of the tokenizer's vocabulary"


class TextMetrics(Metric):
    """Per-token perplexity, and bits per byte if the byte count of the text is known."""

    size = 3

    def __init__(self, vocabulary: int) -> None:
        self.vocabulary = vocabulary

    def add(self, sums: Sums, scored: Scored) -> None:
        known = int((scored.targets >= 0).sum())
        covered = scored.arrays.get(BYTES)
        if covered is None:
            covered = np.array(known if self.vocabulary == 256 else 0)
        losses = scored.result.losses
        sums += float(losses.sum(dtype=np.float64)), known, int(covered.sum())

    def values(self, sums: Sums) -> dict[str, float]:
        nats, tokens, covered = sums
        mean = float(nats / tokens)
        metrics = {"perplexity": math.exp(mean) if mean < 700 else math.inf}
        if covered:
            metrics["bits_per_byte"] = float(nats / covered / math.log(2))
        return metrics


class LanguageModel(Task):
    """Next-token prediction on windows of t + 1 tokens.

    Outputs are logits (n, t, vocabulary).
    """

    class Options(Section, frozen=True):
        """Options of language_model.

        Attributes:
            vocabulary: Vocabulary size, for datasets that you tokenized yourself. 0 uses the size
                that `mpidl shard FILE.txt` stored in the dataset.
        """

        vocabulary: Annotated[int, Meta(ge=0, le=MAX_CLASSES)] = 0

    losses = ("cross_entropy",)
    best = "loss"
    counts_correct = True
    needs_label = False
    gives_tokens = True
    soft = SoftClasses

    @classmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        where = data.where
        name, field = next(iter(data.features.items()))
        if (
            len(data.features) != 1
            or len(field.shape) != 1
            or np.dtype(field.dtype).kind not in "iu"
        ):
            raise DataError(
                f"a language model takes one field of integer tokens (t,), but {name!r} is "
                f"{field.dtype} of shape {field.shape}",
                file=where,
                column=name,
                remedy="create such a dataset from text files with 'mpidl shard FILE.txt', or name "
                "the field with data.feature",
            )
        if field.shape[0] < 2:
            raise DataError(
                f"a sequence needs at least 2 tokens for next-token prediction, but the samples "
                f"have {field.shape[0]} token(s)",
                file=where,
                remedy="store a whole sequence in each sample, or run 'mpidl shard FILE.txt'",
            )
        vocabulary = options.vocabulary or field.classes
        if not vocabulary:
            raise DataError(
                f"the dataset does not record the vocabulary size of {name!r}",
                file=where,
                column=name,
                remedy="set task.vocabulary, or create the dataset with 'mpidl shard FILE.txt'",
            )
        if vocabulary < (field.classes or 0):
            raise ConfigError(
                f"task.vocabulary is {vocabulary}, but {name!r} has {field.classes} tokens",
                where=where,
                setting="task.vocabulary",
                file=where,
                column=name,
                remedy="remove task.vocabulary, or set it to at least that number",
            )
        _check_tokens(field, name, vocabulary, where)
        return TargetSpec((), vocabulary)

    def check_targets(self, manifest: Manifest, where: str) -> None:
        (expected,) = self.spec.features
        field = manifest.fields[expected.name]
        if (field.classes or 0) > self.vocabulary:
            raise DataError(
                f"the model's vocabulary has {self.vocabulary} tokens, but the dataset has "
                f"{field.classes}",
                file=where,
                remedy=OTHER_DATA + "; shard both corpora with the same tokenizer",
            )
        _check_tokens(field, expected.name, self.vocabulary, where)

    @property
    def vocabulary(self) -> int:
        """The vocabulary size."""
        return self.spec.target.classes or 0

    @property
    def extra_fields(self) -> list[str]:
        return [BYTES]

    @property
    def input_shape(self) -> Shape:
        return (self.spec.features[0].shape[0] - 1,)

    @property
    def output_sizes(self) -> Sequence[int]:
        return [self.vocabulary]

    def fits(self, output_shape: Shape) -> bool:
        return output_shape == (*self.input_shape, self.vocabulary)

    def _expected_outputs(self) -> tuple[str, str]:
        logits = f"logits of {self.vocabulary} tokens at each of {self.input_shape[0]} positions"
        return f"a language model must return {logits}", "choose gpt or lstm"

    def features(self, arrays: Arrays) -> list[NDArray[Any]]:
        tokens = arrays[self.spec.features[0].name]
        largest = int(tokens.max(initial=0))
        if largest >= self.vocabulary or int(tokens.min(initial=0)) < 0:
            raise DataError(
                f"token ids must be from 0 to {self.vocabulary - 1}, but the data has tokens from "
                f"{int(tokens.min())} to {largest}",
                where=f"field {self.spec.features[0].name!r}",
                column=self.spec.features[0].name,
                remedy=VOCABULARY,
            )
        return [tokens[:, :-1]]

    def targets(self, arrays: Arrays) -> NDArray[Any]:
        return np.array(arrays[self.spec.features[0].name][:, 1:], np.int64)

    def make_metrics(self) -> list[Metric]:
        return [TextMetrics(self.vocabulary)]

    def predictions(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        exact = outputs.astype(np.float64)
        return {"token": exact.argmax(axis=-1)}


def _check_tokens(field: Field, name: str, vocabulary: int, where: str) -> None:
    """Check the recorded range of token ids, if any, against the vocabulary size."""
    low, high = field.extent or (0, 0)
    if low < 0 or high >= vocabulary:
        raise DataError(
            f"{name!r} holds tokens from {low:.0f} to {high:.0f}, but ids must be from 0 "
            f"to {vocabulary - 1}",
            file=where,
            column=name,
            remedy=VOCABULARY,
        )
