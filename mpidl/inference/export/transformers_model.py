"""Writes a transformers model as `save_pretrained` does, with one block in memory at a time."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial, reduce
from pathlib import Path
from typing import Any

import torch
from transformers.core_model_loading import revert_weight_conversion
from transformers.dynamic_module_utils import custom_object_save

from mpidl.base.messages import list_names
from mpidl.errors import ConfigError
from mpidl.inference.export.completeness import refuse_incomplete
from mpidl.inference.export.shards import write_shards
from mpidl.inference.export.unloaded import ParameterReader

_BLOCK = re.compile(r".*?\.\d+\.")  # such as "model.layers.3."
_REMOTE = "transformers_modules."  # the package of remote code


def defer_merging(adapted: Any, reader: ParameterReader) -> tuple[Any, list[Any]]:
    """Remove the adapter layers from a `PeftModel`, without merging their weights yet.

    Returns:
        The base model, and the adapter layers whose `merge` must still be called.
    """
    from peft.tuners.tuners_utils import BaseTunerLayer

    def defer(layer: Any, *args: Any, **kwargs: Any) -> None:
        if not layer.merged:
            deferred.append(layer)
            reader.untie(layer.get_base_layer())  # an adapter does not apply to a tied copy

    if getattr(adapted, "is_quantized", False):
        what = "an adapter cannot be merged into quantized weights"
        remedy = "omit it to export the adapter, which also loads on the unquantized model"
        raise ConfigError(what, option="--merge", remedy=remedy)
    deferred: list[Any] = []
    layers = [layer for layer in adapted.modules() if isinstance(layer, BaseTunerLayer)]
    if not layers:
        what = f"an adapter of the type {adapted.active_peft_config.peft_type} cannot be merged"
        raise ConfigError(what, option="--merge", remedy="omit it to export the adapter")
    for layer in layers:
        layer.merge = partial(defer, layer)
    model = adapted.merge_and_unload()
    for layer in layers:
        del layer.merge
    return model, deferred


def _library_class(kind: type) -> Any:
    """Return the transformers architecture that a user's class extends, or else `kind` itself."""
    models = (k for k in kind.__mro__ if k.__module__.startswith(("transformers.models.", _REMOTE)))
    return next((k for k in models if not k.__name__.endswith(("PreTrainedModel", "Mixin"))), kind)


class ModelWriter:
    """Writes the weights and the configuration of a transformers model.

    Args:
        adapters: Adapter layers to merge into their base layers; see `defer_merging`.
        dtype: The dtype of floating-point parameters. If None, the widest that the model or an
            adapter has, which loses nothing.

    Raises:
        ConfigError: `from_pretrained` would not construct this model from its configuration.
    """

    def __init__(
        self, model: Any, reader: ParameterReader, adapters: Sequence[Any], dtype: Any
    ) -> None:
        self._model, self._reader = model, reader
        self._adapters: dict[int, list[Any]] = {}  # by the id of the parameter that they change
        for layer in adapters:
            for tensor in layer.get_base_layer().parameters():
                self._adapters.setdefault(id(tensor), []).append(layer)
        parameters = (tensor for part in (model, *adapters) for tensor in part.parameters())
        dtypes = {tensor.dtype for tensor in parameters if tensor.is_floating_point()}
        self.dtype = dtype or reduce(torch.promote_types, dtypes)
        self._class = _library_class(type(model))
        self._tensors = model.state_dict(keep_vars=True)
        with torch.device("meta"):
            reloaded = self._class(copy.deepcopy(model.config))
        self._check_architecture(reloaded.state_dict())
        self._drop_tied(reloaded.all_tied_weights_keys)

    def _check_architecture(self, expected: Mapping[str, Any]) -> None:
        shapes = {name: tensor.shape for name, tensor in expected.items()}
        if wrong := [n for n, t in self._tensors.items() if shapes.get(n) != t.shape]:
            raise ConfigError(
                f"the model differs from the {self._class.__name__} that its configuration "
                f"describes, in {list_names(wrong)}",
                remedy="update model.config where the module replaces these layers, or export to "
                "a .safetensors file with --names module",
            )
        if missing := [name for name in shapes if name not in self._tensors]:
            what = f"the model lacks {list_names(missing)}, which loading will initialize"
            refuse_incomplete(what, "export to a .safetensors file with --names module")

    def _drop_tied(self, tied: Mapping[str, str]) -> None:
        """Store tied weights once. If any have diverged, store all and disable the tying."""
        tensors, config = self._tensors, self._model.config
        if all(tensors.get(target) is tensors.get(source) for target, source in tied.items()):
            self._tensors = {name: tensor for name, tensor in tensors.items() if name not in tied}
        else:
            config.tie_word_embeddings = config.get_text_config().tie_word_embeddings = False

    def write(self, folder: Path, shard_bytes: int) -> int:
        """Write all files except the processor files, and return the number of shards."""
        model, blocks = self._model, dict[str, dict[str, Any]]()
        for name, tensor in self._tensors.items():
            block = _BLOCK.match(name)
            blocks.setdefault(block[0] if block else "", {})[name] = tensor
        planned: dict[str, Any] = {}
        for tensors in blocks.values():
            meta = {n: t.detach().to("meta", self._dtype_of(t)) for n, t in tensors.items()}
            planned |= revert_weight_conversion(model, meta)
        model.config.dtype, model.config.architectures = self.dtype, [self._class.__name__]
        if self._class.__module__.startswith(_REMOTE):
            custom_object_save(model, folder, config=model.config)
        model.config.save_pretrained(folder)
        if model.can_generate():  # `save_pretrained` rejects settings that many base models have
            model.generation_config.to_json_file(folder / "generation_config.json")
        values = (item for tensors in blocks.values() for item in self._read_block(tensors))
        return write_shards(folder, planned, values, shard_bytes)

    def _dtype_of(self, tensor: Any) -> Any:
        is_weight = isinstance(tensor, torch.nn.Parameter) and tensor.is_floating_point()
        return self.dtype if is_weight else tensor.dtype

    def _read_block(self, tensors: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        """Yield the tensors of a block, with the names and layouts of the model's original files.

        transformers renames, splits and fuses weights when it loads them, which is undone here.
        """
        values = {name: self._read(name, tensor) for name, tensor in tensors.items()}
        yield from revert_weight_conversion(self._model, values).items()

    def _read(self, name: str, tensor: Any) -> Any:
        if not (adapters := self._adapters.get(id(tensor))):
            stored = self._reader.read(tensor)
        else:
            parameters = (other for layer in adapters for other in layer.parameters())
            with self._reader.loaded(parameters, torch.float32), torch.no_grad():
                for layer in adapters:
                    layer.merged_adapters.clear()  # the bias is merged in a call of its own
                    layer.merge()
                    if not any(tensor is kept for kept in layer.get_base_layer().parameters()):
                        raise NotImplementedError(f"merging replaces the parameter {name}")
                stored = tensor.detach()
        values = stored.to(self._dtype_of(tensor))
        if values.dtype == torch.float16 and not values.isfinite().equal(stored.isfinite()):
            what = f"{name} has values that are too large for float16"
            raise ConfigError(what, option="--dtype", remedy="choose bfloat16 or float32")
        return values
