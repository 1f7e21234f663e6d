"""Connects a run with its past and its later use; see `mpidl.assembly.history`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import numpy as np
from msgspec.structs import fields, replace

from mpidl.assembly.history.copies import HASHES, take_fingerprints
from mpidl.assembly.history.ranges import (
    MAX_NAMED,
    count_table_columns,
    list_table_fields,
    measure_ranges,
    scan_extents,
)
from mpidl.assembly.normalization import require_pretrained_normalization
from mpidl.base.files import write_value
from mpidl.base.files.outages import retrying
from mpidl.base.log import logger
from mpidl.base.usercode.code import is_code
from mpidl.checkpoint import SUFFIX
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.collectives import all_reduce
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data.admission import manifest_digest, readers_of
from mpidl.errors import CollectiveError, ConfigError, DataError
from mpidl.report.stored import RANGES
from mpidl.storage import choose_protection
from mpidl.task.spec import CUSTOM, InputSpec
from mpidl.train.assemble import Parts

# The options of built-in models that change what weights of the same shapes compute
FUNCTION_OPTIONS = ("activation", "chosen", "groups", "heads", "pad_mode")

MAX_DATASETS = 16  # whose hashes a run keeps
SCANNED_SHARE = 0.1  # a run that has read less of a large dataset does not scan all of it


def check_pretrained_start(parts: Parts) -> None:
    """Check that pretrained weights get the model and the inputs that they expect. On one rank."""
    config = parts.plan.config
    if config.model.weights:
        check_run_of_weights(config)
        _require_same_transforms(config, parts.task.spec)
        _require_suited_data(parts)
    if parts.task.spec.task != CUSTOM:
        require_pretrained_normalization(parts.task, parts.data.train.fields, config, parts.model)


def check_run_of_weights(config: Config) -> None:
    """Compare the split and the model with those of the run of `model.weights`. On one rank."""
    path = Path(config.model.weights or "")
    if path.suffix == SUFFIX:
        from mpidl.assembly.history.splits import reject_new_split

        with open_checkpoint(path) as file:
            meta = read_meta(file, path)
        reject_new_split(meta, path, config.data)
        _require_same_function(meta.config.get("model", {}), config)


def _require_same_function(stored: Mapping[str, object], config: Config) -> None:
    model = config.model
    if is_code(model.name) or stored.get("name") != model.name:
        return
    for option in fields(model.options):
        before = stored.get(option.name, option.default)
        now = getattr(model.options, option.name)
        if option.name in FUNCTION_OPTIONS and None not in (before, now) and before != now:
            what = f"must be {before!r}, as in the run of model.weights; got {now!r}"
            setting = f"model.{option.name}"
            _reject_start(config, what, setting, f"set {setting} = {write_value(before)}")


def _require_same_transforms(config: Config, spec: InputSpec) -> None:
    """Reject exported weights whose fitted transforms this run has not fitted again."""
    from mpidl.models.weights.safetensors import read_input_statistics, read_transform_settings

    weights = config.model.weights or ""
    if not (weights.endswith(".safetensors") and (settings := read_transform_settings(weights))):
        return
    ours = [value for f in spec.features for value in (*f.mean[: len(f.std)], *f.std)]
    theirs = read_input_statistics(weights)
    has_same_data = len(ours) == len(theirs) and np.allclose(ours, theirs, 1e-6, 1e-9)
    if not (has_same_data and settings == spec.fitted.settings):
        what = (
            f"{weights} was trained with {', '.join(settings)}, which an export can restore only "
            "with the same settings and training data"
        )
        _reject_start(config, what, "model.weights", "set model.weights to the run's checkpoint")


def _require_suited_data(parts: Parts) -> None:
    """Reject training data that the inherited transforms or the validation set do not cover."""
    config, task, training = parts.plan.config, parts.task, parts.data.train
    weights = Path(config.model.weights or "")
    # Whether a private run starts must not depend on its data.
    is_readable = not (config.privacy.is_on or config.data.custom_splits)
    if weights.suffix != SUFFIX or task.spec.task == CUSTOM or not is_readable:
        return
    from mpidl.assembly.transforms import inherited

    misfits = [
        *inherited.compare_scales(task, training, config.data),
        *inherited.compare_table(task, training, config.data),
    ]
    if misfits:
        what = f"the model's transforms do not suit this data: {'; '.join(misfits[:MAX_NAMED])}"
        _reject_start(config, what, "model.weights", "start a new run without model.weights")
    if parts.evaluator is None or (ranges := RANGES.read_beside(weights)) is None:
        return
    if new := list(inherited.compare_validation(task, training, parts.evaluator.reader, ranges)):
        _reject_start(
            config,
            f"only the training data has {'; '.join(new[:MAX_NAMED])}, the range of model.weights, "
            "so the best model could be one that has not learned these rows",
            f"data.{config.data.selection_split}",
            "hold out new rows too, with --split, and join both held-out sets, as in 'mpidl shard "
            "OLD/test NEW/test --out BOTH'",
        )


def _reject_start(config: Config, what: str, setting: str, remedy: str) -> None:
    if not config.checkpoint.accept_changes:
        remedy += "; or set checkpoint.accept_changes = true to start from the weights anyway"
        raise ConfigError(what, setting=setting, remedy=remedy)


def store_opener(spec: InputSpec, run: Path, seal_for: tuple[str, ...], context: Context) -> None:
    """Copy the dataset's function of --open into the run directory, unexecuted. Collective."""
    if (opener := spec.opener) is None:
        return
    from mpidl.importers.opener.function import write_opener_copy

    protection = choose_protection(seal_for, context, stored=True)
    copy = partial(write_opener_copy, opener, run, protection)
    context.on_root(retrying(copy), "copying the function of --open")


