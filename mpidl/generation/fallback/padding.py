"""Decides which prompts the fallback engine may pad to one length without changing an answer."""

from __future__ import annotations

import inspect
import sys

from torch.nn import Module

from mpidl.models.pretrained.model import find_other_layers, unwrap_adapter
from mpidl.models.pretrained.positions import find_dynamic_start, find_rotary_switch

# A short probe shows whether these layers ignore padding. Other types, such as sparse attention
# over blocks of keys, may depend on it only in long sequences.
_PROBED_LAYERS = frozenset(
    {"conv", "linear_attention", "mamba", "hybrid", "hybrid_sliding", "attention", "mlp", "moe"}
)


def _find_shortest_padded(model: Module) -> int:
    """Return the prompt length from which the logits processors do not notice padding."""
    settings = model.generation_config
    if settings.encoder_no_repeat_ngram_size:
        return sys.maxsize
    if model.config.is_encoder_decoder:  # the other processors see only the decoder's tokens
        return 0
    if settings.no_repeat_ngram_size or settings.watermarking_config:
        return sys.maxsize
    biased = settings.sequence_bias or []
    if not isinstance(biased, dict):
        biased = [tokens for tokens, _ in biased]
    lengths = [settings.min_length or 0, *map(len, [*biased, *(settings.bad_words_ids or [])])]
    if settings.forced_bos_token_id is not None:  # it follows a prompt of one token
        lengths.append(2)
    return int(max(lengths))


def _find_longest_padded(model: Module) -> int:
    """Return the sequence length up to which a model does not count the padding as tokens."""
    config = model.config.get_text_config()
    lengths = [find_dynamic_start(model)]
    if getattr(config, "attn_temperature_tuning", False):  # Llama 4
        lengths.append(config.floor_scale - 1)
    # Doge and DeepSeek V3.2 select this many keys, and padding changes how ties are broken.
    if hasattr(config, "keep_window_size"):
        lengths.append(config.keep_window_size)
    other_layers = {*find_other_layers(model)} - _PROBED_LAYERS
    if other_layers == {"indexed_attention"}:
        lengths.append(getattr(config, "index_topk", 0))
    elif other_layers:
        lengths.append(0)
    return min(lengths)


def _has_standard_attention(model: Module) -> bool:
    # PaliGemma's attention is bidirectional only in a batch without padding.
    if getattr(model.config.get_text_config(), "use_bidirectional_attention", False):
        return False
    is_builtin = type(model).__module__.startswith("transformers.")
    return is_builtin and model.is_backend_compatible() and not find_other_layers(model)


class PaddingRules:
    """The limits that the configurations of a transformers model or `PeftModel` set to padding.

    Attributes:
        needs_probe: Whether the model may mix tokens other than by transformers' masked attention.
    """

    def __init__(self, model: Module) -> None:
        inner = unwrap_adapter(model)
        self._shortest = _find_shortest_padded(inner)
        self._longest = _find_longest_padded(inner)
        self._switch = find_rotary_switch(inner)
        # Without position_ids, which PEFT's prompt learning ignores, a decoder would count the
        # padding before a prompt as positions.
        has_positions = "position_ids" in inspect.signature(inner.forward).parameters
        if not inner.config.is_encoder_decoder and (
            not has_positions or hasattr(model, "prompt_encoder")
        ):
            self._longest = 0
        self.needs_probe = not _has_standard_attention(inner)

    def find_group(self, length: int, limit: int) -> int | str:
        """Return a value that is equal for the prompts that may share a batch.

        Args:
            length: The number of tokens in the prompt.
            limit: The number of tokens to generate, which all rows of a batch share.
        """
        last = length + limit - 1  # the sequence length in the last pass
        if length < self._shortest or last > self._longest:
            return length
        if last <= self._switch:
            return "short"
        if length > self._switch:
            return "long"
        return length
