"""Suggests the configuration that fine-tunes a Hugging Face model on a stored dataset."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from mpidl.base.extras import load_extra
from mpidl.base.log import logger
from mpidl.base.usercode.code import CAUSAL_LM, CLASSIFIER, IMAGE_CLASSIFIER
from mpidl.config.suggest.facts import Block, Setting, power_below
from mpidl.config.suggest.training import suggest_micro_batches
from mpidl.data import Reader
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.storage.reader import SurveyReader
from mpidl.errors import ConfigError, DataError
from mpidl.finetune.memory import GPU_GIB, MemoryPlan, ModelSize, plan_memory
from mpidl.finetune.modules import (
    LABEL,
    describe_sample,
    encode_sample,
    find_quantization,
    opened_base,
    quantized_base_error,
    read_head_classes,
)
from mpidl.models.pretrained.folder import ModelFolder, loading
from mpidl.models.pretrained.model import check_model_support, find_auto_class
from mpidl.models.pretrained.preview import TokenCounts
from mpidl.models.pretrained.processor import ModelKind, Processor

MAX_CHECKED = 20_000  # records of a dataset that are encoded in advance
LARGE = 10**9  # parameters from which frozen weights keep their 16-bit dtype
GLOBAL_BATCH, FEWEST_STEPS, VALIDATE_EVERY = 16, 100, 500
_SHARD = (
    "shard the data again: for a language model from a JSONL file with 'messages', or with "
    "'--text PROMPT,COMPLETION'; for a classifier with '--text COLUMN --label COLUMN', or from one "
    "folder of images per class"
)


@dataclass(frozen=True)
class FineTuningRequest:
    """The options of `mpidl init --model`.

    Attributes:
        data: The settings "train", "validation" and "test" of `[data]`.
        features: The input fields in order, or () for all feature fields.
        ranks: The number of ranks, or None to choose it.
        memory_gib: The memory of a GPU.
    """

    base: str
    data: Mapping[str, Any]
    features: Sequence[str]
    labels: Sequence[str]
    lora_rank: int
    truncate: bool
    ranks: int | None = None
    memory_gib: float = GPU_GIB

    @property
    def training_sets(self) -> list[str]:
        """The folders of the training data."""
        train = self.data["train"]
        return [train] if isinstance(train, str) else list(train)


class FineTuningPlan(NamedTuple):
    """The suggested settings, the size of the model, its task in words, and its memory needs."""

    blocks: list[Block]
    parameters: int
    task: str
    memory: MemoryPlan


def suggest_fine_tuning(request: FineTuningRequest, name: str) -> FineTuningPlan:
    """Check that the model accepts the data, and choose settings with which it fits into memory.

    The weights are downloaded, but not loaded.

    Args:
        name: Name of the run.

    Raises:
        MpidlError: The model cannot be loaded, or rejects a sample.
    """
    if Path(request.base, "checkpoints").is_dir() and Path(request.base, "metrics.jsonl").exists():
        what, remedy = "expected a Hugging Face model, got a run", "use 'mpidl export RUN FOLDER'"
        raise ConfigError(what, file=request.base, option="--model", remedy=remedy)
    first = request.training_sets[0]
    stored = load_manifest(first).fields
    fields = _choose_fields(stored, request, first)
    labels = _class_names(stored[fields[LABEL]]) if LABEL in fields else []
    if len(labels) == 1:
        what = f"a classifier needs at least two classes, but the label has only {labels[0]!r}"
        raise DataError(what, file=first, remedy="name another column with 'mpidl shard --label'")
    kind: ModelKind = "classification" if labels else "causal"
    with opened_base(request.base) as folder:
        if find_quantization(folder) and not request.lora_rank:
            raise quantized_base_error(folder).replace(setting="", option="--lora")
        model = _build_empty(folder, kind)
        processor = Processor.for_model(
            model, kind, folder, truncate=request.truncate, marks_text=True
        )
    if (processor.takes == "image") != ("image" in fields):
        what = f"the model takes {processor.takes}s, but the dataset has {', '.join(fields)}"
        raise DataError(what, file=first, remedy="choose another --model")
    longest = _check_data(request, processor, fields, labels, read_head_classes(folder, labels))
    parameters = model.num_parameters()
    samples = sum(load_manifest(dataset).samples for dataset in request.training_sets)
    size = ModelSize.of(model, folder.config, request.lora_rank, keeps_dtype=parameters >= LARGE)
    memory = plan_memory(
        size, longest, partial(_choose_batch, samples), request.ranks, request.memory_gib
    )
    base = f"{request.base.partition('@')[0]}@{folder.revision}"
    base = base if folder.revision else str(Path(request.base).absolute())
    # "text_pair" is always stored, so that inference requires it
    renamed: dict[str, Any] = {
        role: name for role, name in fields.items() if name != role or role == "text_pair"
    }
    if (plan := load_manifest(first).plan) and plan.template:
        renamed["template"] = list(plan.template)
    module = IMAGE_CLASSIFIER if "image" in fields else CLASSIFIER if labels else CAUSAL_LM
    settings = [
        Setting("name", module, "see docs/reference/fine-tuning.md"),
        Setting("base", base, "the pretrained model: a folder, or a name and commit on the Hub"),
        *([Setting("labels", labels, "the class names, in index order")] if labels else []),
        *([Setting("fields", renamed, "the dataset field of each input")] if renamed else []),
        *(_describe_images(stored[fields["image"]]) if "image" in fields else ()),
        *_suggest_options(request, processor, parameters),
        Setting("recompute", True, "gradient checkpointing saves memory", memory.recomputes),
        *([] if labels else [Setting("padding_free", True, "the same loss, without padding")]),
    ]
    blocks = _suggest_training(request, name, memory, samples, is_classifier=bool(labels))
    blocks.insert(1, Block("model", tuple(settings)))
    inputs = " and ".join(repr(field) for role, field in fields.items() if role != LABEL)
    task = f"a classifier with {len(labels)} classes" if labels else "a language model"
    return FineTuningPlan(blocks, parameters, f"{task}, on {inputs}", memory)


def _check_data(
    request: FineTuningRequest,
    processor: Processor,
    fields: Mapping[str, str],
    labels: Sequence[str],
    base_classes: Sequence[str],
) -> int:
    """Encode the datasets, and log the first example and the counts of their tokens.

    Returns:
        The tokens of the longest training record; 0 for images.
    """
    first = request.training_sets[0]
    stored = load_manifest(first).fields
    held_out = [folder for split, folder in request.data.items() if split != "train"]
    datasets = (*request.training_sets, *held_out)
    counts = {name: _check_dataset(name, processor, fields, stored) for name in datasets}
    with SurveyReader(first, verify=False) as reader:
        _, sample = next(_read_samples(reader, 1))
    logger.notice(describe_sample(processor, sample, fields, labels, base_classes))
    for name in datasets if processor.takes == "text" else ():
        logger.notice(f"{name}: {counts[name][0]}")
    return max(counts[name][1] for name in request.training_sets)


def _choose_fields(
    stored: Mapping[str, Field], request: FineTuningRequest, where: str
) -> dict[str, str]:
    """Return the dataset field for each input of the model, and for a classifier's label."""
    features = [*request.features] or [n for n, field in stored.items() if field.role == "feature"]
    labels = [*request.labels] or [n for n, field in stored.items() if field.role == "label"]
    if not request.labels and set(features) in ({"messages"}, {"prompt", "completion"}):
        labels = []  # a column such as "label" describes the example, and is not its target
    roles: Sequence[str] = ()
    if {*features, *labels} <= stored.keys() and len(labels) <= 1:
        are_texts = all(stored[name].encoded == "text" for name in features)
        are_images = all(_is_image(stored[name]) for name in features)
        if labels and stored[labels[0]].classes and not stored[labels[0]].shape:
            roles = ("text", "text_pair") if are_texts else ("image",) if are_images else ()
        elif not labels and are_texts and len(features) == 1:
            roles = ("messages" if features == ["messages"] else "text",)
        elif not labels and are_texts:
            roles = "prompt", "completion"
            features = list(roles) if set(features) == set(roles) else features
    if not 0 < len(features) <= len(roles):
        actual = ", ".join(f"{name} ({field.type_name})" for name, field in stored.items())
        what = f"expected text, or text or 8-bit images with a class label, but found {actual}"
        raise DataError(what, file=where, remedy=f"select fields with --feature, or {_SHARD}")
    return dict(zip(roles, features, strict=False)) | ({LABEL: labels[0]} if labels else {})


