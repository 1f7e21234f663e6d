"""Determines whether a run trains its language model on text in the chat template's format."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from mpidl.base.log import logger
from mpidl.base.usercode.stored_models import StoredModels
from mpidl.data.custom.hashes import sample_leaves
from mpidl.models.pretrained.processor import Processor, find_tokenizer

_QUESTION = "mpidl question"
_ANSWER = "mpidl answer"


def trains_with_template(
    module: Any, bases: StoredModels, read_batch: Callable[[], Any]
) -> bool | None:
    """Return whether a training batch uses the chat template; None if the batch does not show it.

    Args:
        bases: The pretrained models that the module was loaded from.
        read_batch: Returns a collated batch. It is called only if there is a template.
    """
    processor = vars(module).get("processor")
    if isinstance(processor, Processor):  # one of mpidl's modules, which encode their records
        if processor.kind != "causal" or not processor.has_template:
            return None
        names = vars(module).get("fields", {})
        batch = read_batch()
        if not isinstance(batch, Mapping):
            return None
        return any(names.get(role, role) in batch for role in ("messages", "prompt"))
    tokenizer = _find_chat_tokenizer(module, bases)
    if tokenizer is None or not (separator := _find_turn_separator(tokenizer)):
        return None
    leaves = [value for _, value in sample_leaves(read_batch(), "", ())]
    decoded = [text for value in leaves for text in _decode_rows(tokenizer, value)]
    if _occurs(tokenizer.decode(tokenizer.encode(separator, add_special_tokens=False)), decoded):
        return True
    items = (item for value in leaves for item in (value if isinstance(value, list) else [value]))
    if _occurs(separator, [item for item in items if isinstance(item, str)]):
        return True
    return False if decoded else None  # the step may yet apply the template to strings


def _find_chat_tokenizer(module: Any, bases: StoredModels) -> Any:
    tokenizer = vars(module).get("tokenizer")
    if isinstance(tokenizer, sys.modules["transformers"].PreTrainedTokenizerBase):
        return tokenizer if tokenizer.chat_template else None
    for base in bases.values():
        if any(
            "chat_template" in file.name or b'"chat_template"' in content
            for file, content in base.contents()
        ):
            return find_tokenizer(base.unpack(), is_trained=True)
    return None


def _find_turn_separator(tokenizer: Any) -> str:
    """Return the text that the template puts after a user's message, with or without an answer."""
    turns = [{"role": "user", "content": _QUESTION}, {"role": "assistant", "content": _ANSWER}]
    try:
        prompt = tokenizer.apply_chat_template(
            turns[:1], tokenize=False, add_generation_prompt=True
        )
        whole = tokenizer.apply_chat_template(turns, tokenize=False)
    except Exception as error:  # a template is a program, and can raise anything
        logger.info(f"the run cannot record whether it trains with the chat template: {error}")
        return ""
    tails: list[str] = [text.partition(_QUESTION)[2] for text in (prompt, whole)]
    return os.path.commonprefix(tails).strip()  # noqa: RUF071 (these are not paths)


def _decode_rows(tokenizer: Any, value: Any) -> Iterator[str]:
    """Yield the text of each row, if a value is a matrix of token ids."""
    if getattr(value, "ndim", 0) == 2 and "int" in str(value.dtype):
        size = len(tokenizer)
        for row in value.tolist():
            yield tokenizer.decode([token for token in row if 0 <= token < size])


def _occurs(part: str, strings: list[str]) -> bool:
    """Return whether a string contains `part`, ignoring the whitespace that decoding changes."""
    return any("".join(part.split()) in "".join(text.split()) for text in strings)
