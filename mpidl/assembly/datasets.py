"""Opens the custom datasets and the collate function that the settings of a run name."""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import msgspec

from mpidl.base.usercode.code import Code, is_code
from mpidl.comm.context import Context, require_same
from mpidl.config import Config
from mpidl.config.features import RunFeatures
from mpidl.config.load import guard_code
from mpidl.data.custom.dataset import Collate, CustomDataset, construct, load_seeded
from mpidl.data.custom.names import find_object, is_length, is_object_name, require_object
from mpidl.data.custom.reader import CustomReader, Stack
from mpidl.data.prepare.custom import FEATURES, LABEL, STEP_REMEDY, PairStacker, first_fields
from mpidl.data.schema.field import Field
from mpidl.errors import ConfigError, DataError
from mpidl.task import InputSpec

MAX_SAMPLES = 3_000_000_000  # the sampler multiplies two lengths in int64


@dataclass
class DatasetObject:
    """A dataset that was passed to `mpidl.fit` as a Python object.

    Attributes:
        stack: Converts samples as they were converted for a stored copy.
        fields: The result of a scan that has been made already.
    """

    dataset: CustomDataset
    stack: Stack | None = None
    fields: dict[str, Field] | None = None


def check_supported(config: Config) -> None:
    """Reject the settings that require a dataset stored in files.

    Raises:
        ConfigError: One of them is set.
    """
    features = RunFeatures(config)
    features.check(features.describe_custom_data())


def open_collate(config: Config) -> Collate | None:
    """Return the function of `data.collate` with its arguments, or None if it is not set.

    Raises:
        MpidlError: The code cannot be found, executed or constructed.
    """
    data = config.data
    if not data.collate:
        return None
    if is_object_name(data.collate):
        return cast("Collate", require_object("data.collate", data.collate))
    with guard_code(config.security):
        return _load_collate(data.find("collate", data.collate), data.collate_args)


def _load_collate(code: Code, arguments: dict[str, Any]) -> Collate:
    target = load_seeded(code)
    if inspect.isclass(target):
        target = construct(target, arguments, code.name, "data.collate")
    elif arguments and callable(target):
        target = partial(target, **arguments)
    if not callable(target):
        what = f"{code.name} must be callable, but is a {type(target).__name__}"
        raise ConfigError(
            what, setting="data.collate", remedy="name a function that takes a list of samples"
        )
    return cast("Collate", target)


def open_split(config: Config, split: str) -> CustomDataset:
    """Open the custom dataset of `data.train`, `data.validation` or `data.test`.

    Raises:
        MpidlError: It cannot be constructed, is not a map-style dataset, or is empty.
    """
    data, setting = config.data, f"data.{split}"
    name = data.folders[0] if split == "train" else getattr(data, split)
    if is_object_name(name) or find_object(setting) is not None:
        dataset: CustomDataset = require_object(setting, name).dataset
    elif is_length(name):
        dataset = CustomDataset(range(int(name)), f"range({name})", setting)
    else:
        with guard_code(config.security):
            code = data.find(split, name)
        arguments = getattr(data, f"{split}_args")
        seed, stream = config.train.seed, split if split in (data.generated or ()) else "train"
        dataset = CustomDataset.open(code, arguments, setting=setting, seed=seed, split=stream)
    if not len(dataset):
        remedy = f"check the paths in {setting}_args, which are relative to the working directory"
        raise DataError(f"{dataset.name} has no samples", setting=setting, remedy=remedy)
    if len(dataset) > MAX_SAMPLES:
        what = f"{dataset.name} must have at most {MAX_SAMPLES:,} samples, but has {len(dataset):,}"
        raise DataError(what, setting=setting, remedy="shorten it, and raise train.epochs")
    return dataset


def check_length(dataset: CustomDataset, context: Context) -> None:
    """Check that a dataset has the same length on all ranks. Collective.

    Raises:
        DataError: The lengths differ.
    """

    def error(name: str, expected: int, length: int) -> DataError:
        return DataError(
            f"{dataset.name} must have the same length on all ranks, but has {expected:,} "
            f"samples on rank 0 and {length:,} on rank {context.rank}",
            setting=dataset.setting,
            remedy="give every rank the whole dataset, which mpidl partitions; check that all "
            "nodes see the same files",
        )

    require_same(context, {"length": len(dataset)}, error)


def open_reader(config: Config, dataset: CustomDataset, *, collates: bool) -> CustomReader:
    """Return the reader of a custom dataset, and start the workers of `data.workers`.

    Args:
        collates: The run has a custom step. Otherwise samples become the fields of a built-in
            task, and the reader needs `describe_for` or a scan before it is read.

    Raises:
        ConfigError: A collate function or a length is given for a built-in task.
    """
    data, stack = config.data, None
    dataset.legacy_seeds = bool(data.legacy_seeds)
    if collates:
        dataset.collate = open_collate(config) or dataset.collate
        if name := data.code_names.get("collate"):
            code = data.find("collate", name)
            dataset.recipes["collate"] = partial(_load_collate, code, data.collate_args)
    elif dataset.collate is not None or type(dataset.samples) is range:
        problem = "has no data" if dataset.collate is None else "has a collate method"
        what = f"{dataset.name} {problem}, so the model must have a training_step"
        raise ConfigError(what, setting=dataset.setting, remedy=STEP_REMEDY)
    else:
        automatic = True if is_code(config.model.name) else None
        is_first = automatic if data.channels == "auto" else data.channels == "first"
        stack = PairStacker(dataset.name, is_first)
    key = dataset.setting.removeprefix("data.")
    arguments = msgspec.json.encode(getattr(data, f"{key}_args", {}), order="sorted")
    identity = dataset.code and dataset.code.sha256, arguments
    spawn = data.start_method == "spawn"
    return CustomReader(dataset, repr(identity), stack, data.workers, spawn=spawn)


def describe_for(reader: CustomReader, spec: InputSpec) -> None:
    """Give a custom validation or test set the model's field names and classes.

    Raises:
        DataError: The first sample cannot be read, or the model has several inputs or labels.
    """
    target = spec.target
    if len(spec.features) > 1 or len(target.fields) > 1:
        raise DataError(
            f"{reader.dataset.name} returns one input and one label, but the model needs the "
            f"fields {', '.join(spec.field_names)}",
            setting=reader.dataset.setting,
            remedy="store it with 'mpidl shard', with the fields of the training data",
        )
    first = first_fields(reader, real_labels=target.classes is None)
    fields = {spec.features[0].name: first[FEATURES]}
    if not target.fields and target.classes:  # the tokens of a language model
        tokens = msgspec.structs.replace(first[FEATURES], classes=target.classes)
        fields[spec.features[0].name] = tokens
    if target.fields and (label := first.get(LABEL)) is not None:
        if not label.shape:  # the task checks a mask, which may also hold task.ignore
            label = msgspec.structs.replace(label, classes=target.classes)
        fields[target.fields[0].name] = label
    reader.describe(fields)
