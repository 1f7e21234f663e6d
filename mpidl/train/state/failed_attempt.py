"""Decides whether an automatic resume continues a job that ended before its first result.

A user who then changes a setting, the code or the data corrects that attempt, and gets a new run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from mpidl.base.files.outages import retrying
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.base.usercode.code import is_code
from mpidl.checkpoint import Meta, list_checkpoints
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.retention import is_only_provisional
from mpidl.config import Config
from mpidl.config.load import read_stored_record
from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.train.feed.data_sets import DataSets
from mpidl.train.state.changes import flatten_settings, list_usual_settings

DATASETS = ("data.train", "data.validation", "data.test")
# The sections and settings that cannot change a weight before the first validation
NEUTRAL = frozenset(
    {"checkpoint", "stage", "data.driver", "data.verify", "sync.watchdog"}
    | {"task.best", "task.maximize", "train.patience", "train.output", "train.log_every"}
    | {"train.trace", "train.baselines", "train.report_samples"}
)


@retrying
def corrects_failed_attempt(config: Config, data: DataSets) -> bool:
    """Return whether the only checkpoint is provisional and of another job. Not collective."""
    folder = Path(config.train.output, "checkpoints")
    if not is_only_provisional(folder):
        return False
    changes: list[str] = []
    digests = {reader.place: reader.digest for reader in data.readers}
    saved_digests: Mapping[str, str] = {}
    with suppress(CheckpointError):  # the resume reports it
        checkpoint = list_checkpoints(folder)[0]
        with open_checkpoint(checkpoint) as file:
            meta = read_meta(file, checkpoint)
        saved_digests = meta.origins[-1].data if meta.origins else {}
        changes += _list_changed_files(meta, config, data)
    with suppress(FileNotFoundError, *UNDECODABLE):
        changes[:0] = _list_changed_settings(config, digests, saved_digests)
    if changes:
        logger.info(f"changed since the failed attempt: {list_names(changes)}")
    return bool(changes)


def _list_changed_settings(
    config: Config, digests: Mapping[str, str], saved_digests: Mapping[str, str]
) -> list[str]:
    """Compare with config.json, which has the callbacks too, and the checksums of all code."""
    stored = read_stored_record(Path(config.train.output))
    stored.pop("mpidl", None)
    usual = list_usual_settings()
    before = usual | _list_effective(stored)
    now = usual | _list_effective(config.to_tree())
    names = {name for name in before | now if not {name, name.partition(".")[0]} & NEUTRAL}
    for name in DATASETS:
        if _as_digests(before.get(name), saved_digests) == _as_digests(now.get(name), digests):
            names.discard(name)
    return sorted(name for name in names if before.get(name) != now.get(name))


def _as_digests(value: object, digests: Mapping[str, str]) -> list[str]:
    """Replace the paths in a setting by the digests of their datasets, if these are known."""
    places = map(str, value if isinstance(value, list) else [value])
    return [
        digests.get(place) or digests.get(str(Path(place).absolute()), place) for place in places
    ]


def _list_effective(tree: Mapping[str, object]) -> dict[str, object]:
    """Flatten the settings, without the differences that have no effect."""
    settings = flatten_settings(tree)
    if settings.get("data.test") == settings.get("data.validation"):
        settings.pop("data.test", None)
    if not settings.get("data.aligned_axes"):
        settings.pop("data.aligned_axes", None)
    # `fit` may keep the same code in a new temporary folder each time.
    for name in ("model.name", "loss.name"):
        if is_code(settings.get(name)):
            settings[name] = Path(settings[name]).name
    return settings


def _list_changed_files(meta: Meta, config: Config, data: DataSets) -> Iterator[str]:
    if meta.origins and not config.data.custom_splits:
        digests = meta.origins[-1].data.values()
        yield from (reader.place for reader in data.readers if reader.digest not in digests)
    if is_code(config.model.name):
        opened = config.model.chosen.opened_files(Path(config.train.output))
        for name, digest in meta.opened_files.items():
            if opened.get(name, digest) != digest:
                yield name
