"""Chooses the settings of `fit` for a custom step, or for datasets that are not stored."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from mpidl.api.earlier import Earlier
from mpidl.api.inputs.datasets import LazyData
from mpidl.api.settings import WHERE, Tree, build, choose_settings
from mpidl.assembly.custom.build import is_custom
from mpidl.assembly.datasets import DatasetObject, check_supported, open_reader, open_split
from mpidl.comm.context import Context
from mpidl.config import Config, TrainConfig
from mpidl.data.custom.names import names_dataset, offer_objects
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import ConfigError
from mpidl.own.code import is_code
from mpidl.task.spec import CUSTOM
from mpidl.train.feed.custom_data import compare_ranks, describe_training


def has_custom_step(sections: Tree, x: Any, earlier: Earlier | None) -> bool:
    """Return whether the model of a call has a `training_step` that will be used. On one rank."""
    if earlier is not None and "name" not in sections.get("model", {}):
        return earlier.spec.task == CUSTOM
    if not is_code(sections.get("model", {}).get("name")):
        return False
    return is_custom(_build_partly(sections, {"train": x if names_dataset(x) else "-"}))


def _build_partly(sections: Tree, data: Tree) -> Config:
    """Build a configuration from the sections that do not depend on suggested settings."""
    tree = {name: sections[name] for name in ("model", "security") if name in sections}
    task = {k: v for k, v in sections.get("task", {}).items() if k in ("name", "normalize")}
    seed = sections.get("train", {}).get("seed", 0)
    return build(tree | {"data": data, "task": task, "train": {"seed": seed}})


def scan_training(
    sections: Tree, data: LazyData, resumed: str | None, context: Context
) -> Manifest:
    """Scan (x, y) samples, and add the result to `data` for the run. Collective.

    Args:
        resumed: The run directory whose earlier scan is reused, if the call resumes.
    """
    with offer_objects(data.objects):
        with context.fail_together("opening the dataset"):
            config = _build_partly(sections, data.settings | sections.get("data", {}))
            check_supported(config)
            reader = open_reader(config, open_split(config, "train"), collates=False)
        try:
            compare_ranks(reader, context)
            run = None if resumed is None else Path(resumed)
            reader.describe(describe_training(reader, config, run, context))
        finally:
            reader.close()
    data.objects["data.train"] = DatasetObject(reader.dataset, fields=reader.fields)
    return reader.manifest


def choose_lazy_settings(
    sections: Tree, data: LazyData, manifest: Manifest | None, earlier: Earlier | None, ranks: int
) -> Tree:
    """Return the settings of a new run. On one rank.

    Args:
        manifest: The result of `scan_training`; None for a custom step, which gets the defaults of
            a TOML file.
    """
    if earlier is not None:
        if manifest is not None and earlier.spec.target.class_names:
            what = "the model has named classes, which only stored samples can be matched with"
            raise ConfigError(what, where=WHERE, remedy="pass a dataset object, with store=True")
        tree = earlier.settings(sections, manifest.fields if manifest else ())
    elif manifest is not None:
        places = {split: Path(name) for split, name in data.settings.items()}
        held_out = places.get("test"), sections, ranks, places.get("validation"), manifest
        tree = choose_settings([places["train"]], *held_out)
    else:
        tree = {name: dict(section) for name, section in sections.items()}
        if 0 < data.samples < TrainConfig().global_batch:
            tree["train"] = {"global_batch": data.samples} | tree.get("train", {})
    kept = {k: v for k, v in tree.get("data", {}).items() if k not in ("validation", "test")}
    tree["data"] = kept | data.settings | sections.get("data", {})
    return {"train": {}} | tree
