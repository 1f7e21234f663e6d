"""Modules that fine-tune a transformers model on a stored dataset, fully or with LoRA.

Checkpoints refer to these classes and to their arguments by name.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta

from mpidl import step
from mpidl.base.extras import load_extra
from mpidl.base.usercode.construction import construction_options
from mpidl.base.usercode.stored_models import stored_folder
from mpidl.errors import ConfigError, DataError, MpidlError, SecurityError
from mpidl.importers.common.image_decoding import ImageOptions
from mpidl.importers.records.template import INPUTS, show_content
from mpidl.models.pretrained.folder import ModelFolder, loading, open_folder, unsupported_model
from mpidl.models.pretrained.preview import describe_classes, describe_example, match_classes
from mpidl.models.pretrained.processor import (
    IGNORED,
    EncodedRecord,
    ModelKind,
    Processor,
    find_replaced_tokenizer,
)
from mpidl.options import NotNegative
from mpidl.storage import current_operation

torch = load_extra("torch", "fine-tuning a Hugging Face model")

from mpidl.adapter.memory import KEPT_IF_SHARDED, keep_memory  # noqa: E402
from mpidl.finetune.padding_free import (  # noqa: E402
    concatenate_records,
    separates_records,
    warn_once,
)
from mpidl.models.pretrained.model import (  # noqa: E402
    PretrainedModule,
    has_dynamic_positions,
    load_transformer,
)

Dtype = Literal["auto", "float32", "bfloat16", "float16"]
Labels = Annotated[list[str], Meta(min_length=2)]
Fields = dict[str, str | list[str]]
Terms = dict[str, tuple[Any, Any]]
LABEL = "label"
EXCERPT = 60  # characters of a record in an error message
_DEQUANTIZED = ("fp8", "mxfp4")  # transformers loads them as floats on some devices


@contextmanager
def opened_base(base: str) -> Iterator[ModelFolder]:
    """Open the model to fine-tune, for a `with` block that loads it.

    Pickles and remote code are always rejected: a stored setting cannot give the user's consent.
    """
    try:
        folder = open_folder(base)
        if folder.base is not None:
            what, remedy = "expected a whole model, got an adapter", "export its run with --merge"
            raise ConfigError(what, file=base, setting="model.base", remedy=remedy)
        yield folder
    except SecurityError as error:
        remedy = (
            "if you trust the model, load it in a custom module (docs/reference/fine-tuning.md), "
            "or convert its pickled weights with from_pretrained and save_pretrained"
        )
        raise error.replace(remedy=remedy) from None


def find_quantization(folder: ModelFolder) -> str:
    """Return the method with which the weights of a model are quantized, or ""."""
    config = folder.config.get("quantization_config")
    return str(config.get("quant_method") or "bitsandbytes") if isinstance(config, dict) else ""


def quantized_base_error(folder: ModelFolder) -> ConfigError:
    """Return the error for full fine-tuning of quantized weights, which would stay unchanged."""
    return ConfigError(
        f"full fine-tuning cannot train weights that are quantized ({find_quantization(folder)})",
        file=folder.name,
        setting="model.lora_rank",
        remedy="train LoRA adapters with 'mpidl init --lora 8' or model.lora_rank = 8, or name the "
        "unquantized model",
    )


def _require_base(base: str) -> None:
    """Check that a base of bitsandbytes is there: a checkpoint lacks its quantization state."""
    if stored_folder(base) is not None:
        raise ConfigError(
            "a run on quantized weights needs its base model, which has moved or changed",
            file=base,
            setting="model.base",
            remedy="restore the model under this name, for example with a symbolic link",
        )
    if construction_options().trains:
        warn_once(f"keep {base}: it is quantized, so the run cannot be loaded without it")


def encode_sample(
    processor: Processor, sample: Mapping[str, Any], fields: Mapping[str, str], where: str
) -> EncodedRecord:
    """Return the model inputs of a stored sample, or raise an error that names the sample.

    Args:
        fields: The stored name of each input, such as "text", if it differs.
    """
    record = {**sample, **{role: sample.get(name) for role, name in fields.items()}}
    try:
        return processor.encode_record(record)
    except MpidlError as error:
        if current_operation().encrypted_inputs:
            raise error.replace(where=where) from None
        where += f", id {sample['id']}" if "id" in sample else ""
        strings = [value for value in sample.values() if isinstance(value, str)]
        excerpt = f", which ends in {max(strings, key=len)[-EXCERPT:]!r}" if strings else ""
        raise error.replace(where=where + excerpt) from None


def describe_sample(
    processor: Processor,
    sample: Mapping[str, Any],
    fields: Mapping[str, str],
    classes: Sequence[str],
    base_classes: Sequence[str],
) -> str:
    """Describe the fields and tokens of a sample, and the classes of a trained head."""
    usual = {
        name: name for name in (*INPUTS, "image") if name in sample and name not in fields.values()
    }
    inputs = usual | dict(fields)
    used = ", ".join(f"{role}={{{name}}}" for role, name in inputs.items())
    ignored = ", ".join(name for name in sample if name not in ("id", *inputs.values()))
    lines = [f"fields used: {used}; ignored: {ignored or 'none'}"]
    if processor.takes == "text":
        encoded = encode_sample(processor, sample, fields, "the first sample")
        lines.append(
            describe_example(
                processor, encoded["input_ids"], encoded.get("labels", ()), show_content
            )
        )
    if base_classes:
        lines.append(describe_classes(classes, base_classes, show_content))
    return "\n  ".join(lines)


def read_head_classes(folder: ModelFolder, labels: Sequence[str]) -> list[str]:
    """Return the classes of a model's trained head, if it is kept for `labels`; else []."""
    names = folder.config.get("id2label") or {"0": "LABEL_0", "1": "LABEL_1"}
    has_head = "Classification" in str(folder.config.get("architectures"))
    if not has_head or len(names) != len(labels):
        return []
    return [str(names.get(str(index))) for index in range(len(names))]


