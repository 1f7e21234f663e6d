"""Decides whether an automatic resume continues a job that ended before its first result.

A user who then changes a setting, the code or the data corrects that attempt, and gets a new run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from mpidl.checkpoint import list_checkpoints
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.retention import is_only_provisional
from mpidl.config import Config, build_config
from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.files.decoding import decode_json
from mpidl.files.outages import retrying
from mpidl.log import logger
from mpidl.train.feed.data_sets import DataSets
from mpidl.train.state.changes import ACCEPT, flatten_settings
from mpidl.usercode.code import is_code
from mpidl.usercode.python_state import list_names


@retrying
def corrects_failed_attempt(config: Config, data: DataSets) -> bool:
    """Return whether the only checkpoint is provisional and of another job. Not collective."""
    folder = Path(config.train.output, "checkpoints")
    if not is_only_provisional(folder):
        return False
    changes: list[str] = []
    with suppress(FileNotFoundError, *UNDECODABLE):
        changes += _list_changed_settings(config)
    with suppress(CheckpointError):  # the resume reports it
        changes += _list_changed_files(list_checkpoints(folder)[0], config, data)
    if changes:
        logger.info(f"changed since the failed attempt: {list_names(changes)}")
    return bool(changes)


def _list_changed_settings(config: Config) -> list[str]:
    """Compare with config.json, which has the callbacks too, and the checksums of all code."""
    stored = decode_json(Path(config.train.output, "config.json").read_bytes(), dict[str, object])
    stored.pop("mpidl", None)
    # An earlier release has not stored the settings that it lacked.
    usual = flatten_settings(build_config({"data": {"train": "data"}}, "defaults").to_tree())
    before = usual | _without_code_folders(stored)
    now = usual | _without_code_folders(config.to_tree())
    names = {*before, *now} - {ACCEPT, "train.output"}
    return sorted(name for name in names if before.get(name) != now.get(name))


def _without_code_folders(tree: Mapping[str, object]) -> dict[str, object]:
    """Flatten the settings. `fit` may keep the same code in a new temporary folder each time."""
    settings = flatten_settings(tree)
    for name in ("model.name", "loss.name"):
        if is_code(settings.get(name)):
            settings[name] = Path(settings[name]).name
    return settings


def _list_changed_files(checkpoint: Path, config: Config, data: DataSets) -> Iterator[str]:
    with open_checkpoint(checkpoint) as file:
        meta = read_meta(file, checkpoint)
    if meta.origins and not config.data.custom_splits:
        digests = meta.origins[-1].data.values()
        yield from (reader.place for reader in data.readers if reader.digest not in digests)
    if is_code(config.model.name):
        opened = config.model.chosen.opened_files(Path(config.train.output))
        for name, digest in meta.opened_files.items():
            if opened.get(name, digest) != digest:
                yield name