def store_hashes(parts: Parts) -> None:
    """Add the hashes of the training samples to those of the run. On one rank.

    A later comparison without them reports that it could not run, so a failure only gets a warning.
    """
    config = parts.plan.config
    run, weights = Path(config.train.output), Path(config.model.weights or "")
    try:
        if config.privacy.is_on:
            HASHES.write(run, None)
            return
        stored = HASHES.read(run) or {}
        hashes = dict(stored)
        if not stored and weights.suffix == SUFFIX:
            inherited = HASHES.read_beside(weights) or {}
            hashes = {key: replace(each, is_inherited=True) for key, each in inherited.items()}
        folders = () if "train" in config.data.custom_splits else config.data.folders
        for folder in map(Path, folders):
            digest = manifest_digest(folder)
            hashes[digest] = hashes.pop(digest) if digest in hashes else take_fingerprints(folder)
        if hashes.keys() != stored.keys():
            HASHES.write(run, dict([*hashes.items()][-MAX_DATASETS:]))
    except Exception as error:
        logger.routed_warning(f"the run does not record its training samples: {error}")


def store_ranges(parts: Parts, seen: int, should_stop: Callable[[], bool]) -> None:
    """Store the ranges of a table's columns, from one pass over all training rows. Collective.

    The run has finished, and `predict` works without ranges, so a failure does not fail the job.

    Args:
        seen: The number of samples that the run has trained on. If it has read only a small part of
            a large dataset, a full pass would outlast it, so a sample of the rows is measured.
    """
    config, training, context = parts.plan.config, parts.data.train, parts.data.context
    if config.privacy.is_on or config.data.custom_splits:
        return
    takes_ids = parts.task.spec.task != CUSTOM and parts.model.takes_ids
    # Reading a few rows of a large dataset without block checksums would hash each of their shards.
    readers = readers_of(training)
    is_costly = any(each.verifies_on_read and not each.manifest.shards[0].index for each in readers)
    if context.bcast_object(takes_ids or is_costly, bool):  # only a first stage has the inputs
        return
    is_large = len(training) * training.manifest.sample_bytes > config.data.window_size[0]
    is_sampled = seen < SCANNED_SHARE * len(training) and is_large
    fields = list_table_fields(parts.task, training)
    extents = np.full((2, sum(map(count_table_columns, fields))), np.inf)
    try:
        if not is_sampled:
            with context.fail_together("measuring the columns"):
                for batch in scan_extents(fields, training, context) if fields else ():
                    np.fmin(extents, batch, out=extents)
                    if should_stop():
                        raise DataError("the job must stop; resume the run to measure it")
            all_reduce(extents, op="min", comm=context)
        if context.is_root:
            scanned = None if is_sampled else extents
            ranges = measure_ranges(parts.task, training, scanned) if fields else None
            RANGES.write(Path(config.train.output), ranges)
    except CollectiveError:
        raise
    except Exception as error:
        if context.is_root:
            logger.routed_warning(f"predictions will not check the range of their inputs: {error}")
