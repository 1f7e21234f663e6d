"""Opens the settings of a run that are stored outside its checkpoints."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from mpidl.migrations import Tree, settings_1, settings_14

COMPLETE_SINCE = (0, 15)  # the first release whose stored settings state every choice


def open_stored(tree: Tree, release: object) -> dict[str, Any]:
    """Convert complete settings that `release` has stored; its name may be missing."""
    numbers = re.match(r"(\d{1,6})\.(\d{1,6})", str(release))
    if numbers and (int(numbers[1]), int(numbers[2])) >= COMPLETE_SINCE:
        return dict(tree)
    model = tree.get("model")
    if isinstance(model, Mapping) and "options" in model:
        tree = settings_1.migrate_all(tree)
    return settings_14.migrate(tree)


def open_record(tree: Tree) -> dict[str, Any]:
    """Convert the contents of a run's config.json."""
    writer = tree.get("mpidl")
    return open_stored(tree, writer.get("version") if isinstance(writer, Mapping) else None)


def open_file(tree: Tree, note: Callable[[str], None]) -> dict[str, Any]:
    """Convert a run's TOML file, which has no version. Its checkpoints supply what it omits."""
    if renamed := settings_1.list_renamed(tree):
        note(f"has settings of mpidl 0.1.0 ({', '.join(renamed)}): they are still supported")
        tree = settings_1.migrate(tree)
    settings = settings_14.drop_removed(tree)
    settings.pop("defaults", None)  # the checkpoints have the values that it selected
    return settings


def open_overrides(overrides: Sequence[str]) -> list[str]:
    """Convert the values of `--set` in a job script, which has no version either."""
    return [text for text in overrides if text.partition("=")[0].strip() != "defaults"]
