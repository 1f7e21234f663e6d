"""Loads a transformers model from its folder, and computes its predictions."""

from __future__ import annotations

import inspect
import re
import sys
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.base.files.weight_index import read_json_config
from mpidl.errors import ConfigError
from mpidl.models.pretrained.embedding import EmbeddingHead
from mpidl.models.pretrained.folder import (
    ADAPTER,
    CONFIG,
    LABELS,
    ModelFolder,
    loading,
    remote_code_error,
    unsupported_model,
)
from mpidl.models.pretrained.packing import packing, supports_packing
from mpidl.models.pretrained.positions import (
    find_rotary_switch,
    find_scaled_length,
    scaling_by_length,
    separate_long_rows,
)
from mpidl.models.pretrained.processor import IGNORED, IMAGE_FILES, ModelKind, Processor
from mpidl.models.pretrained.sentence import MODULES, EmbeddingRecipe, read_recipe

_CLASSIFIERS = ("ForSequenceClassification", "ForImageClassification")
_ENCODERS = ("Model", "ForMaskedLM", "ForPreTraining", "ForMaskedImageModeling")
_ADAPTER_TASKS = {  # the task_type of PEFT -> the end of an architecture's name
    "SEQ_CLS": "ForSequenceClassification",
    "CAUSAL_LM": "ForCausalLM",
    "FEATURE_EXTRACTION": "Model",
    "TOKEN_CLS": "ForTokenClassification",
    "QUESTION_ANS": "ForQuestionAnswering",
}
_LAST_LAYER = re.compile(r"(classifier|classification_head|score)(\.out_proj|\.\d+)?\.weight")


def find_model_kind(architecture: str, config: Mapping[str, Any]) -> ModelKind | None:
    """Return what a transformers class computes, or None if mpidl does not implement its task."""
    if any(name in architecture for name in _CLASSIFIERS):
        return "classification"
    if architecture.endswith(("ForCausalLM", "LMHeadModel", "ForConditionalGeneration", "MTModel")):
        return "seq2seq" if config.get("is_encoder_decoder") else "causal"
    return "embedding" if not architecture or architecture.endswith(_ENCODERS) else None


def load_transformer(
    folder: ModelFolder,
    kind: ModelKind,
    dtype: str = "auto",
    *,
    strict: bool = False,
    replaced: Collection[str] = (),
    new_head: bool = False,
    **overrides: Any,
) -> Any:
    """Load a transformers model, or a `PeftModel` for the folder of an adapter.

    Args:
        dtype: The name of a PyTorch dtype; "auto" keeps the stored dtype.
        strict: Raise an error if the folder lacks weights, instead of initializing them randomly.
        replaced: The tensors that an adapter supplies, which the folder may lack.
        new_head: The folder may lack the pooler and the layers after the backbone.
        overrides: Arguments of `from_pretrained`, such as `num_labels`.

    Raises:
        ConfigError: The model cannot be loaded.
        SecurityError: It needs remote code that the user has not allowed.
    """
    if folder.base is not None:
        return _load_adapted(folder, folder.base, kind, dtype)
    transformers = load_extra("transformers", "a Hugging Face model")
    check_model_support(folder, kind)
    options = {
        "dtype": dtype if dtype == "auto" else getattr(torch, dtype),
        "trust_remote_code": folder.trust_remote_code,
        "use_safetensors": None if folder.allow_pickle else True,
        "output_loading_info": True,
    }
    with loading("the model", folder.name), _quiet(transformers):
        auto = getattr(transformers, find_auto_class(folder, kind))
        model, report = auto.from_pretrained(folder.path, **options, **overrides)
    if getattr(config := model.config.get_text_config(), "output_router_logits", False):
        config.output_router_logits = False  # `generate` fails in the router's loss
    missing = sorted({*report["missing_keys"]} - {*replaced})
    if kind == "embedding" and any(name.startswith("pooler.") for name in missing):
        model.pooler = None  # its outputs would be random
        missing = [name for name in missing if not name.startswith("pooler.")]
    if new_head:
        missing += [name for name, *_ in report["mismatched_keys"]]
        backbone = [name for name in missing if name.startswith(f"{model.base_model_prefix}.")]
        missing = [name for name in backbone if ".pooler." not in name]
    if strict and missing:
        raise ConfigError(
            f"the weights lack {len(missing)} tensor(s) of the model, such as {missing[0]}",
            file=folder.name,
            remedy=f"check that {CONFIG} belongs to these weights, or fine-tune the model first",
        )
    return model


