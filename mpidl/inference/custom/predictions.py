"""Finds out how the batched outputs of a PyTorch module map to samples, and splits them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import ConfigError, MpidlError, nearest
from mpidl.inference.inputs.ids import SAMPLE
from mpidl.inference.jobs.work import PROBED, attempt, first_success
from mpidl.inference.predict import Predictor
from mpidl.inference.results.layout import LENGTHS, OFFSETS, SIZES, PredictionLayout
from mpidl.inference.results.sealed_store import HEADER, SEALS
from mpidl.inference.results.store import BOUNDS, CLASS_NAMES, DONE, PLACES, SUMS
from mpidl.inference.runner import DEFINE, OutputColumn, output_error
from mpidl.task.classification import softmax

RESERVED = frozenset({SAMPLE, BOUNDS, DONE, SUMS, PLACES, SEALS, HEADER, CLASS_NAMES, "", "."})


def _is_text(output: Any) -> bool:
    return isinstance(output, list) and bool(output) and all(isinstance(s, str) for s in output)


def classify_logits(output: OutputColumn, samples: int) -> dict[str, OutputColumn]:
    """Return the labels and probabilities for logits (n, classes, ...), or for one logit.

    The probabilities have their classes last, like those of a run.
    """
    if isinstance(output, list) or output.dtype.kind != "f":
        return {}
    logits = output.reshape(samples, -1) if output.ndim < 2 else np.moveaxis(output, 1, -1)
    if logits.shape[-1] == 1:
        logits = np.concatenate([np.zeros_like(logits), logits], axis=-1)
    probability = softmax(logits)
    return {"label": probability.argmax(-1), "probability": probability}


def has_rows(batched: NDArray[Any], samples: int, singles: Sequence[NDArray[Any]]) -> bool:
    """Return whether an output's first axis is the batch axis and its other axes are fixed.

    Args:
        batched: The output for a batch of `samples` samples.
        singles: The outputs for several batches of size 1, whose batch axis may have been squeezed.
    """
    shapes = {np.squeeze(single).shape for single in singles}
    return len(batched) == samples and shapes == {np.squeeze(batched[0]).shape}


Kind = Literal["rows", "list", "text", "concatenated", "padded"]
PROBES = 8  # samples that are also run alone, to learn which axis belongs to the samples


@dataclass(frozen=True)
class OutputForm:
    """Describes how the values of a batched output map to samples.

    Attributes:
        kind: "rows": the first axis is the batch axis; "list": one tensor per sample; "text": one
            string per sample; "concatenated": the samples' outputs are joined along the first axis;
            "padded": the samples' outputs are padded to a common length within the batch.
        shape: For "rows", the shape of one sample's output. For the other kinds, that shape without
            its variable-length first axis.
        rows: For variable-size outputs, the mean length of the first axis over a few probe samples.
        rank: If further axes vary, the number of axes. Such values are stored flat, with their
            shapes in NAME_sizes. Otherwise 0.
    """

    kind: Kind
    shape: tuple[int, ...]
    dtype: str
    rows: float = 1.0
    rank: int = 0


class OutputForms:
    """Splits a module's outputs by sample.

    The constructor runs a few samples, alone and batched, to find the form of each output. It
    passes over bad samples, which the job reports when it reaches them.

    Args:
        run: Returns the outputs for a range of the `total` samples.
        wanted: Names of the outputs to keep; empty for all.

    Attributes:
        forms: The form of each output that is kept.
        batch: Samples per call; 1 if batched outputs cannot be split into samples.
        good_row: A sample for which the module has succeeded.

    Raises:
        MpidlError: The user's code fails, or an output cannot be assigned to samples.
    """

    def __init__(
        self,
        predictor: Predictor,
        run: Callable[[range], dict[str, OutputColumn]],
        total: int,
        wanted: Sequence[str] = (),
    ) -> None:
        self._title, self.batch = predictor.title, predictor.batch_size
        rows, single = first_success(range(min(total, PROBED)), run)
        self.good_row, batched, singles = rows.start, single, [single]
        if predictor.processor is None:  # the outputs of a Hugging Face model have rows
            probes = np.unique(np.linspace(0, total - 1, PROBES).astype(int)).tolist()
            alone = (attempt(range(row, row + 1), run) for row in probes if row > rows.start)
            singles += [out for pairs in alone for _, out in pairs if isinstance(out, dict)]
            for part, outputs in attempt(range(rows.start, total)[: max(self.batch, 2)], run):
                if not isinstance(outputs, MpidlError) and len(part) > len(rows):
                    rows, batched = part, outputs
        if not batched:
            what = "the module returns no outputs"
            raise ConfigError(what, where=self._title, setting="model.name", remedy=DEFINE)
        for name in wanted:
            if name not in batched:
                what = f"the module has no output {name!r}"
                raise ConfigError(what, option="--output", remedy=nearest(name, list(batched)))
        self.forms = {
            name: self._find_form(name, batched[name], len(rows), singles)
            for name in wanted or batched
        }
        if self.inseparable:
            self.batch = 1

    @property
    def inseparable(self) -> list[str]:
        """Return the names of the batched outputs that cannot be split into samples."""
        return [n for n, form in self.forms.items() if form.kind in ("concatenated", "padded")]

    def extend(self, layout: PredictionLayout) -> PredictionLayout:
        """Add the outputs to a layout. An output replaces an id column of the same name."""
        columns, ragged = dict(layout.columns), {}
        for name, form in self.forms.items():
            suffixed = {name + LENGTHS, name + OFFSETS} if form.kind != "rows" else set()
            suffixed |= {name + SIZES} if form.rank else set()
            if name in RESERVED or "/" in name or suffixed & self.forms.keys():
                what = "cannot be stored under this name"
                raise output_error(name, what, self._title, "rename it")
            columns.pop(name, None)
            if form.kind == "rows":
                columns[name] = form.shape, form.dtype
            else:
                columns[name + LENGTHS], ragged[name] = ((), "<i8"), (form.shape, form.dtype)
            if form.rank:
                columns[name + SIZES] = (form.rank,), "<i8"
        texts = [name for name, form in self.forms.items() if form.kind == "text"]
        forms = (self.forms[name] for name in ragged)
        size = sum(f.rows * np.prod(f.shape) * np.dtype(f.dtype).itemsize for f in forms)
        return replace(layout, columns=columns, ragged=ragged, texts=texts, ragged_bytes=int(size))

    def _get(self, outputs: dict[str, OutputColumn], name: str) -> OutputColumn:
        if name not in outputs:
            raise output_error(name, "is missing in some batches", self._title)
        return outputs[name]

    def _find_form(
        self, name: str, batched: Any, count: int, alone: list[dict[str, OutputColumn]]
    ) -> OutputForm:
        kind: Kind
        singles: list[Any] = [self._get(outputs, name) for outputs in alone]
        if _is_text(batched):
            return OutputForm("text", (), "|u1", sum(map(len, batched)) / len(batched))
        if isinstance(batched, list):
            kind, values = "list", [*batched]
        elif batched.ndim == 0 and count > 1:
            raise output_error(name, "is one number for the whole batch", self._title)
        elif has_rows(batched := np.atleast_1d(batched), count, singles):
            return OutputForm("rows", batched.shape[1:], batched.dtype.str)
        elif len(batched) == count and all(single.shape[:1] == (1,) for single in singles):
            kind, values = "padded", [single[0] for single in singles]
        else:
            kind, values = "concatenated", singles
        values = [np.atleast_1d(value) for value in values]
        probed = [*values, *(np.atleast_1d(s[0]) for s in singles if kind == "list" and len(s))]
        if len({value.shape[1:] for value in probed}) > 1 and kind != "concatenated":
            size = sum(value.size for value in values) / len(values)
            return OutputForm(kind, (), values[0].dtype.str, size, values[0].ndim)
        rows = sum(map(len, values)) / len(values)
        return OutputForm(kind, values[0].shape[1:], values[0].dtype.str, rows)

    def separate(self, outputs: dict[str, OutputColumn], samples: Sequence[int]) -> dict[str, Any]:
        """Validate a batch's outputs, and return an array or a list with an item per sample."""
        return {
            name: self._separate(name, self._get(outputs, name), samples) for name in self.forms
        }

    def _separate(self, name: str, output: Any, samples: Sequence[int]) -> Any:
        form, count = self.forms[name], len(samples)
        if form.kind == "text" or _is_text(output):
            if form.kind == "text" and _is_text(output) and len(output) == count:
                return output
            what = "must be a list with a string for each sample, in every batch or in none"
            raise output_error(name, what, self._title)
        if isinstance(output, list) != (form.kind == "list"):
            raise output_error(name, "is a list in some batches only", self._title)
        if form.kind == "rows":
            if count == 1 and np.squeeze(output).shape == tuple(n for n in form.shape if n != 1):
                output = output.reshape(1, *form.shape)
            arrays, fits = [output], output.shape[:1] == (count,)
        else:
            pieces = [output] if form.kind == "concatenated" else output
            arrays = [np.atleast_1d(piece) for piece in pieces]
            fits = len(arrays) == count
        if fits and all((a.ndim, a.dtype.str) == (form.rank, form.dtype) for a in arrays):
            return arrays
        is_alike = all((a.shape[1:], a.dtype.str) == (form.shape, form.dtype) for a in arrays)
        if fits and is_alike:
            return output if form.kind == "rows" else arrays
        actual = ", ".join(dict.fromkeys(f"{array.dtype} {array.shape}" for array in arrays))
        raise output_error(
            name,
            f"must have values for each sample, with rows of {np.dtype(form.dtype)} {form.shape}, "
            f"but is {actual} for the {count} sample(s) from {samples[0]}",
            self._title,
            "for outputs of variable size, let predict_step return a list with a tensor for each "
            "sample; the first samples decide whether axes other than the first may vary",
        )
