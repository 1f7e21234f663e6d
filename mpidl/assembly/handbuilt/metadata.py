"""The checkpoint metadata of a hand-built model, for `save_model` and for fleet loops."""

from __future__ import annotations

from dataclasses import replace as replace_code
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from mpidl.assembly.conventions import note_probabilities
from mpidl.assembly.handbuilt import fields
from mpidl.assembly.handbuilt.disclosure import add_summaries, disclose_custom_layers
from mpidl.assembly.handbuilt.layers import describe_network, find_layer_difference
from mpidl.assembly.handbuilt.normalization import Normalization
from mpidl.assembly.model_source import name_model
from mpidl.base.log import logger
from mpidl.base.usercode.allowed import find_code
from mpidl.base.usercode.code import explain
from mpidl.base.usercode.copies import write_copies
from mpidl.base.usercode.execution import public_name
from mpidl.checkpoint.file.format import (
    Meta,
    read_input_spec,
)
from mpidl.checkpoint.file.network import StoredNetwork
from mpidl.config.inputs import run_directory
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn import LOSSES, Layer, Loss, Model
from mpidl.task import TASKS, FieldSpec, InputSpec
from mpidl.task.rounding import differs_only_by_rounding, keep_constants_unscaled


def name_loss(loss: Loss | None) -> dict[str, object]:
    """Return the `[loss]` section of a built-in loss; otherwise nothing."""
    for name in LOSSES:
        if loss is not None and LOSSES[name] is type(loss):
            return {"name": name, **msgspec.to_builtins(loss.options)}
    return {}


def check_normalization(normalization: Normalization | None, model: Model) -> None:
    """Reject a normalization that was made for a model of other shapes."""
    if normalization is None:
        return
    if not isinstance(normalization, Normalization):
        raise ConfigError(
            f"normalization must be a Normalization, got a {type(normalization).__name__}",
            option="normalization",
            remedy='pass mpidl.Normalization(model, {"x": (mean, std)}, {"y": (mean, std)})',
        )
    if normalization._units.model.ends != model.ends:
        what = "the normalization belongs to a model with other input or output shapes"
        raise ShapeError(what, option="normalization", remedy="create one for this model")


class ModelDescriber:
    """Adds the layers, dtype, fields and normalization of a model to checkpoints."""

    def __init__(
        self, model: Model, loss: Loss | None, normalization: Normalization | None
    ) -> None:
        self.model = model
        self.loss = loss
        self.normalization = normalization
        # Each source is read once, because its file may be edited while the job runs.
        self._sources: dict[tuple[type[Layer], Path], tuple[str, str] | None] = {}

    def _describe_fields(self) -> InputSpec:
        model = self.model
        if self.normalization is None:
            inputs = fields.read_given_fields("x", model.input_shape, {})
            targets = fields.read_given_fields("y", model.output_shape, {})
            spec = fields.join_fields(model, inputs, targets)
        else:
            spec = self.normalization._units.spec
        if spec.task == "regression" and getattr(self.loss, "targets", "") == "classes":
            label = FieldSpec(spec.target.fields[0].name, spec.target.shape[:-1])
            return fields.with_classes(spec, label, model.output_shape)
        return spec

    def complete(self, meta: Meta, path: Path) -> Meta:
        """Return the metadata for the file `path`, and copy the source of the user's layers.

        If `meta` has inputs, its settings already describe the model.
        """
        network = add_summaries(self.model, describe_network(self.model))
        disclose_custom_layers(self.model, network)
        network = replace(
            network, is_named=bool(meta.inputs), has_normalization=self.normalization is not None
        )
        if network.problem or network.is_named:
            return replace(meta, network=network)
        spec = self._describe_fields()
        config = dict(meta.config)
        if self.model.parameters.dtype == np.float64:
            config["train"] = config["train"] | {"precision": "float64"}
        if (loss := name_loss(self.loss)).get("name") in TASKS[spec.task].losses:
            config["loss"] = loss
        if self.normalization is not None and (task := self.normalization._units.task).spec is spec:
            config["task"] = {"name": spec.task, **msgspec.to_builtins(task.options)}
        network = self._with_sources(network, run_directory(path) / "code")
        inputs = msgspec.to_builtins(note_probabilities(spec, self.model))
        return replace(meta, config=config, inputs=inputs, network=network)

    def _with_sources(self, network: StoredNetwork, folder: Path) -> StoredNetwork:
        layers = []
        for layer, stored in zip(self.model.walk(), network.layers, strict=True):
            key = type(layer), folder
            if stored.is_custom and key not in self._sources:
                self._sources[key] = None
                try:
                    self._sources[key] = _copy_source(*key)
                except Exception as error:
                    logger.notice(
                        f"the source of {stored.class_name} is not saved, so load_model needs "
                        f"that class: {explain(error)}"
                    )
            layers.append(replace(stored, code=self._sources.get(key)))
        return replace(network, layers=tuple(layers))

    def find_difference(self, meta: Meta, file: str) -> str:
        """Describe the first difference between the model and a checkpoint; "" if there is none."""
        if meta.network is None:
            return ""
        if difference := find_layer_difference(describe_network(self.model), meta.network):
            return difference
        saved_dtype = meta.config["train"].get("precision")
        if (
            meta.inputs
            and meta.is_hand_built
            and (dtype := self.model.parameters.dtype.name) != saved_dtype
        ):
            return f"dtype is {dtype} in the model, but {saved_dtype} in the file"
        if not meta.inputs or not meta.network.has_normalization:
            return ""
        if self.normalization is None:
            return "the file has a normalization, but this optimizer has none"
        specs = self._describe_fields(), read_input_spec(meta, file)
        ours, theirs = ((*spec.features, *spec.target.fields) for spec in specs)
        # A stored model may rely on the amplified last digits of a nearly constant input.
        is_amplified = keep_constants_unscaled(specs[1]) != specs[1]
        for field, saved in zip(ours, theirs, strict=False):
            if field.log != saved.log:
                return f"the field {field.name!r} has another log scale in the file's normalization"
            is_rounding = field.name == saved.name and differs_only_by_rounding(field, saved)
            if is_rounding and not is_amplified:
                continue
            for key in ("name", "mean", "std"):
                if getattr(field, key) != getattr(saved, key):
                    return f"the field {field.name!r} has another {key} in the file's normalization"
        return ""


def _copy_source(kind: type[Layer], folder: Path) -> tuple[str, str]:
    """Keep the source of a user's class in `folder`, and return its reference and checksum."""
    module = public_name(kind.__module__)
    if "." in module and kind.__qualname__.isidentifier():  # it may have relative imports
        name = f"{module}:{kind.__name__}"
    else:
        name = name_model(kind, folder)
    code = find_code(name, "", "layers")
    copy = code.path
    if copy.parent.resolve() != folder.resolve():  # the name must not be that of a user's file
        copy = copy.with_stem(f"{copy.stem}-{code.sha256[:12]}")
    folder.mkdir(parents=True, exist_ok=True)
    write_copies(replace_code(code, path=copy), folder)
    return name, code.sha256