def _load_adapted(folder: ModelFolder, base: ModelFolder, kind: ModelKind, dtype: str) -> Any:
    """Return the `PeftModel` of an adapter. A classifier's head gets the size that it has there."""
    peft, head = load_extra("peft", "loading an adapter"), dict[str, Any]()
    with loading("the adapter", folder.name):
        tensors = peft.load_peft_weights(str(folder.path), device="cpu")
    shapes = {name.removeprefix("base_model.model."): tensors[name].shape for name in tensors}
    if kind == "classification" and (last := list(filter(_LAST_LAYER.fullmatch, shapes))):
        labels = dict(enumerate(read_json_config(folder.path / LABELS, list)))
        head = {"id2label": labels} if labels else {"num_labels": shapes[max(last)][0]}
        head["ignore_mismatched_sizes"] = True
    model = load_transformer(base, kind, dtype, strict=True, replaced=shapes, **head)
    with loading("the adapter", folder.name), warnings.catch_warnings():
        warnings.filterwarnings("error", ".*missing adapter keys")  # it would have no effect
        return peft.PeftModel.from_pretrained(model, str(folder.path), torch_device="cpu")


def check_model_support(folder: ModelFolder, kind: ModelKind) -> None:
    """Reject a model that needs remote code without consent, or has another task or input."""
    transformers = load_extra("transformers", "a Hugging Face model")
    if _needs_code(folder.config, transformers):
        if not folder.trust_remote_code:
            raise remote_code_error(folder.name)
        return
    architecture = _architecture(folder.config)
    with loading("the model", folder.name):
        takes = getattr(getattr(transformers, architecture, None), "main_input_name", "input_ids")
    if takes != "input_ids" and (takes != "pixel_values" or kind == "seq2seq"):
        raise unsupported_model(folder.name, f"{architecture}, which takes {takes},")


def _needs_code(config: Mapping[str, Any], transformers: Any) -> bool:
    """Return whether a configuration names classes or kernels that transformers does not have."""
    kernels = [value for key, value in config.items() if key.endswith("_implementation")]
    is_unknown = not hasattr(transformers, _architecture(config) or "PreTrainedModel")
    return "/" in str(kernels) or (bool(config.get("auto_map")) and is_unknown)


def _trained_architecture(folder: ModelFolder) -> str:
    """Return the architecture of a model; for an adapter, the one with which it was trained."""
    adapter = read_json_config(folder.path / ADAPTER)
    mapping = adapter.get("auto_mapping")
    named = mapping.get("base_model_class") if isinstance(mapping, dict) else None
    task = _ADAPTER_TASKS.get(str(adapter.get("task_type")))
    return str(task or named or _architecture(folder.config))


def _architecture(config: Mapping[str, Any]) -> str:
    names = config.get("architectures")
    return str(names[0]) if names and isinstance(names, list) else ""


def _is_only_multimodal(config: Mapping[str, Any]) -> bool:
    """Return whether transformers lists a decoder, such as Mistral 3, only as a model of images."""
    auto = load_extra("transformers.models.auto.modeling_auto", "a Hugging Face model")
    model_type = str(config.get("model_type"))
    return (
        model_type in auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
        and model_type not in auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
        and "AutoModelForCausalLM" not in str(config.get("auto_map"))
    )


def find_auto_class(folder: ModelFolder, kind: ModelKind) -> str:
    """Return the name of the class of transformers that loads a model for a task."""
    if kind == "causal" and _is_only_multimodal(folder.config):
        return "AutoModelForImageTextToText"
    has_images = any((folder.path / name).is_file() for name in IMAGE_FILES)
    is_half = _architecture(folder.config).endswith("EncoderModel")  # such as T5's
    has_decoder = is_half or folder.config.get("is_encoder_decoder")
    return {
        "causal": "AutoModelForCausalLM",
        "seq2seq": "AutoModelForSeq2SeqLM",
        "classification": f"AutoModel{_CLASSIFIERS[has_images]}",
        "embedding": "AutoModelForTextEncoding" if has_decoder else "AutoModel",
    }[kind]


@contextmanager
def _quiet(transformers: Any) -> Iterator[None]:
    """Hide the progress bar and the load report, which every rank would print."""
    logging = transformers.utils.logging
    level, has_bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if has_bars:
            logging.enable_progress_bar()


def unwrap_adapter(model: Any) -> Any:
    """Return the transformers model inside a `PeftModel`, and any other model unchanged."""
    peft = sys.modules.get("peft")
    return model.get_base_model() if peft and isinstance(model, peft.PeftModel) else model


