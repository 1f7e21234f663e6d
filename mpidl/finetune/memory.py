"""Estimates the memory of fine-tuning from a model's shapes, and chooses settings that fit."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

GPU_GIB = 80.0
USABLE = 0.9  # of a GPU's memory; the rest is for the runtime and for fragmentation
MAX_RANKS = 1 << 12
STATE_BYTES = 16  # of a trainable parameter: its value, its gradient, and two moments of AdamW
IMAGE_TOKENS = 197  # of a vision transformer at 224 x 224


@dataclass(frozen=True)
class ModelSize:
    """The sizes that determine the memory of a training step.

    Attributes:
        frozen_bytes: The size of the frozen weights that ZeRO can shard.
        quantized_bytes: The size of the quantized weights, which every rank holds.
        gathered_bytes: The size of the largest layer or embedding.
        features: The values that a layer keeps for the backward pass of one token.
        logits: The outputs for one token.
    """

    trainable: int
    frozen_bytes: int
    quantized_bytes: int
    gathered_bytes: int
    layers: int
    width: int
    features: int
    logits: int

    @classmethod
    def of(
        cls, model: Any, stored: Mapping[str, Any], lora_rank: int, *, keeps_dtype: bool
    ) -> ModelSize:
        """Measure a model that has no weights.

        Args:
            stored: The content of its config.json.
            keeps_dtype: Frozen weights keep their stored dtype.
        """
        config = model.config.get_text_config()
        head = model.get_output_embeddings()
        matrices = [
            module.weight
            for module in model.modules()
            if type(module).__name__ in ("Linear", "Conv1D") and module is not head
        ]
        count = model.num_parameters()
        is_half = "16" in str(stored.get("dtype") or stored.get("torch_dtype"))
        item = 2 if lora_rank and keeps_dtype and is_half else 4
        quantization = stored.get("quantization_config") or {}
        quantized = sum(matrix.numel() for matrix in matrices) if quantization else 0
        is_4_bit = quantization.get("load_in_4bit") or quantization.get("bits") == 4
        layers = getattr(config, "num_hidden_layers", 1)
        width = getattr(config, "hidden_size", 0) or max(getattr(config, "hidden_sizes", [0]))
        inner = getattr(config, "moe_intermediate_size", None)
        inner = inner or getattr(config, "intermediate_size", None)
        inner = inner if isinstance(inner, int) else 4 * width
        inner *= getattr(config, "num_experts_per_tok", None) or 1
        largest = max(count // layers, *(parameter.numel() for parameter in model.parameters()))
        return cls(
            trainable=lora_rank * sum(sum(m.shape) for m in matrices) if lora_rank else count,
            frozen_bytes=(count - quantized) * item if lora_rank else 0,
            quantized_bytes=quantized * (9 if is_4_bit else 17) // 16,  # with their scales
            gathered_bytes=largest * item,
            layers=layers,
            width=width,
            features=10 * width + 4 * inner,
            logits=0 if head is None else config.vocab_size,
        )


@dataclass(frozen=True)
class MemoryPlan:
    """Settings that trade time for memory, and their estimate.

    Attributes:
        shards: The ranks over which ZeRO stage 3 shards the model; 1 replicates it.
        recomputes: Use gradient checkpointing and bfloat16.
        accumulates: Use micro-batches of one record.
        needed: The fewest GPUs with which the model fits; 0 if no number is enough.
        gib: The estimated peak memory of a rank.
    """

    ranks: int
    shards: int = 1
    recomputes: bool = False
    accumulates: bool = False
    needed: int = 0
    gib: float = 0.0
    gpu_gib: float = GPU_GIB

    @property
    def fits(self) -> bool:
        return self.gib <= USABLE * self.gpu_gib

    def describe(self) -> str:
        """Return the estimate, and the number of GPUs that are needed."""
        estimate = f"estimated memory: {max(self.gib, 0.1):,.1f} GiB on each of {self.ranks} ranks"
        gpus = f"of {self.gpu_gib:g} GiB (--memory-gib)"
        if not self.needed:
            remedy = "use --lora, shorter records (model.max_length) or a smaller model"
            return f"{estimate}; no number of GPUs {gpus} is enough: {remedy}"
        count = "1 GPU" if self.needed == 1 else f"{self.needed} GPUs"
        return (
            f"{estimate}; it needs at least {count} {gpus}{'' if self.fits else ': raise --ranks'}"
        )


def estimate_bytes(size: ModelSize, plan: MemoryPlan, tokens: int) -> float:
    """Return the peak memory of a rank whose micro-batches have this number of tokens."""
    weights = (size.frozen_bytes + STATE_BYTES * size.trainable) / plan.shards
    # ZeRO holds two gathered layers and a gradient; a replica accumulates in a second gradient.
    temporary = 3 * size.gathered_bytes if plan.shards > 1 else 4 * size.trainable
    if plan.recomputes:  # norms and adapters keep float32 inputs, so a value takes 3 bytes
        per_token = 4 * size.width * size.layers + 2 * 3 * size.features
    else:
        per_token = 4 * size.features * size.layers
    per_token += 12 * size.logits  # the logits, their softmax and their gradient
    return size.quantized_bytes + weights + temporary + tokens * per_token


def _list_plans(ranks: int) -> Iterator[MemoryPlan]:
    """Yield the plans for a number of ranks, from the fastest to the smallest."""
    yield MemoryPlan(ranks)
    for shards in [count for count in range(1, ranks + 1) if ranks % count == 0]:
        yield MemoryPlan(ranks, shards, recomputes=True)
        yield MemoryPlan(ranks, shards, recomputes=True, accumulates=True)


def plan_memory(
    size: ModelSize,
    longest: int,
    choose_batch: Callable[[int], int],
    ranks: int | None,
    gpu_gib: float,
) -> MemoryPlan:
    """Return the fastest plan that fits, or else the smallest.

    Args:
        longest: The tokens of the longest record; 0 for images.
        choose_batch: Returns the global batch size for a number of ranks.
        ranks: None selects the fewest that fit, but at least 2.
    """

    def choose(count: int) -> MemoryPlan:
        plans = []
        for plan in _list_plans(count):
            records = 1 if plan.accumulates else math.ceil(choose_batch(count) / count)
            gib = estimate_bytes(size, plan, records * (longest or IMAGE_TOKENS)) / 2**30
            plans.append(replace(plan, gib=gib, gpu_gib=gpu_gib))
        return next((plan for plan in plans if plan.fits), min(plans, key=lambda plan: plan.gib))

    counts = (1, 2, 4, *range(8, MAX_RANKS + 1, 8))  # parts of a node, then whole nodes
    needed = next((count for count in counts if choose(count).fits), 0)
    plan = choose(ranks or max(needed, 2))
    return replace(plan, needed=min(needed, plan.ranks) if plan.fits else needed)
