"""Converts settings from mpidl 0.1.0 to 0.2.0, in TOML files and checkpoints.

In 0.1.0, model options were in `model.options`, each strategy had a subsection, and compressor
options were directly in `[sync]`. Settings files have no version, and may mix both forms.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpidl.migrations import Tree

Section = dict[str, Any]
COMPRESSION = {"error_feedback": "error_feedback", "topk_ratio": "ratio", "powersgd_rank": "rank"}
UNUSED = {"topk": {"rank"}, "powersgd": {"ratio"}}  # options of other compressors
# Sections of [sync] -> the strategies whose options they have
STRATEGIES = {
    "zero": ("zero",),
    "local_sgd": ("local_sgd",),
    "gossip": ("gossip", "async_gossip"),
    "hogwild": ("hogwild",),
    "parameter_server": ("parameter_server", "one_sided_server"),
}
# Options that chose among these strategies
VARIANTS = {
    "mode": {"sync": "gossip", "push_sum": "gossip", "async": "async_gossip"},
    "transport": {"messages": "parameter_server", "rma": "one_sided_server"},
}
LAMB_EPS = 1e-8  # 1e-6 since then
RENAMED = {
    "model": {"options", "synchronised"},
    "train": {"label_smoothing"},
    "sync": {*STRATEGIES, *COMPRESSION, *VARIANTS},
}


def list_renamed(tree: Tree) -> list[str]:
    """Return the dotted names of the settings in a tree that only 0.1.0 had."""
    sections = {name: tree.get(name) for name in RENAMED}
    return [
        f"{name}.{key}"
        for name, section in sections.items()
        if isinstance(section, Mapping)
        for key in section
        if key in RENAMED[name]
    ]


def migrate(tree: Tree) -> dict[str, Any]:
    """Convert the settings of a 0.1.0 file, preserving defaults that have since changed."""
    settings = rename(tree)
    optim = settings.get("optim")
    if isinstance(optim, Mapping) and optim.get("name") == "lamb":
        settings["optim"] = {"eps": LAMB_EPS, **optim}
    return settings


def migrate_all(tree: Mapping[str, Section]) -> dict[str, Any]:
    """Convert a complete settings tree, as stored in checkpoints and config.json."""
    sync = tree.get("sync", {})
    others = [name for name in STRATEGIES if name != sync.get("strategy")]
    kept = {key: value for key, value in sync.items() if key not in others}
    return migrate({**tree, "sync": kept})


def rename(tree: Tree) -> dict[str, Any]:
    """Convert 0.1.0 setting names to current names. An old name overrides its new name."""
    settings = {
        name: dict(section) if isinstance(section, Mapping) else section
        for name, section in tree.items()
    }
    if isinstance(settings.get("model"), dict):
        settings["model"] = _model(settings["model"])
    if isinstance(settings.get("train"), dict) and "label_smoothing" in settings["train"]:
        smoothing = settings["train"].pop("label_smoothing")
        if smoothing or settings.get("loss"):
            settings["loss"] = _loss(settings.get("loss"), smoothing)
    if isinstance(settings.get("sync"), dict):
        settings["sync"] = _sync(settings["sync"])
    return settings


def _model(model: Section) -> Section:
    options = model.pop("options", {})
    if not isinstance(options, Mapping):
        return {**model, "options": options}  # refused as an unknown key
    model |= options
    if "synchronised" in model:
        model["synchronized"] = model.pop("synchronised")
    return model


def _loss(loss: Any, smoothing: Any) -> Section:
    section = dict(loss) if isinstance(loss, Mapping) else {}
    return {**section, "name": "cross_entropy", "label_smoothing": smoothing}


def _sync(sync: Section) -> Section:
    for name, strategies in STRATEGIES.items():
        # the section of another strategy stays, and is refused as it was
        if isinstance(sync.get(name), Mapping) and sync.get("strategy") in strategies:
            sync |= sync.pop(name)
    given = {new: sync.pop(old) for old, new in COMPRESSION.items() if old in sync}
    if given:
        sync |= _compression(sync.get("compression", "none"), given)
    for option, names in VARIANTS.items():
        chosen = sync.get(option)
        if isinstance(chosen, str) and chosen in names and sync.get("strategy") in names.values():
            sync["strategy"] = names[sync.pop(option)]
            if option == "mode" and chosen != "async":
                sync["push_sum"] = chosen == "push_sum"
    return sync


def _compression(chosen: Any, given: Section) -> Section:
    """Return the compression section, dropping options of other compressors."""
    section = dict(chosen) if isinstance(chosen, Mapping) else {"name": chosen}
    name = section.get("name", "none")
    if name == "none" or not isinstance(name, str):
        return {}
    unused = UNUSED.get(name, {"ratio", "rank"})
    options = {key: value for key, value in given.items() if key not in unused}
    return {"compression": section | options}