def _reorder_head(model: Any, order: list[int]) -> None:
    """Permute the rows of a classifier's output layers."""
    if order == sorted(order):
        return
    for child in model.children():
        layers = [part for part in child.modules() if isinstance(part, torch.nn.Linear)]
        if child is not model.base_model and layers and layers[-1].out_features == len(order):
            for name, tensor in list(layers[-1].named_parameters()):
                setattr(layers[-1], name, torch.nn.Parameter(tensor.detach()[order]))


class FineTunedModule(PretrainedModule):
    """A pretrained model that encodes the samples of each batch with its own processor.

    Args:
        base: A folder, or "owner/model[@revision]" on the Hugging Face Hub.
        lora_rank: The rank of LoRA adapters on all linear layers. 0 trains all weights.
        lora_alpha: The adapters are scaled by lora_alpha / lora_rank. 0 means twice the rank.
        dtype: The dtype of the frozen weights with LoRA; "auto" keeps the stored dtype.
        max_length: The maximum number of tokens of a record. 0 means the model's limit.
        truncate: Truncate longer records instead of rejecting them.
        fields: The dataset field of each input, if its name differs, as in {text = "review"}.
            The key "template" lists the --template of the dataset, which batch jobs apply.
        labels: The class names of a classifier, in the order of the dataset's class indices.
        recompute: Gradient checkpointing: recompute each layer's activations in the backward pass.
    """

    KIND: ModelKind = "classification"
    takes_host_batch = True  # the processor would have to wait for copies from the GPU

    def __init__(  # noqa: PLR0913 (the arguments are the settings of [model])
        self,
        base: str,
        lora_rank: NotNegative = 0,
        lora_alpha: NotNegative = 0,
        dtype: Dtype = "auto",
        max_length: NotNegative = 0,
        truncate: bool = False,
        fields: Fields | None = None,
        labels: Labels | None = None,
        *,
        recompute: bool = False,
    ) -> None:
        if (labels is None) != (self.KIND == "causal"):
            what = "model.labels must be set for a classifier, and only for a classifier"
            raise ConfigError(what, setting="model.labels", remedy="run 'mpidl init --model'")
        with opened_base(base) as folder:
            dtype = dtype if lora_rank else "float32"
            trains_all = not lora_rank and construction_options().trains
            method = find_quantization(folder)
            if trains_all and method and method not in _DEQUANTIZED:
                raise quantized_base_error(folder)
            if method == "bitsandbytes":
                _require_base(base)
            model = load_transformer(folder, self.KIND, dtype, strict=True, **_head_options(labels))
            if trains_all and getattr(model, "is_quantized", False):
                raise quantized_base_error(folder)
            name, _, revision = base.partition("@") if not Path(base).is_dir() else (base, "", "")
            model.name_or_path = model.config.name_or_path = name
            _choose_padding(model)
            processor = Processor.for_model(
                model, self.KIND, folder, max_length, is_trained=True, truncate=truncate
            )
            known = read_head_classes(folder, labels or [])
            if order := match_classes(labels or [], known):
                _reorder_head(model, order)
        if recompute and model.supports_gradient_checkpointing:
            enable = getattr(model, "activation_checkpointing_enable", None)  # its newer name
            (enable or model.gradient_checkpointing_enable)({"use_reentrant": False})
        elif recompute:
            warn_once(f"model.recompute has no effect: {base} has no gradient checkpointing")
        if lora_rank:
            with loading("LoRA adapters for the model", base):
                model = _add_adapters(model, self.KIND, lora_rank, lora_alpha, revision)
        super().__init__(model, processor)
        self.pretrained_name = base
        self.recomputes = recompute
        self.fields = {role: name for role, name in (fields or {}).items() if isinstance(name, str)}
        self.template = tuple((fields or {}).get("template", ()))
        self.base_classes = tuple(known)
        configured = folder.config.get("text_config") or folder.config
        self.has_router_loss = bool(configured.get("output_router_logits"))
        if not self.supports_padding:
            raise unsupported_model(base, "training a classifier that cannot take padded sequences")

    def check_tokenizer(self) -> None:
        """Reject a tokenizer that replaces remote code, which only a stored run may keep using."""
        if self.processor.takes == "text":
            tokenizer = self.processor.tokenizer
            if error := find_replaced_tokenizer(tokenizer, Path(tokenizer.name_or_path)):
                raise error

    def run_model(self, inputs: Mapping[str, Any], **options: Any) -> Any:
        if self.recomputes and self.training and self.model.device.type == "cpu":
            # The nodes of the graph would fragment the freed activations, so that none is reused.
            keep_memory(KEPT_IF_SHARDED)
        return super().run_model(inputs, **options)

    def encode_records(self, batch: Mapping[str, Any]) -> list[EncodedRecord]:
        """Return the model inputs of each sample of a batch."""
        position, records = step.current(), []
        columns = {name: v.cpu() if torch.is_tensor(v) else v for name, v in batch.items()}
        for row, values in enumerate(zip(*columns.values(), strict=True)):
            number = position.samples[row] if row < len(position.samples) else row
            sample = dict(zip(columns, values, strict=True))
            where = f"sample {number} of the {position.split} data"
            records.append(encode_sample(self.processor, sample, self.fields, where))
        return records

    def encode_batch(self, batch: Mapping[str, Any]) -> dict[str, Any]:
        """Return the padded model inputs of a batch, on the model's device."""
        inputs = self.processor.collate(self.encode_records(batch))
        return {name: self._send(values) for name, values in inputs.items()}

    def describe_inputs(self, batch: Mapping[str, Any]) -> str:
        """Describe how the first sample of a batch reaches the model."""
        sample = {name: values[0] for name, values in batch.items()}
        return describe_sample(
            self.processor, sample, self.fields, self.class_names, self.base_classes
        )

    def _send(self, tensor: Any) -> Any:
        """Copy a tensor to the model's device without waiting for that device."""
        device = self.model.device
        if tensor.is_cpu and device.type != "cpu":
            tensor = tensor.pin_memory()
        return tensor.to(device, non_blocking=True)