def _is_image(field: Field) -> bool:
    return field.dtype == "uint8" and len(field.shape) in (2, 3)


def _describe_images(field: Field) -> Iterator[Setting]:
    """Yield the settings with which inference converts image files as `mpidl shard` did."""
    reference = field.reference or {}
    if size := reference.get("image_size"):
        yield Setting("image_size", size, "inference crops image files like the training data")
    if reference.get("colors") == "gray":
        yield Setting("colors", "gray", "inference converts image files like the training data")


def _class_names(label: Field) -> list[str]:
    return list(label.class_names or map(str, range(label.classes or 0)))


def _build_empty(folder: ModelFolder, kind: ModelKind) -> Any:
    """Construct a model without memory for its weights."""
    torch, transformers = (load_extra(name, "fine-tuning") for name in ("torch", "transformers"))
    architectures = str(folder.config.get("architectures"))
    if kind == "causal" and (
        folder.config.get("is_encoder_decoder") or "MaskedLM" in architectures
    ):
        what = "the dataset has no class labels, but the model is not a causal language model"
        remedy = "choose a decoder-only model, or shard the data with --label for a classifier"
        raise ConfigError(what, file=folder.name, remedy=remedy)
    check_model_support(folder, kind)
    with loading("the model", folder.name), torch.device("meta"):
        config = transformers.AutoConfig.from_pretrained(folder.path, trust_remote_code=False)
        auto = getattr(transformers, find_auto_class(folder, kind))
        return auto.from_config(config, trust_remote_code=False)


