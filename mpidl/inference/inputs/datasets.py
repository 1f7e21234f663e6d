"""Opens custom datasets for prediction and evaluation."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from msgspec.structs import replace

from mpidl.assembly.datasets import check_length, describe_for, open_reader, open_split
from mpidl.assembly.evaluate import CheckedReader
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.data import DataConfig, Split
from mpidl.data.custom.dataset import CustomDataset
from mpidl.data.custom.names import is_custom_dataset, is_object_name, names_dataset
from mpidl.data.custom.reader import CustomReader
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.grid import FieldGrid
from mpidl.errors import ConfigError
from mpidl.inference.inputs.ids import Columns, make_ids
from mpidl.task import Task


@dataclass(frozen=True)
class DataChoice:
    """The data of a prediction or an evaluation.

    Attributes:
        name: A path, a dataset class or function ("data.py:Name"), or a sample count for a job that
            generates its own data.
        arguments: Keyword arguments of the class or function that the user has named.
        split: The run's split, such as "test", if `name` comes from the stored settings; empty if
            the user gave `name`. Only a name that the user gave counts as consent to run the
            dataset's code.
        dataset: A dataset object that the calling Python program passed.
        by_position: Take a stored dataset as it is, whatever its coordinates.
    """

    name: str
    arguments: Mapping[str, Any] = field(default_factory=dict)
    split: str = ""
    dataset: CustomDataset | None = None
    by_position: bool = False

    @classmethod
    def held_out(cls, data: DataConfig, where: str) -> DataChoice:
        """Return a run's test set, or its validation set if it has no test set.

        Raises:
            ConfigError: The run has neither set, or the set was a Python object that existed only
                in the training script.
        """
        name = data.test or data.validation
        if name is None or is_object_name(name):
            what = "the run has no test data and no validation data"
            what = f"the held-out data of the run was the Python object {name}" if name else what
            raise ConfigError(what, file=where, remedy="name a dataset with --data")
        return cls(name, split=[*data.held_out][-1])

    @classmethod
    def typed(cls, name: str, arguments: Mapping[str, Any]) -> DataChoice:
        """Return the data that the user has named on the command line.

        Raises:
            ConfigError: `arguments` are given, but `name` is not a dataset class or function.
        """
        if arguments and not names_dataset(name):
            what = f"--arg needs --open, or a dataset class or function, but the data is {name!r}"
            raise ConfigError(what, option="--arg", remedy="remove it, or name data.py:NAME")
        return cls(name, arguments)

    @property
    def is_custom(self) -> bool:
        """Whether the samples come from Python code instead of files."""
        return self.dataset is not None or is_custom_dataset(self.name)


def open_custom_reader(
    config: Config, choice: DataChoice, context: Context, *, collates: bool
) -> CustomReader:
    """Construct a custom dataset on every rank. Collective.

    Args:
        config: The stored settings of the run.
        collates: Whether the model has its own `training_step`, which takes collated batches.

    Raises:
        MpidlError: The dataset cannot be opened, is empty, or differs in length between ranks.
    """
    with context.fail_together(f"opening {choice.name}"):
        config = replace(
            config, data=replace(config.data, legacy_seeds=bool(config.data.legacy_seeds))
        )
        split = choice.split
        if not choice.split:
            stored = [key for key, name in config.data.splits.items() if name == choice.name]
            if (
                context.is_root
                and not choice.arguments
                and any(getattr(config.data, f"{key}_args") for key in stored)
            ):
                logger.notice(
                    f"{choice.name} gets none of the run's arguments; pass them with --arg"
                )
            config, split = _as_split(config, choice, stored)
        dataset = choice.dataset
        if dataset is None:
            dataset = open_split(config, split)
    check_length(dataset, context)
    with context.fail_together(f"opening {choice.name}"):
        return open_reader(config, dataset, collates=collates)


def _as_split(config: Config, choice: DataChoice, same_name: list[str]) -> tuple[Config, str]:
    """Put a dataset that the user has named into the settings, as the split whose seeds it gets.

    Args:
        same_name: The run's splits that name the same code.
    """
    data, arguments = config.data, dict(choice.arguments)
    is_validation = "validation" in same_name and arguments == data.validation_args
    split: Split = "validation" if is_validation else "test"
    is_generated = not set(same_name).isdisjoint(data.generated or ())
    changes: dict[str, Any] = {split: choice.name, f"{split}_args": arguments}
    changes["code"] = {key: digest for key, digest in data.code.items() if key != split}
    changes["generated"] = (split,) if is_generated else ()
    return replace(config, data=replace(data, **changes)), split


class DatasetSamples(CheckedReader):
    """Reads prediction inputs from a user's Python dataset. The constructor is collective.

    Args:
        scored: Whether to read the labels too.
    """

    def __init__(
        self, config: Config, task: Task, choice: DataChoice, context: Context, *, scored: bool
    ) -> None:
        self.reader = reader = open_custom_reader(config, choice, context, collates=False)
        with context.fail_together(f"reading {choice.name}"):
            describe_for(reader, task.spec)
            task.check(reader.manifest, choice.name, needs_label=scored)
            features = [feature.name for feature in task.spec.features]
            reader.select(task.spec.field_names if scored else features)
        super().__init__(reader, task.missing_in(reader.fields))
        self.grids: dict[str, FieldGrid] = {}
        self.units: Mapping[str, str] = {}

    def ids(self, low: int, arrays: Arrays) -> Columns:
        return make_ids(low + np.arange(len(next(iter(arrays.values())))), arrays, "")

    def close(self) -> None:
        self.reader.close()
