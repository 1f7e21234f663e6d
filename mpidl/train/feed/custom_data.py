"""Opens user-defined datasets on all ranks, compares them, and caches their statistics."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from mpidl import checkpoint as ckpt
from mpidl.assembly.datasets import check_supported, open_reader, open_split
from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.config import Config, DataConfig
from mpidl.data.custom.hashes import Contents, count_common_streams
from mpidl.data.custom.names import find_object
from mpidl.data.custom.reader import CustomReader
from mpidl.data.prepare.custom import LABEL, first_fields, scan_fields
from mpidl.data.schema.field import Field
from mpidl.errors import ConfigError
from mpidl.storage import choose_protection, read_bytes, write_output
from mpidl.train.feed.comparison import compare_reads, describe_overlaps, hash_contents
from mpidl.train.feed.data_sets import SOURCE

SCAN_FILE = "dataset-statistics.json"


class DatasetScan(msgspec.Struct, frozen=True):
    """The cached result of reading a whole custom dataset: its length and field statistics."""

    samples: int
    fields: dict[str, Field]


def open_custom_readers(
    config: Config, context: Context, *, collates: bool
) -> tuple[dict[str, CustomReader], DataConfig]:
    """Open the user-defined datasets, and compare their samples. Collective.

    All workers are forked now, before the run has a model, a GPU context or checkpoint threads.

    Args:
        collates: Whether samples are collated for a module's own `training_step`.

    Returns:
        The readers keyed by setting, and the `[data]` settings with the choice of seeds filled in.

    Raises:
        MpidlError: A dataset cannot be opened, differs between ranks, or conflicts with a setting.
    """
    readers: dict[str, CustomReader] = {}
    try:
        with context.fail_together("opening the datasets"):
            check_supported(config)
            if source := _open_source(config):
                readers[SOURCE] = source
            for split in config.data.custom_splits:
                readers[split] = open_reader(config, open_split(config, split), collates=collates)
        data = _compare(readers, config, context, collates=collates)
        if "train" in readers and not collates:
            train, run = readers["train"], Path(config.train.output)
            train.describe(describe_training(train, config, run, context))
            _write_scan(train, config, context)
    except BaseException:
        for reader in readers.values():
            reader.close()
        raise
    return readers, data


def _compare(
    readers: dict[str, CustomReader], config: Config, context: Context, *, collates: bool
) -> DataConfig:
    """Run the start-up comparison, and replace held-out datasets that repeat generated data.

    All constructors get the same seed, so that they agree on a random split. A constructor that
    generates data instead shows by beginning with the values of an earlier split, and by no longer
    doing so with another seed.
    """
    data = replace(config.data, legacy_seeds=bool(config.data.legacy_seeds))
    may_separate = data.generated is None and not data.legacy_seeds
    contents: dict[str, Contents] = {}

    def examine(reader: CustomReader) -> tuple[Contents, int]:
        seed = config.train.seed if reader.dataset.setting == "data.train" else 0
        compare_reads(reader, seed, context)
        hashes = hash_contents(reader.dataset, seed, context) if len(readers) > 1 else []
        return hashes, sum(count_common_streams(other, hashes) for other in contents.values())

    for split, reader in list(readers.items()):
        hashes, common = examine(reader)
        if common and reader.dataset.code and may_separate:
            separate = replace(data, generated=(*(data.generated or ()), split))
            with context.fail_together("opening the datasets"):
                dataset = open_split(replace(config, data=separate), split)
                readers["spare"] = open_reader(config, dataset, collates=collates)
            other_hashes, other_common = examine(readers["spare"])
            if other_common < common:
                readers[split], readers["spare"] = readers["spare"], reader
                data, hashes = separate, other_hashes
                logger.status(
                    f"data.{split} is constructed with a seed of its own, because it would "
                    "otherwise repeat the random numbers of another split (data.generated)"
                )
            readers.pop("spare").close()
        contents["train" if split == SOURCE else split] = hashes
    for split, overlap in describe_overlaps(contents).items():
        readers[split].overlap = overlap
    return data


def _open_source(config: Config) -> CustomReader | None:
    """Open the dataset object that was passed to `mpidl.fit`, if this process has it."""
    if not config.data.source:
        return None
    if (source := find_object("data.source")) is None:
        if not config.checkpoint.accept_changes:
            raise ConfigError(
                f"this run began with the object {config.data.source}, whose random transforms "
                "would repeat in each epoch of its stored copy",
                setting="data.train",
                remedy="call mpidl.fit with the object and resume=True, or set "
                "checkpoint.accept_changes = true to continue on the copy",
            )
        return None
    source.dataset.legacy_seeds = bool(config.data.legacy_seeds)
    spawn = config.data.start_method == "spawn"
    return CustomReader(source.dataset, "", source.stack, config.data.workers, spawn=spawn)


def describe_training(
    reader: CustomReader, config: Config, run: Path | None, context: Context
) -> dict[str, Field]:
    """Describe the fields of a dataset of (x, y) samples. Collective.

    The descriptions include the classes and the statistics that the run needs.

    Args:
        run: A run directory. If it has a checkpoint, its saved scan of the dataset is reused.
    """
    name = reader.dataset.name
    with context.fail_together(f"reading {name}"):
        first = first_fields(reader, real_labels=config.task.name == "regression")
    if _needs_no_scan(config, first):
        return first
    fields: dict[str, Field] = getattr(find_object("data.train"), "fields", None) or {}
    if not fields and run is not None:
        read = partial(_read_scan, run / SCAN_FILE, len(reader), first)
        fields = context.on_root(read, f"reading {run / SCAN_FILE}", dict[str, Field])
    if fields:
        return fields
    logger.info(f"reading {name} once for its classes and the statistics that normalize it")
    reader.describe(first)
    return scan_fields(reader, context)


def _write_scan(reader: CustomReader, config: Config, context: Context) -> None:
    """Cache the dataset statistics for resumed jobs, encrypted if the checkpoints are."""
    path = Path(config.train.output) / SCAN_FILE
    protection = choose_protection(config.security.seal_for, context, stored=True)

    def write() -> None:
        is_kept = path.exists() and ckpt.list_checkpoints(path.parent / "checkpoints")
        if path.parent.is_dir() and not is_kept:
            scan = DatasetScan(len(reader), reader.fields)
            write_output(path, msgspec.json.encode(scan), protection)

    if not _needs_no_scan(config, reader.fields):
        context.on_root(write, f"writing {path}")


def _needs_no_scan(config: Config, fields: dict[str, Field]) -> bool:
    """Return whether the run needs neither classes nor normalization statistics of the data."""
    is_real = LABEL in fields and fields[LABEL].dtype.startswith("float")
    is_raw = config.task.to_tree().get("normalize") is False
    return is_real and is_raw and None not in (config.data.mean, config.data.std)


def _read_scan(path: Path, samples: int, first: dict[str, Field]) -> dict[str, Field]:
    """Return the cached field statistics; empty if the cache is missing, corrupt or outdated."""
    if not ckpt.list_checkpoints(path.parent / "checkpoints"):
        return {}
    try:
        scan = decode_json(read_bytes(path), DatasetScan)
    except (OSError, ValueError, RecursionError):
        return {}
    layouts = [
        [(name, f.dtype, f.shape) for name, f in each.items()] for each in (first, scan.fields)
    ]
    is_intact = all(f.statistics is None or f.statistics.is_intact for f in scan.fields.values())
    return scan.fields if is_intact and (scan.samples, layouts[1]) == (samples, layouts[0]) else {}


def forget_scan(config: Config, context: Context) -> None:
    """Delete the dataset statistics that an earlier run cached in this directory. Collective."""
    if "train" in config.data.custom_splits:
        path = Path(config.train.output) / SCAN_FILE
        context.on_root(lambda: path.unlink(missing_ok=True), f"removing {path}")
