"""Connects a run with its past and its later use; see `mpidl.modeling.history`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path

from mpidl.checkpoint import SUFFIX
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data.admission import readers_of
from mpidl.files.outages import retrying
from mpidl.log import logger
from mpidl.modeling.history.ranges import measure_ranges
from mpidl.report.stored import RANGES
from mpidl.storage import choose_protection
from mpidl.task.spec import CUSTOM, InputSpec
from mpidl.train.assemble import Parts


def check_run_of_weights(config: Config) -> None:
    """Warn if the run of `model.weights` had another split or activation. On one rank."""
    path = Path(config.model.weights or "")
    if path.suffix == SUFFIX:
        from mpidl.modeling.history.splits import warn_of_new_split

        with open_checkpoint(path) as file:
            meta = read_meta(file, path)
        warn_of_new_split(meta, path, config.data.held_out.values())
        _warn_of_other_activation(meta.config.get("model", {}), config.model.to_tree())


def _warn_of_other_activation(stored: Mapping[str, object], model: Mapping[str, object]) -> None:
    """Warn of the one option of `mlp` that does not change the shapes of its weights."""
    before, now = (section.get("activation", "relu") for section in (stored, model))
    if stored.get("name") == model["name"] == "mlp" and before != now:
        logger.routed_warning(
            f"model.weights was trained with the activation {before!r}, but this run has {now!r}; "
            f'set model.activation = "{before}" to start from that model'
        )


def store_opener(spec: InputSpec, run: Path, seal_for: tuple[str, ...], context: Context) -> None:
    """Copy the dataset's function of --open into the run directory, unexecuted. Collective."""
    if (opener := spec.opener) is None:
        return
    from mpidl.data.opener.function import write_opener_copy

    protection = choose_protection(seal_for, context, stored=True)
    copy = partial(write_opener_copy, opener, run, protection)
    context.on_root(retrying(copy), "copying the function of --open")


def store_ranges(parts: Parts) -> None:
    """Store the ranges of a table's columns for `predict`. On one rank; a failure is a note."""
    config = parts.plan.config
    if config.privacy.is_on or config.data.custom_splits:
        return
    # Reading a few rows of a large dataset without block checksums would hash each of their shards.
    readers = readers_of(parts.data.train)
    if any(reader.verifies_on_read and not reader.manifest.shards[0].index for reader in readers):
        return
    if parts.task.spec.task == CUSTOM or not parts.model.takes_ids:
        try:
            RANGES.write(Path(config.train.output), measure_ranges(parts.task, parts.data.train))
        except Exception as error:  # the run has finished, and `predict` works without ranges
            logger.info(f"predictions will not check the range of their inputs: {error}")