def find_other_layers(model: Any) -> list[str]:
    """Return a model's types of layers that are not plain attention, which may show only late."""
    types = getattr(model.config.get_text_config(), "layer_types", None) or ()
    return sorted({*types} - {"full_attention", "sliding_attention", "chunked_attention"})


def has_dynamic_positions(model: Any) -> bool:
    """Return whether a model's rotary embedding depends on the longest sequence of a pass."""
    return find_rotary_switch(model) < sys.maxsize


def has_experts(model: Any) -> bool:
    """Return whether a model has mixture-of-experts layers."""
    names = {type(module).__name__.lower() for module in model.modules()}
    return any(name.endswith(("experts", "moe", "moeblock")) for name in names)


def find_logit_error(actual: NDArray[Any], expected: NDArray[Any], *, is_exact: bool) -> float:
    """Return the relative error of several rows of logits, or 0 if rounding can explain it.

    Args:
        is_exact: They were computed in float32 on a CPU, and not in 16 bits or with TF32.
    """
    is_finite = np.isfinite(expected)  # a model may mask tokens
    actual, expected = (np.where(is_finite, logits, 0) for logits in (actual, expected))
    errors = np.sort((actual - expected).std(1) / expected.std(1).clip(1e-30))
    # Coarse rounding can select another expert for a token, which changes that row a lot.
    error, tolerance = (errors[-1], 1e-3) if is_exact else (errors[1], 0.1)
    return 0.0 if error <= tolerance else float(error)