class CausalLM(FineTunedModule):
    """Fine-tunes a causal language model on chats, or on prompts and completions.

    The loss is the mean cross-entropy over the answer tokens of the global batch. A router loss,
    if the model configures one, is computed for each micro-batch.

    Args:
        legacy_loss: Add no end token after plain text, and no router loss. Only stored runs set it.
            `FineTunedModule` describes the other arguments.
        padding_free: Concatenate the records of a micro-batch instead of padding them. The loss is
            the same.
    """

    KIND = "causal"

    def __init__(  # noqa: PLR0913 (the arguments are the settings of [model])
        self,
        base: str,
        lora_rank: NotNegative = 0,
        lora_alpha: NotNegative = 0,
        dtype: Dtype = "auto",
        max_length: NotNegative = 0,
        truncate: bool = False,
        fields: Fields | None = None,
        legacy_loss: bool = False,
        *,
        recompute: bool = False,
        padding_free: bool = False,
    ) -> None:
        super().__init__(
            base, lora_rank, lora_alpha, dtype, max_length, truncate, fields, recompute=recompute
        )
        self.padding_free = padding_free
        self.processor = self.processor.with_settings(marks_text=not legacy_loss)
        weight = getattr(self.model.config.get_text_config(), "router_aux_loss_coef", 0.0)
        self.router_weight = weight if self.has_router_loss and not legacy_loss else 0.0

    def training_step(self, batch: Mapping[str, Any]) -> tuple[Any, Any]:
        """Return the summed loss and the number of the tokens that it covers."""
        if not (self.padding_free and separates_records(self.model, self.pretrained_name)):
            return self._compute_loss(self.encode_batch(batch))
        # The router loss, and some rotary embeddings, depend on all records of a forward pass.
        is_joint = bool(self.router_weight) or has_dynamic_positions(self.model)
        terms = [
            self._compute_loss({name: self._send(values) for name, values in row.items()})
            for row in concatenate_records(self.encode_records(batch), in_one_row=is_joint)
        ]
        return sum(loss for loss, _ in terms), sum(count for _, count in terms)

    def _compute_loss(self, inputs: dict[str, Any]) -> tuple[Any, Any]:
        targets = torch.nn.functional.pad(inputs.pop("labels")[:, 1:], (0, 1), value=IGNORED)
        routing = {"output_router_logits": True} if self.router_weight else {}
        outputs = self.run_model(inputs, use_cache=False, **routing)
        count = (targets != IGNORED).sum()
        loss = _sum_loss(outputs.logits.flatten(0, 1), targets.flatten())
        if self.router_weight:
            loss = loss + self.router_weight * outputs.aux_loss * count
        return loss, count