def _check_dataset(
    dataset: str, processor: Processor, fields: Mapping[str, str], expected: Mapping[str, Field]
) -> tuple[TokenCounts, int]:
    """Encode the longest records to find a bad one early; return their counts and top length."""
    with SurveyReader(dataset, verify=False) as reader:
        if (label := fields.get(LABEL)) is not None:
            field, names = reader.fields.get(label), _class_names(expected[label])
            actual = _class_names(field) if field else []
            if not actual or actual != names[: len(actual)]:
                what = f"the classes must match the training data, {names}, but are {actual}"
                raise DataError(what, file=dataset, remedy="shard it with --like TRAINING_DATASET")
        reader.select([name for name in reader.fields if name in ("id", *fields.values())])
        count = 1 if processor.takes == "image" else len(reader)  # images have the same shape
        longest = heapq.nlargest(MAX_CHECKED, _read_samples(reader, count), key=_count_characters)
    counts = TokenCounts()
    most_tokens = 0
    for number, sample in sorted(longest, key=lambda item: item[0]):
        encoded = encode_sample(processor, sample, fields, f"sample {number} of {dataset}")
        if processor.takes == "text":
            counts += TokenCounts.of(processor, encoded["input_ids"], encoded.is_truncated)
            most_tokens = max(most_tokens, len(encoded["input_ids"]))
    if count > MAX_CHECKED:
        logger.notice(f"{dataset}: checked the longest {MAX_CHECKED:,} of {count:,} records")
    return counts, most_tokens


