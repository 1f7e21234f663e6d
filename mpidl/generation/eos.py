"""Finds the end-of-text (EOS) tokens of a language model in its settings and tokenizer files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.errors import ConfigError
from mpidl.hub import find_file
from mpidl.log import logger
from mpidl.models.weights.formats import parse_token_ids
from mpidl.models.weights.safetensors import read_json_config

if TYPE_CHECKING:
    from mpidl.config import ModelConfig

TOKENIZER = "tokenizer.json"
# Files of a Hugging Face model and their keys, in order of precedence
SOURCES = (
    ("generation_config.json", "eos_token_id"),
    ("config.json", "eos_token_id"),
    ("tokenizer_config.json", "eos_token"),
    ("special_tokens_map.json", "eos_token"),
)
CONVENTIONAL = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[EOS]")
DECLARE = 'set "eos_token" in a tokenizer_config.json in the folder of the tokenizer'


def model_eos_tokens(config: ModelConfig) -> tuple[int, ...]:
    """Return the end-of-text tokens stored with a model, which come from its pretrained weights."""
    return tuple(getattr(config.options, "eos_token_id", ())) if config.name == "gpt" else ()


def tokenizer_eos_tokens(name: Path, tokenizer: Any) -> tuple[int, ...]:
    """Return the end-of-text tokens that the files alongside a tokenizer declare.

    A tokenizer.json marks tokens as special but does not state their roles. If no other file
    does, a single special token with a conventional name is used, and a note reports this.

    Args:
        name: A tokenizer file, its folder, or "owner/model" on the Hugging Face hub.
        tokenizer: The loaded `tokenizers.Tokenizer`.

    Raises:
        MpidlError: A file cannot be parsed, or declares a token that the tokenizer does not have.
    """
    for file, key in SOURCES:
        path = find_file(name, TOKENIZER, beside=file).with_name(file)
        value = read_json_config(path).get(key)
        if value is None:
            continue
        if key == "eos_token":
            return (_look_up(value, tokenizer, path),)
        # transformers saves its default id even if the vocabulary is smaller
        if ids := [i for i in parse_token_ids(str(value)) if i < tokenizer.get_vocab_size()]:
            return tuple(ids)
    added = tokenizer.get_added_tokens_decoder()
    special = {token.content: number for number, token in added.items() if token.special}
    return tuple(special[token] for token in _choose_by_name(name, list(special)))


def _look_up(value: Any, tokenizer: Any, path: Path) -> int:
    """Return the id of an `eos_token`, which is a string or an object with the key "content"."""
    content = value.get("content") if isinstance(value, dict) else value
    number = tokenizer.token_to_id(content) if isinstance(content, str) else None
    if number is None:
        raise ConfigError(
            f"eos_token must be a token of the tokenizer, got {str(content)[:80]!r}",
            file=path,
            remedy="correct it, or move the tokenizer to a folder without this file",
        )
    return int(number)


def _choose_by_name(name: Path, special: Sequence[str]) -> list[str]:
    """Return the only special token with a conventional name, if any, and report the outcome."""
    candidates = [token for token in special if token in CONVENTIONAL]
    if len(candidates) == 1:
        logger.notice(
            f"no file declares the end-of-text token of {name}: generation stops at its special "
            f"token {candidates[0]!r}; to choose another token, {DECLARE}"
        )
        return candidates
    if special:
        logger.notice(
            f"no file declares the end-of-text token of {name}: generation does not stop at any "
            f"special token; to change this, {DECLARE}"
        )
    return []
