"""Fine-tuning on new samples, which are encoded and normalized like the original training data."""

from __future__ import annotations

from collections.abc import Container
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from mpidl import checkpoint as ckpt
from mpidl.api.inputs.labeled import expects_axes
from mpidl.api.inputs.named import coding_of
from mpidl.api.inputs.samples import SampleOptions
from mpidl.api.inputs.storing import SampleStorage
from mpidl.api.inputs.tuning import TuningReader
from mpidl.api.saved import look_at
from mpidl.api.settings import Tree, drop_checksums, merge_settings
from mpidl.base.files.decoding import decode_tree
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.settings import reject_hand_built
from mpidl.comm.context import Context
from mpidl.task import InputSpec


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

    def adapt(
        self,
        wish: SampleOptions,
        storage: SampleStorage,
        resources: ExitStack,
    ) -> tuple[SampleOptions, SampleStorage]:
        """Return options that keep the columns, the classes and the normalization of the model.

        Args:
            resources: Keeps the results of the function of --open.
        """
        spec = self.spec
        reader = TuningReader(spec, resources)
        known = {name: field.reference or {} for field in spec.features for name in field.columns}
        wish = replace(
            wish,
            coding=coding_of(spec) if spec.target.fields else None,
            known=known or None,
            missing=wish.missing or bool(spec.missing),
            integers=any(field.dtype for field in spec.features),
            uses_axes=expects_axes(spec),
            reader=reader.read,
            label_names=spec.target.columns,
        )
        kept = [(f.name, f.mean, f.std) for f in (*spec.features, *spec.target.fields)]
        purpose = f"{kept!r} with its plan"  # must not change: it names folders
        return wish, replace(storage, amend=reader.amend, purpose=purpose, weights=self._file)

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
        for key in ("source", "order", "generated", "legacy_seeds", "trust_held_out", *arguments):
            tree["data"].pop(key, None)
        drop_checksums(tree, {"train", "validation", "test", *given.get("data", ())})
        for limit in ("max_steps", "output"):
            tree["train"].pop(limit, None)
        if "epochs" in given.get("train", {}):
            tree["train"].pop("steps", None)
        if "micro_batches" in given.get("train", {}):
            tree["train"].pop("round_micro_batches", None)
        tree = merge_settings(tree, given)
        tree["model"]["weights"] = str(self._file.absolute())
        return tree