def _read_samples(reader: Reader, count: int) -> Iterator[tuple[int, dict[str, Any]]]:
    for low in range(0, count, 1024):
        arrays = reader.read([(low, min(low + 1024, count))])
        columns = [reader.fields[name].decode(array) for name, array in arrays.items()]
        for number, values in enumerate(zip(*columns, strict=True), low):
            yield number, dict(zip(arrays, values, strict=True))


def _count_characters(item: tuple[int, dict[str, Any]]) -> int:
    return sum(len(value) for value in item[1].values() if isinstance(value, str))


def _suggest_options(
    request: FineTuningRequest, processor: Processor, parameters: int
) -> Iterator[Setting]:
    rank = request.lora_rank
    yield Setting("lora_rank", rank, "LoRA on all linear layers; 0 trains all weights")
    why = 'of the frozen weights; "auto" keeps 16-bit weights, which need half the memory'
    yield Setting("dtype", "auto" if parameters >= LARGE else "float32", why, rank > 0)
    if processor.takes == "text":
        why = "tokens of a record; by default the model's limit"
        yield Setting("max_length", min(processor.max_length, 1 << 20), why, active=False)
        yield Setting("truncate", request.truncate, "cut off longer records instead of failing")


def _count_parts(ranks: int) -> int:
    return max(4, 1 << (ranks - 1).bit_length())


def _choose_batch(samples: int, ranks: int) -> int:
    return min(max(min(GLOBAL_BATCH, power_below(samples)), _count_parts(ranks)), samples)


def _suggest_training(
    request: FineTuningRequest, name: str, memory: MemoryPlan, samples: int, *, is_classifier: bool
) -> list[Block]:
    """Return the sections other than `[model]`, with `[data]` first."""
    data = request.data
    roles = {"train": "the training set", "validation": "selects best.h5", "test": "held-out data"}
    has_validation = len(data) > 1
    batch = _choose_batch(samples, memory.ranks)
    micro_batches = suggest_micro_batches(_count_parts(memory.ranks))
    if memory.accumulates:
        why = "gradient accumulation, with one record in a micro-batch"
        micro_batches = Setting("micro_batches", power_below(batch), why)
    epochs = min(max(3, math.ceil(FEWEST_STEPS * batch / samples)), 10)
    is_long = has_validation and samples > 2 * VALIDATE_EVERY * batch
    optim = (
        Setting("name", "adamw", "the usual optimizer for transformers"),
        Setting("lr", 2e-4 if request.lora_rank else 2e-5, "about 2e-4 for LoRA, else 2e-5"),
        Setting("warmup_epochs", 0.1, "linear warmup, followed by a cosine decay"),
        Setting("clip_norm", 1.0, "gradient clipping"),
    )
    train = (
        Setting("epochs", epochs, "passes over the training data; more for a small dataset"),
        Setting("global_batch", batch, "batch size, summed over all ranks"),
        micro_batches,
        Setting("precision", "bfloat16", "mixed precision, for GPUs", memory.recomputes),
        Setting("validate_every", VALIDATE_EVERY, "steps between evaluations", is_long),
        Setting("output", f"runs/{name}", "run directory for checkpoints, metrics and the report"),
    )
    is_sharded = memory.shards > 1
    why = "shard within groups of this many ranks, such as a node, and replicate across them"
    sync = (
        Setting("strategy", "zero", "shard a model that is too large for one rank", is_sharded),
        Setting("stage", 3, "also shard the weights, as FSDP does", is_sharded),
        Setting("shard_ranks", max(memory.shards, 2), why, 1 < memory.shards < memory.ranks),
    )
    best = Setting("best", "accuracy", "the metric that selects best.h5")
    return [
        Block("data", tuple(Setting(split, data[split], roles[split]) for split in data)),
        *([Block("task", (best,))] if is_classifier and has_validation else []),
        Block("optim", optim),
        Block("train", train),
        Block("sync", sync),
    ]