class PretrainedModule(torch.nn.Module):  # type: ignore[misc]
    """A transformers model with its processor.

    Args:
        head: Computes the embedding from the outputs of an encoder.
    """

    def __init__(self, model: Any, processor: Processor, head: EmbeddingHead | None = None) -> None:
        super().__init__()
        self.model, self.processor, self.head = model, processor, head

    @property
    def class_names(self) -> list[str]:
        """The names of a classifier's classes; empty for other models and for regression."""
        config = self.model.config
        if self.processor.kind != "classification" or config.problem_type == "regression":
            return []
        names = [str(config.id2label[index]) for index in range(config.num_labels)]
        return names if len(names) > 1 else []

    @property
    def is_multilabel(self) -> bool:
        """Return whether a record can have several classes."""
        return bool(self.model.config.problem_type == "multi_label_classification")

    @property
    def supports_padding(self) -> bool:
        """Whether padding a record on the right leaves its outputs unchanged."""
        if self.processor.takes == "image" or self.processor.kind == "causal":
            return True
        model = unwrap_adapter(self.model)
        # These classifiers read the last position, or find the last token by the padding token.
        config = model.config.get_text_config()
        reads_end = getattr(config, "summary_type", "") == "last" or (
            hasattr(model, "score") and getattr(config, "pad_token_id", None) is None
        )
        return "attention_mask" in inspect.signature(model.forward).parameters and not reads_end

    @property
    def packs_texts(self) -> bool:
        """Whether `predict_inputs` removes the padding of a batch."""
        return supports_packing(self.model)

    def run_model(self, inputs: Mapping[str, Any], **options: Any) -> Any:
        """Return the outputs of the transformers model for a batch without labels."""
        inputs = dict(inputs)
        if "pixel_values" in inputs:
            inputs["pixel_values"] = inputs["pixel_values"].to(self.model.dtype)
        if "token_type_ids" not in inspect.signature(unwrap_adapter(self.model).forward).parameters:
            inputs.pop("token_type_ids", None)
        return self.model(**inputs, **options, return_dict=True)

    def predict_inputs(self, inputs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the predictions by name for a batch from `Processor.collate`."""
        kind, inputs = self.processor.kind, dict(inputs)
        if kind == "seq2seq":
            what = "an encoder-decoder model has no predictions other than generated text"
            raise ConfigError(what, remedy="use 'mpidl generate', or embed with --pooling")
        if kind == "causal":
            scores = [self._score(part) for part in separate_long_rows(self.model, inputs)]
            return {name: torch.cat([part[name] for part in scores]) for name in scores[0]}
        if self.packs_texts and not inputs["attention_mask"].all():
            with packing(self.model, inputs) as packed:
                outputs = self.run_model(packed)
        else:
            outputs = self.run_model(inputs)
        if self.head is not None:
            return {"embedding": self.head(outputs, inputs.get("attention_mask"))}
        logits = outputs.logits.float()
        return _classify(logits, self.class_names, is_multilabel=self.is_multilabel)

    def _score(self, inputs: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        labels = inputs.pop("labels")
        with scaling_by_length(self.model):
            return score_tokens(self.run_model(inputs, use_cache=False).logits, labels)


def score_tokens(logits: Any, labels: Any) -> dict[str, Any]:
    """Return each record's negative log-likelihood, summed over its labeled tokens."""
    logits = logits[:, -labels.shape[1] :]  # prompt tuning prepends virtual tokens
    losses = [
        torch.nn.functional.cross_entropy(scores[:-1].float(), targets[1:], reduction="sum")
        for scores, targets in zip(logits, labels, strict=True)
    ]
    return {"nll": torch.stack(losses), "tokens": (labels[:, 1:] != IGNORED).sum(1)}


def _classify(logits: Any, names: Sequence[str], *, is_multilabel: bool) -> dict[str, Any]:
    if not names:
        return {"value": logits.squeeze(1)}
    if is_multilabel:
        return {"probability": logits.sigmoid()}
    labels = logits.argmax(1)
    classes = [names[label] for label in labels.tolist()]
    return {"label": labels, "class": classes, "probability": logits.softmax(1)}


def find_folder_kind(folder: ModelFolder) -> ModelKind:
    """Return the task of a model from its files.

    Raises:
        ConfigError: mpidl does not implement that task.
    """
    architecture = _trained_architecture(folder)
    kind = find_model_kind(architecture, folder.config)
    # A cross-encoder also has a modules.json.
    if kind != "classification" and (folder.find(MODULES) / MODULES).is_file():
        return "embedding"
    if kind is None:
        raise unsupported_model(folder.name, f"the architecture {architecture}")
    return kind


def load_pretrained(
    folder: ModelFolder,
    *,
    pooling: str = "",
    modality: str = "",
    dtype: str = "auto",
    truncate: bool = False,
    tokenizer: Any = None,
) -> PretrainedModule:
    """Load a model with its processor for inference. Its configuration determines the task.

    Args:
        pooling: Compute embeddings with this pooling mode, whatever the model was trained for.
        modality: "text" or "image", for a model that has an encoder for each.
        tokenizer: A tokenizer that replaces the model's.

    Raises:
        ConfigError: The model cannot be loaded, or its task is not supported.
    """
    kind: ModelKind = "embedding" if pooling else find_folder_kind(folder)
    recipe = EmbeddingRecipe((pooling,)) if pooling else None
    if not pooling and kind == "embedding" and (folder.find(MODULES) / MODULES).is_file():
        recipe = read_recipe(folder.find(MODULES))
    model = load_transformer(folder, kind, dtype, strict=True)
    if modality or (kind == "embedding" and "vision_config" in folder.config):
        _select_encoder(unwrap_adapter(model), modality, folder.name)
    is_text = model.main_input_name == "input_ids"
    settings: dict[str, Any] = {"truncate": truncate}
    if kind == "embedding":
        recipe = recipe or EmbeddingRecipe(("mean" if is_text and not modality else "pooler",))
        settings |= {"prefix": recipe.prefix, "lowercase": recipe.lowercase}
        settings["max_length"] = recipe.max_length or 0
    if tokenizer is not None and is_text:
        processor = Processor.for_tokenizer(model, kind, tokenizer, **settings)
    else:
        processor = Processor.for_model(model, kind, folder, **settings)
    if kind == "causal" and is_text and not truncate:  # truncated records keep their scores
        processor = processor.with_settings(max_length=find_scaled_length(model))
    head = EmbeddingHead(recipe, allow_pickle=folder.allow_pickle) if recipe else None
    return PretrainedModule(model, processor, head)


def _select_encoder(model: Any, modality: str, name: str) -> None:
    """Make a model such as CLIP compute only its projected text features or image features."""
    # SigLIP reads the last position of a text that is padded to a fixed length.
    is_padded = modality == "text" and "siglip" in model.config.model_type
    if is_padded or not hasattr(model, "get_text_features"):
        raise unsupported_model(name, f"{modality or 'an'} embedding by {type(model).__name__}")
    if not modality:
        what = "the model has a text encoder and an image encoder"
        remedy = "add --modality text or --modality image"
        raise ConfigError(what, file=name, option="--modality", remedy=remedy)
    model.forward = getattr(model, f"get_{modality}_features")
    model.main_input_name = "input_ids" if modality == "text" else "pixel_values"