class Classifier(FineTunedModule):
    """Fine-tunes a classifier of text, text pairs or images.

    The model gets a new classification head, unless it has one for as many classes.
    """

    def training_step(self, batch: Mapping[str, Any]) -> Terms:
        """Return the loss and the accuracy, each as a sum and the number of samples."""
        if (name := self.fields.get(LABEL, LABEL)) not in batch:
            what = f"the dataset must have the label field {name!r}, but has {list(batch)}"
            raise DataError(what, column=name, remedy="name it with 'mpidl shard --label'")
        logits = self.run_model(self.encode_batch(batch)).logits
        targets = self._send(batch[name].long().reshape(-1))
        correct, count = (logits.argmax(1) == targets).sum(), len(targets)
        return {"loss": (_sum_loss(logits, targets), count), "accuracy": (correct, count)}


class ImageClassifier(Classifier):
    """Fine-tunes a classifier of images. `FineTunedModule` describes the other arguments.

    Args:
        image_size: The --size of `mpidl shard`, to which inference also crops image files.
        colors: The colors of the dataset's images, to which inference also converts image files.
    """

    def __init__(  # noqa: PLR0913 (the arguments are the settings of [model])
        self,
        base: str,
        labels: Labels,
        lora_rank: NotNegative = 0,
        lora_alpha: NotNegative = 0,
        dtype: Dtype = "auto",
        fields: Fields | None = None,
        image_size: str = "",
        colors: Literal["gray", "rgb"] = "rgb",
        *,
        recompute: bool = False,
    ) -> None:
        super().__init__(
            base, lora_rank, lora_alpha, dtype, fields=fields, labels=labels, recompute=recompute
        )
        self.image_options = ImageOptions(size=image_size or None, colors=colors)


def _sum_loss(logits: Any, targets: Any) -> Any:
    return torch.nn.functional.cross_entropy(logits.float(), targets, reduction="sum")


def _head_options(labels: list[str] | None) -> dict[str, Any]:
    """Return the arguments of `load_transformer` for a classifier with these classes."""
    if labels is None:
        return {}
    return {
        "new_head": True,
        "id2label": dict(enumerate(labels)),
        "label2id": {name: index for index, name in enumerate(labels)},
        "problem_type": "single_label_classification",
        "ignore_mismatched_sizes": True,
    }


def _choose_padding(model: Any) -> None:
    """Give a decoder's classifier a padding token, by which it finds the end of each text."""
    config = model.config.get_text_config()
    if hasattr(model, "score") and getattr(config, "pad_token_id", None) is None:
        eos = getattr(config, "eos_token_id", None)
        config.pad_token_id = eos[0] if isinstance(eos, list) else eos


def _cast_inputs(module: Any, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    return (inputs[0].float(), *inputs[1:])


def _add_adapters(model: Any, kind: ModelKind, rank: int, alpha: int, revision: str) -> Any:
    """Return a `PeftModel`. The layers that a classifier adds to its base are trained fully."""
    peft = load_extra("peft", "LoRA")
    task: str | None = "CAUSAL_LM"
    heads = []
    if kind == "classification":
        task = "SEQ_CLS" if model.main_input_name == "input_ids" else None
        parts: dict[str, Any] = {"pooler": getattr(model.base_model, "pooler", None)}
        parts.update(model.named_children())
        parts = {name: part for name, part in parts.items() if part not in (None, model.base_model)}
        heads = [name for name, part in parts.items() if list(part.parameters())]
        for name in heads:  # trainable weights are float32, also on a 16-bit base
            parts[name].float().register_forward_pre_hook(_cast_inputs)
    config = peft.LoraConfig(
        r=rank,
        lora_alpha=alpha or 2 * rank,
        target_modules="all-linear",
        task_type=task,
        modules_to_save=heads or None,
        fan_in_fan_out=any(type(part).__name__ == "Conv1D" for part in model.modules()),
    )
    return peft.get_peft_model(model, config, revision=revision or None)
