"""Fine-tuning on new samples, which are encoded and normalized like the original training data."""

from __future__ import annotations

import math
from collections.abc import Container
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from mpidl import checkpoint as ckpt
from mpidl.api.inputs.labeled import expects_axes
from mpidl.api.inputs.samples import SampleOptions
from mpidl.api.inputs.storing import SampleStorage
from mpidl.api.saved import look_at
from mpidl.api.settings import Tree, drop_checksums, merge_settings
from mpidl.api.trained import coding_of
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.settings import reject_hand_built
from mpidl.comm.context import Context
from mpidl.data.schema.field import Field, Statistics
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import DataError
from mpidl.files.decoding import decode_tree
from mpidl.task import FieldSpec, InputSpec


class Earlier:
    """The earlier run whose model a new run fine-tunes.

    Args:
        path: The earlier run's folder, or one of its checkpoints.
    """

    def __init__(self, path: Path, context: Context) -> None:
        with context.fail_together(f"looking into {path}"):
            self._file = ckpt.find(path)
            with open_checkpoint(self._file) as checkpoint:
                meta = read_meta(checkpoint, self._file)
            reject_hand_built(meta, self._file)
            self.spec = decode_tree(meta.inputs, InputSpec)
            self._settings = look_at(self._file).settings

    def wish(self, wish: SampleOptions) -> SampleOptions:
        """Return sample options that use the columns and classes of the earlier model."""
        known: dict[str, Any] = {
            name: field.reference or {} for field in self.spec.features for name in field.columns
        }
        coding = coding_of(self.spec) if self.spec.target.fields else None
        missing = wish.missing or bool(self.spec.missing)
        integers = any(field.dtype for field in self.spec.features)
        wish = replace(wish, uses_axes=expects_axes(self.spec, self._settings.get("defaults")))
        return replace(wish, coding=coding, known=known or None, missing=missing, integers=integers)

    def storage(self, storage: SampleStorage) -> SampleStorage:
        """Return storage options that keep the normalization of the earlier model."""
        kept = [
            (field.name, field.mean, field.std)
            for field in (*self.spec.features, *self.spec.target.fields)
        ]
        return replace(storage, amend=self._amend, purpose=repr(kept))

    def _amend(self, manifest: Manifest) -> Manifest:
        fields = {
            name: _normalized_as(field, known) if (known := self._find(name, field)) else field
            for name, field in manifest.fields.items()
        }
        return msgspec.structs.replace(manifest, fields=fields)

    def _find(self, name: str, field: Field) -> FieldSpec | None:
        """Return the model's spec of a field, matched by name or as the only field of its role."""
        known = self.spec.features if field.role == "feature" else self.spec.target.fields
        matches = [spec for spec in known if spec.name == name]
        return next(iter(matches or (known if len(known) == 1 else ())), None)

    def settings(self, given: Tree, fields: Container[str]) -> Tree:
        """Return the settings of the earlier run, overridden by `given`.

        Args:
            fields: Field names of the new data. Feature or label selections that name other fields
                are dropped.
        """
        tree = merge_settings(self._settings)
        for role in ("feature", "label"):
            names = tree["data"].get(role, [])
            if not all(name in fields for name in ([names] if isinstance(names, str) else names)):
                del tree["data"][role]
        arguments = "train_args", "validation_args", "test_args"
        for key in ("source", "order", "generated", "legacy_seeds", *arguments):
            tree["data"].pop(key, None)
        drop_checksums(tree, {"train", "validation", "test", *given.get("data", ())})
        for limit in ("max_steps", "output"):
            tree["train"].pop(limit, None)
        if "epochs" in given.get("train", {}):
            tree["train"].pop("steps", None)
        if "micro_batches" in given.get("train", {}):
            tree["train"].pop("round_micro_batches", None)
        elif "micro_batches" in tree["train"]:
            tree["train"].setdefault("round_micro_batches", False)
        tree = merge_settings(tree, given)
        tree["model"]["weights"] = str(self._file.absolute())
        return tree


def _normalized_as(field: Field, spec: FieldSpec) -> Field:
    """Return `field` with the mean and standard deviation that the earlier model used.

    Raises:
        DataError: The new samples have a different shape.
    """
    if field.shape != spec.shape:
        raise DataError(
            f"the samples have shape {field.shape}, but the model expects {spec.shape}",
            where="x" if field.role == "feature" else "y",
            remedy="give samples of that shape, or train a new model: mpidl.fit",
            agreed=True,
        )
    if field.statistics is None:
        return field
    spec = spec.without_log()
    center = spec.center or spec.mean
    means = center if len(center) > 1 else ()
    stds = spec.std if len(spec.std) > 1 else ()
    statistics = Statistics.with_checksum(
        math.fsum(center) / len(center), math.fsum(spec.std) / len(spec.std), means, stds
    )
    return msgspec.structs.replace(
        field, statistics=statistics, missing=spec.missing or field.missing
    )
