"""Migrates checkpoint metadata from version 14 (mpidl 0.14.0) to version 15 (0.15.0).

Versions 4 to 14 share one layout, and the releases that wrote them omitted what earlier ones could
not read. Version 15 states each such choice. The HDF5 datasets are unchanged.
"""

from __future__ import annotations

import math
from typing import Any

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.migrations import Tree, grids_14, reading_plans, settings_14


class Field(msgspec.Struct):
    """An input or target field, with the parts that show how it was prepared."""

    mean: tuple[float | None, ...] = ()
    std: tuple[float | None, ...] = ()
    columns: tuple[str, ...] = ()
    dtype: str | None = None
    permutation: tuple[int, ...] = ()


class Target(msgspec.Struct):
    """The labels of a run."""

    fields: tuple[Field, ...] = ()


class Inputs(msgspec.Struct):
    """The input specification of a run."""

    features: tuple[Field, ...] = ()
    target: Target = msgspec.field(default_factory=Target)
    transforms: dict[str, Any] = {}
    apart: bool = False


class Meta(msgspec.Struct):
    """The parts of the metadata that change."""

    config: dict[str, Any]
    inputs: Inputs
    release: str = ""
    numbers: dict[str, float | None] = {}


def migrate(tree: Tree) -> Tree:
    """Convert version 14 metadata to version 15."""
    old = decode_tree(tree, Meta)
    config = settings_14.migrate(old.config)
    if settings_14.is_run(config):
        config["data"] = _infer_data_settings(config["data"], old.inputs)
    if old.inputs.transforms.get("log"):
        transforms = {**old.inputs.transforms, "pools_linear_targets": True}
        tree = {**tree, "inputs": {**tree["inputs"], "transforms": transforms}}
    tree = grids_14.add_by_position(reading_plans.mark_checkpoint(tree))
    return grids_14.add_tile_margin({**_infer_facts(old), **tree, "version": 15, "config": config})


def _infer_facts(old: Meta) -> Tree:
    """Return the facts that only the writer's release shows."""
    facts: dict[str, bool] = {}
    if old.release in ("0.3.0", "0.4.0"):  # their users wrote the template into the prompt
        facts["uses_chat_template"] = False
    if old.numbers or old.release.startswith(("0.2.", "0.3.", "0.4.", "0.5.")):  # 0.1.0 has numbers
        facts["has_uncorrected_updates"] = True
    if settings_14.is_run(old.config) and old.config["data"]["train"] == "":  # a custom loop
        facts["has_automatic_windows"] = False
    return facts


def _infer_data_settings(stored: Tree, inputs: Inputs) -> Tree:
    """Return [data] with the choices that only the input specification shows."""
    data = dict(stored)
    is_permuted = any(field.permutation for field in (*inputs.features, *inputs.target.fields))
    if data.get("named_axes") == "transposed" and not is_permuted:
        data["named_axes"] = False  # up to 0.7.0, transposed fields were not corrected

    # Up to 0.3.0, masks and integers were normalized, and a lone std had a single mean.
    has_only_std = "std" in data and "mean" not in data
    for field in inputs.features:
        if (inputs.apart and not field.dtype) or (
            has_only_std and len(field.std) < len(field.mean)
        ):
            data.setdefault("legacy_inputs", True)

    if any(map(_has_standardized_categories, inputs.features)):  # up to 0.5.0
        data.setdefault("standardize_one_hot", True)
    return data


def _has_standardized_categories(field: Field) -> bool:
    """Return whether a column like "soil=clay" has the mean and std of zeros and ones."""
    if not len(field.columns) == len(field.mean) == len(field.std):
        return False
    return any(
        "=" in column and math.isclose(std**2, mean * (1 - mean), rel_tol=1e-5)
        for column, mean, std in zip(field.columns, field.mean, field.std, strict=True)
        if mean is not None and std is not None
    )
