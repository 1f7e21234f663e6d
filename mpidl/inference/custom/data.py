"""Opens datasets for a module with its own `training_step`, and evaluates it as in training."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data.admission import open_signed
from mpidl.data.aligned import align_reader
from mpidl.data.custom.collation import FieldCollator
from mpidl.data.prepare.fields import infer_fields
from mpidl.data.prepare.written_source import describe_grids
from mpidl.data.schema.column_units import check_units, list_units
from mpidl.data.schema.field import check_field_units
from mpidl.data.schema.grid import NO_GRIDS
from mpidl.data.schema.grid_comparison import BY_POSITION, TRAINING_DATA
from mpidl.data.sources.source import Source
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from mpidl.inference.inputs.datasets import DataChoice, open_custom_reader
from mpidl.inference.inputs.ids import KEY, Columns, encode_names, find_key, make_ids, name_bytes
from mpidl.inference.inputs.samples import is_dataset
from mpidl.inference.predict import Predictor
from mpidl.modeling.custom.batches import BatchSource, select_fields
from mpidl.modeling.custom.evaluate import EvaluationPlan, evaluate_steps
from mpidl.modeling.datasets import open_collate
from mpidl.modeling.history.ranges import RangeWatch
from mpidl.task import Evaluation


@contextmanager
def open_batches(
    predictor: Predictor, choice: DataChoice, context: Context, *, scored: bool
) -> Iterator[BatchSource]:
    """Open a dataset for batching with the training run's collate function. Collective.

    Args:
        scored: Require the label fields (`data.label`) to be present.

    Raises:
        MpidlError: The dataset cannot be opened, or the path is a raw file.
    """
    config, name = predictor.config, choice.name
    trained = predictor.spec.step_data or None
    reader: Reader
    if choice.is_custom:
        reader = open_custom_reader(config, choice, context, collates=True)
    else:
        with context.fail_together(f"opening {name}"):
            if Path(name).exists() and not is_dataset([Path(name)]):
                raise DataError(
                    "a model with a custom step takes a stored or custom dataset, but this is a "
                    "raw file or folder",
                    file=name,
                    remedy="convert it with 'mpidl shard' as the training data was, or name a "
                    "dataset class: data.py:NAME",
                )
        reader = open_signed(name, context, driver="posix")
    with closing(reader):
        with context.fail_together(f"opening {name}"):
            if not (choice.is_custom or choice.by_position):
                reader = align_reader(
                    reader, predictor.spec.grids or None, TRAINING_DATA, BY_POSITION
                )
            if not choice.is_custom:
                select_fields(config.data, reader, name, needs_label=scored)
            if trained and not choice.is_custom:
                check_field_units(reader.fields, trained.fields, name, TRAINING_DATA)
                units = list_units(reader.manifest.plan), list_units(trained.plan)
                check_units(*units, name, TRAINING_DATA)
            if not len(reader):
                raise DataError("has no samples", file=name, remedy="give other data")
            source = BatchSource(config, reader, trained)
        yield source


class RawBatches:
    """Presents raw arrays as a `BatchSource`, with the batches that their stored dataset gives."""

    watch: RangeWatch | None = None

    def __init__(self, config: Config, source: Source, where: str) -> None:
        self._source, fields = source, infer_fields(source)
        self.grids = (describe_grids(source) or NO_GRIDS).fields
        self._collator = FieldCollator(fields, where, config.data.ragged, open_collate(config))
        kinds = {name: (f.shape, f.dtype) for name, f in source.fields.items() if not f.ragged}
        self._key = "" if source.keys else find_key(kinds, ())
        self._width = max(map(len, map(name_bytes, source.keys or ())), default=0)

    def __len__(self) -> int:
        return self._source.samples

    def prefetch(self, ranges: Sequence[range]) -> None:
        """Do nothing: raw files have no worker processes."""

    def marked_batch(self, low: int, high: int) -> Any:
        """Return the samples [low, high) as a collated batch."""
        arrays = self._source.read(low, high)
        if self.watch is not None:
            self.watch.add(arrays)
        fields = {name: arrays[name] for name in self._collator.fields}
        return self._collator(fields, np.arange(low, high))

    def ids(self, rows: range) -> Columns:
        """Return the index and key columns of samples."""
        source, numbers = self._source, [self._source.number(row) for row in rows]
        arrays = source.read(rows.start, rows.stop) if self._key else {}
        columns = make_ids(np.array(numbers, np.int64), arrays, self._key)
        if source.keys:
            columns[KEY] = encode_names([source.keys[number] for number in numbers], self._width)
        return columns


def plan_evaluation(predictor: Predictor, split: str) -> EvaluationPlan:
    """Return the batch sizes and the step context of a validation during training."""
    config, position = predictor.config, predictor.position
    is_test = split == "test" and len(config.data.held_out) == 2
    position = replace(position, split="test" if is_test else "validation")
    if size := predictor.options.batch_size:
        return EvaluationPlan(size, 1, position)
    return EvaluationPlan(config.train.global_batch, config.train.micro_batch_count, position)


def evaluate_custom(predictor: Predictor, choice: DataChoice, context: Context) -> Evaluation:
    """Run `validation_step` on a dataset, batched and seeded as during training. Collective."""
    with open_batches(predictor, choice, context, scored=True) as source:
        return evaluate_batches(predictor, source, choice.split, context)


def evaluate_batches(
    predictor: Predictor, source: BatchSource, split: str, context: Context
) -> Evaluation:
    """Implement `evaluate_custom` for opened data."""
    plan = plan_evaluation(predictor, split)
    return evaluate_steps(predictor.step_model(), predictor.task, source, context, plan)
