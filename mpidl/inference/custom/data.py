"""Opens datasets for a module with its own `training_step`, and evaluates it as in training."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from mpidl.comm.context import Context
from mpidl.data.admission import open_signed
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from mpidl.inference.inputs.datasets import DataChoice, open_custom_reader
from mpidl.inference.inputs.samples import is_dataset
from mpidl.inference.predict import Predictor
from mpidl.modeling.custom.batches import BatchSource, select_fields
from mpidl.modeling.custom.evaluate import EvaluationPlan, evaluate_steps
from mpidl.step import StepContext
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
            if not choice.is_custom:
                select_fields(config.data, reader, name, needs_label=scored)
            if not len(reader):
                raise DataError("has no samples", file=name, remedy="give other data")
            source = BatchSource(config, reader)
        yield source


def position_of(predictor: Predictor, context: Context) -> StepContext:
    """Return the step, epoch and rank that `step.current()` reports during inference.

    They are the same as during validation at the checkpoint's training step.
    """
    meta, train = predictor.meta, predictor.config.train
    epoch_steps = (meta.step - meta.epoch_step) // meta.epoch if meta.epoch else 0
    return StepContext(
        step=meta.step,
        epoch=max(meta.epoch - (meta.epoch_step == 0), 0),
        split="validation",
        epoch_steps=epoch_steps,
        total_steps=train.epochs * epoch_steps,
        epochs=train.epochs,
        rank=context.rank,
        ranks=context.size,
    )


def evaluate_custom(predictor: Predictor, choice: DataChoice, context: Context) -> Evaluation:
    """Run `validation_step` on a dataset, batched and seeded as during training. Collective."""
    config, position = predictor.config, position_of(predictor, context)
    if choice.split == "test" and len(config.data.held_out) == 2:
        position = replace(position, split="test")
    plan = EvaluationPlan(config.train.global_batch, config.train.micro_batches, position)
    with open_batches(predictor, choice, context, scored=True) as source:
        return evaluate_steps(predictor.model, predictor.task, source, context, plan)
