"""Reads the modules that a sentence-transformers model applies around its encoder."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.base.files.weight_index import read_json_config
from mpidl.errors import ConfigError

MODULES = "modules.json"
# The key in a pooling configuration -> the mode, in the order in which modes are concatenated
_POOLING_KEYS = {
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}
_EMBEDDING = "sentence_embedding"
_PLAIN_TEXT = {"text": {"method": "forward", "method_output_name": "last_hidden_state"}}
_ACTIVATIONS = ("Identity", "Tanh", "ReLU", "GELU", "Sigmoid")


class _ModuleEntry(msgspec.Struct):
    path: str
    type: str


class _EncoderSettings(msgspec.Struct):
    max_seq_length: int | None = None
    do_lower_case: bool = False
    transformer_task: str = "feature-extraction"
    processing_kwargs: dict[str, Any] | None = None
    modality_config: dict[str, Any] | None = None


class _SentenceSettings(msgspec.Struct):
    model_type: str = "SentenceTransformer"
    prompts: dict[str, str | None] = {}
    default_prompt_name: str | None = None
    truncate_dim: int | None = None


class EmbeddingStage(msgspec.Struct):
    """A module after the pooling: a dense layer if `folder` is set, or else L2 normalization."""

    folder: str = ""
    activation_function: str = "Tanh"
    use_residual: bool = False
    module_input_name: str = _EMBEDDING
    module_output_name: str | None = None


@dataclass(frozen=True)
class EmbeddingRecipe:
    """How a text becomes an embedding.

    Attributes:
        pooling: The pooling modes, whose results are concatenated.
        prefix: The default prompt, which precedes every text.
        dimensions: The number of leading dimensions to keep; None keeps all.
    """

    pooling: tuple[str, ...]
    stages: tuple[EmbeddingStage, ...] = ()
    max_length: int | None = None
    lowercase: bool = False
    prefix: str = ""
    dimensions: int | None = None


def read_recipe(folder: Path) -> EmbeddingRecipe:
    """Read the modules.json of a sentence-transformers model, and the files that it names.

    Raises:
        ConfigError: The model has a module or a setting that is not supported.
    """
    try:
        return _read_recipe(folder)
    except ValueError as error:  # includes the errors of msgspec
        raise ConfigError(
            f"this sentence-transformers model is not supported: {error}",
            file=folder / MODULES,
            remedy="call sentence-transformers from the predict_step of a module (net.py:Net), or "
            "pool the outputs of the encoder alone with --pooling",
        ) from error


def _read_recipe(folder: Path) -> EmbeddingRecipe:
    entries = decode_tree(read_json_config(folder / MODULES, list), list[_ModuleEntry])
    kinds = [_class_name(entry.type, "sentence_transformers") for entry in entries]
    if kinds[:2] != ["Transformer", "Pooling"] or not {*kinds[2:]} <= {"Dense", "Normalize"}:
        raise ValueError(f"expected Transformer, Pooling, then Dense or Normalize, got {kinds}")
    if entries[0].path or not all(entry.path.replace("_", "").isalnum() for entry in entries[1:]):
        raise ValueError("the encoder must be in the model's folder, and the rest in subfolders")
    files = sorted(folder.glob("sentence_*_config.json"))
    encoder = decode_tree(read_json_config(files[0]) if files else {}, _EncoderSettings)
    settings = read_json_config(folder / "config_sentence_transformers.json")
    model = decode_tree(settings, _SentenceSettings)
    is_plain = encoder.transformer_task == "feature-extraction" and not encoder.processing_kwargs
    if not is_plain or model.model_type != "SentenceTransformer":
        raise ValueError("expected a SentenceTransformer with a plain text encoder")
    if encoder.modality_config not in (None, _PLAIN_TEXT):  # such as a chat template
        raise ValueError(f"expected plain text, got modality_config = {encoder.modality_config}")
    prefix = model.prompts.get(model.default_prompt_name or "") or ""
    pooling = _read_pooling(folder / entries[1].path / "config.json", has_prompt=bool(prefix))
    pairs = zip(entries[2:], kinds[2:], strict=True)
    stages = tuple(_read_stage(folder / entry.path, kind) for entry, kind in pairs)
    length, lowercase = encoder.max_seq_length, encoder.do_lower_case
    return EmbeddingRecipe(pooling, stages, length, lowercase, prefix, model.truncate_dim)


def _class_name(path: str, package: str) -> str:
    """Return the last part of a dotted name in `package`, and any other name unchanged."""
    return path.rpartition(".")[2] if path.startswith(f"{package}.") else path


def _read_pooling(file: Path, *, has_prompt: bool) -> tuple[str, ...]:
    if not (config := read_json_config(file)):
        raise ValueError(f"{file} is missing")
    if has_prompt and not config.get("include_prompt", True):
        raise ValueError("its pooling excludes the default prompt")
    former = [mode for key, mode in _POOLING_KEYS.items() if config.get(key)]
    chosen = decode_tree(config.get("pooling_mode") or former or "mean", str | list[str])
    modes = (chosen,) if isinstance(chosen, str) else tuple(chosen)
    if not {*modes} <= {*_POOLING_KEYS.values()}:
        raise ValueError(f"unknown pooling mode in {modes}")
    return modes


def _read_stage(folder: Path, kind: str) -> EmbeddingStage:
    config = read_json_config(folder / "config.json")
    if kind == "Dense" and not config:
        raise ValueError(f"{folder / 'config.json'} is missing")
    location = str(folder) if kind == "Dense" else ""
    stage = decode_tree(config | {"folder": location}, EmbeddingStage)
    stage.activation_function = _class_name(stage.activation_function, "torch.nn")
    names = {stage.module_input_name, stage.module_output_name or _EMBEDDING}
    if stage.use_residual or names != {_EMBEDDING} or stage.activation_function not in _ACTIVATIONS:
        raise ValueError(f"the module {folder.name} has the settings {config}")
    return stage
