"""Converts the stored settings of a run from mpidl 0.2.0 to 0.14.0 to those of 0.15.0.

From 0.8.0 to 0.14.0, the top-level key `defaults` selected the recommended values of a release. A
run stored the values that this key gave it, so only absent keys need their earlier value.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpidl.migrations import Tree
from mpidl.migrations.model_options_14 import add_omitted_options

DEFAULTS = ("0.8", "0.9", "0.10", "0.11", "0.12", "0.13", "0.14")
# (section, key) -> the first `defaults` with today's value, and the value without it
EARLIER: dict[tuple[str, str], tuple[str, Any]] = {
    ("sync", "recipe"): ("0.8", False),
    ("sync", "by_node"): ("0.8", False),
    ("data", "named_axes"): ("0.8", "transposed"),
    ("data", "share_scales"): ("0.8", False),
    ("data", "exact_levels"): ("0.9", False),
    ("data", "spatial_axes"): ("0.11", "maps"),
    ("data", "ignore_rare_gaps"): ("0.11", False),
    ("data", "use_groups"): ("0.11", False),
}


def is_run(tree: Tree) -> bool:
    """Return whether stored settings describe a run, and not a script or a bare training state."""
    data = tree.get("data")
    return isinstance(data, Mapping) and "train" in data


def migrate(tree: Tree) -> dict[str, Any]:
    """Convert a complete settings tree, as stored in checkpoints and config.json."""
    settings = drop_removed(tree)
    stored = settings.pop("defaults", None)
    selected = DEFAULTS[: DEFAULTS.index(stored) + 1] if stored in DEFAULTS else ()
    if isinstance(settings.get("model"), Mapping):
        settings["model"] = add_omitted_options(settings["model"])
        if settings["model"].get("name") == "mlp":
            settings["model"].setdefault("activation", "relu")
    if not is_run(settings):
        return settings
    for name in ("data", "sync", "train", "checkpoint"):
        section = settings.get(name)
        settings[name] = dict(section) if isinstance(section, Mapping) else {}
    data, train = settings["data"], settings["train"]

    for (name, key), (since, value) in EARLIER.items():
        if since not in selected:
            settings[name].setdefault(key, value)
    if data.get("spatial_axes") == "all":
        data.setdefault("staggered_axes", "0.12" in selected)
    if "0.9" not in selected and not settings["checkpoint"].get("every_minutes"):
        settings["checkpoint"].pop("every_minutes", None)  # 0 was the default, not a choice

    # What the releases omitted so that earlier ones could read their files
    if data.get("order", "auto") == "auto":
        data["order"] = "lanes"
    if "micro_batches" in train:
        train.setdefault("round_micro_batches", False)
    if data.get("source") or _is_custom_dataset(data["train"]):
        data.setdefault("legacy_seeds", True)  # absent up to 0.4.0
    if any(":" in str(_read_name(settings.get(name))) for name in ("model", "loss")):
        train.setdefault("loss_per_micro_batch", True)  # the user's code never got a whole batch
        train.setdefault("per_rank_state", True)
    return settings


def _read_name(section: Any) -> Any:
    return section.get("name") if isinstance(section, Mapping) else section


def drop_removed(tree: Tree) -> dict[str, Any]:
    """Return the settings without `train.inspect_metrics`, which `Run.fit` wrote into run.toml."""
    settings = dict(tree)
    if isinstance(settings.get("train"), Mapping):
        settings["train"] = dict(settings["train"])
        settings["train"].pop("inspect_metrics", None)
    return settings


def _is_custom_dataset(name: Any) -> bool:
    """Return whether `data.train` is "FILE.py:NAME", "MODULE:NAME", "<object>" or a count."""
    if not isinstance(name, str) or "://" in name:
        return False
    source, _, attribute = name.rpartition(":")
    is_code = source.endswith(".py") or name.endswith(".py")
    is_module = all(part.isidentifier() for part in (*source.split("."), attribute))
    return is_code or is_module or name.isdigit() or name.startswith("<")
