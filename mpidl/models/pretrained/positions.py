"""Reads how a transformers model treats positions: rotary scaling, thresholds and windows."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from mpidl.models.pretrained.processor import find_context_length

ORIGINAL = "original_max_position_embeddings"


def _read_scalings(model: Module) -> dict[str, Mapping[str, Any]]:
    """Return the rotary parameters by type of layer, or under "" if all layers share them."""
    parameters = getattr(model.config.get_text_config(), "rope_parameters", None) or {}
    nested = {name: entry for name, entry in parameters.items() if isinstance(entry, Mapping)}
    return nested or {"": parameters}


def find_scaled_length(model: Module) -> int:
    """Return the context length after rotary scaling."""
    stated = find_context_length(model)
    lengths = [stated]
    for layer_type, scaling in _read_scalings(model).items():
        kind = scaling.get("rope_type")
        factor = scaling.get("factor") or 1
        if kind in ("yarn", "longrope"):
            lengths.append(int(factor * (scaling.get(ORIGINAL) or stated)))
        # Llama 3, and Gemma 3 with its linear scaling of some layers, state the scaled length.
        elif kind == "dynamic" or (kind == "linear" and not layer_type):
            lengths.append(int(factor * stated))
    return min(max(lengths), sys.maxsize)


def find_dynamic_start(model: Module) -> int:
    """Return the length beyond which dynamic NTK scaling applies, or `sys.maxsize`."""
    for scaling in _read_scalings(model).values():
        if scaling.get("rope_type") == "dynamic" and (scaling.get("factor") or 1) > 1:
            return find_context_length(model)
    return sys.maxsize


def find_rotary_switch(model: Module) -> int:
    """Return the length beyond which LongRoPE or PhiMoE use other factors, or `sys.maxsize`."""
    for scaling in _read_scalings(model).values():
        if scaling.get("rope_type") == "longrope" or "long_mscale" in scaling:
            return int(scaling.get(ORIGINAL) or find_context_length(model))
    return sys.maxsize


def find_window(model: Module) -> int:
    """Return the number of keys that a sliding-window or chunked layer sees; 0 if it has none."""
    config = model.config.get_text_config()
    types = getattr(config, "layer_types", None) or ["sliding_attention"]
    settings = {"sliding_attention": "sliding_window", "chunked_attention": "attention_chunk_size"}
    sizes = [getattr(config, name, None) for kind, name in settings.items() if kind in types]
    return max([0, *(size for size in sizes if isinstance(size, int))])


def separate_long_rows(model: Module, inputs: Mapping[str, Tensor]) -> list[dict[str, Tensor]]:
    """Return a right-padded batch, or its single rows if its width changes the rotary embedding."""
    if inputs["input_ids"].shape[1] <= min(find_dynamic_start(model), find_rotary_switch(model)):
        return [dict(inputs)]
    return [
        {name: tensor[row : row + 1, :length] for name, tensor in inputs.items()}
        for row, length in enumerate(inputs["attention_mask"].sum(1).tolist())
    ]


@contextmanager
def scaling_by_length(model: Module, lengths: Tensor | None = None) -> Iterator[None]:
    """Make dynamic NTK scaling independent of earlier passes in a `with` block.

    transformers keeps the frequencies of the longest sequence, until a short one resets them.

    Args:
        lengths: For a pass that packs several sequences: the sequence length at which `generate`
            computes each token.
    """
    with ExitStack() as stack:
        if (start := find_dynamic_start(model)) < sys.maxsize:
            hook = partial(_rescale, None if lengths is None else lengths.clamp(min=start))
            for module in model.modules():
                if "dynamic" in str(getattr(module, "rope_type", "")):
                    stack.enter_context(module.register_forward_hook(hook, with_kwargs=True))
        yield


def _rescale(
    lengths: Tensor | None,
    rotary: Module,
    args: tuple[object, ...],
    kwargs: dict[str, object],
    output: tuple[Tensor, ...] | Tensor,
) -> None:
    """Correct the output of a rotary embedding in place, and reset its frequencies."""
    named = dict(zip(("x", "position_ids", "layer_type"), args, strict=False)) | kwargs
    positions: Tensor = named.pop("position_ids")
    zero = torch.zeros_like(positions[..., :1])
    embed = partial(rotary.forward, **named)
    embed(position_ids=zero)
    if lengths is None:
        return
    for length in lengths.unique().tolist():
        rows = (lengths == length).nonzero()[:, 0]
        # The last position selects the frequencies.
        scaled = embed(
            position_ids=torch.cat([positions * (lengths == length), zero + length - 1], -1)
        )
        embed(position_ids=zero)
        pairs = (
            [(output, scaled)] if isinstance(output, Tensor) else zip(output, scaled, strict=True)
        )
        for target, source in pairs:
            target[..., rows, :] = source[..., rows, :]
