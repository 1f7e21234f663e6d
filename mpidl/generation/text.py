"""Tokenization, end-of-text (EOS) token lookup and incremental detokenization."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.base.files.weight_index import read_json_config
from mpidl.base.log import logger
from mpidl.data.schema.field import Reference
from mpidl.errors import ConfigError
from mpidl.importers.formats.text import BYTES as AS_BYTES
from mpidl.importers.formats.text import load_tokenizer, name_vocabulary
from mpidl.models.pretrained.hub import find_file
from mpidl.models.pretrained.limits import check_characters
from mpidl.models.pretrained.processor import Messages, Processor, missing_template
from mpidl.models.weights.formats import parse_token_ids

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
    """Return the end-of-text tokens that a tokenizer's accompanying files declare.

    A tokenizer.json marks tokens as special, but does not state which one ends a text. If no other
    file declares that token and exactly one special token has a conventional end-of-text name, that
    token is used and a note is printed.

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
    """Guess the EOS token: return the only special token with a usual EOS name, or nothing."""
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


BYTES = 256
UNKNOWN = 128  # assumed maximum length of an out-of-vocabulary word, including spaces
REPLACEMENT = "\N{REPLACEMENT CHARACTER}"
CONTEXT = 4  # preceding tokens that are decoded as context


class Coder:
    """Encodes prompts and decodes completions, as bytes or with a Hugging Face tokenizer.

    Args:
        vocabulary: Vocabulary size of the model.
        tokenizer: The tokenizer of the training data; None means that tokens are bytes.
        setting: The setting or option that names the tokenizer, for error messages.
        known: The tokenizer identity stored with the model, if any.
        eos: The end-of-text tokens stored with the model. If empty, the tokenizer's are used.

    Attributes:
        longest: Maximum number of characters per token.
        eos: The end-of-text tokens. Empty if neither the model nor the tokenizer defines any.

    Raises:
        ConfigError: The tokenizer does not match the model's vocabulary.
        DataError: The file cannot be read.
    """

    has_template = False

    def __init__(
        self,
        vocabulary: int,
        tokenizer: Path | None = None,
        *,
        setting: str = "--tokenizer",
        known: Reference | None = None,
        eos: Sequence[int] = (),
    ) -> None:
        self._tokenizer: Any = None if tokenizer is None else load_tokenizer(tokenizer)
        identity, count, self.longest = AS_BYTES, BYTES, 1
        if self._tokenizer is not None:
            tokens = self._tokenizer.get_vocab()
            identity, count = name_vocabulary(self._tokenizer), max(tokens.values(), default=-1) + 1
            self.longest = max(UNKNOWN, *map(len, tokens))
        if count != vocabulary or (known or {}).get("tokenizer", identity) != identity:
            what = "bytes" if tokenizer is None else f"the {count:,} tokens of {tokenizer}"
            is_option = setting.startswith("--")
            raise ConfigError(
                f"the model's vocabulary of {vocabulary:,} tokens does not match {what}",
                where=setting,
                remedy="name the tokenizer that the data were sharded with",
                option=setting if is_option else "",
                setting="" if is_option else setting,
                file=tokenizer or "",
            )
        self.eos = tuple(eos)
        if not eos and tokenizer is not None:
            self.eos = tokenizer_eos_tokens(tokenizer, self._tokenizer)

    def encode(self, text: str) -> list[int]:
        check_characters(text)
        if self._tokenizer is None:
            return list(text.encode())
        # `encode` would hold Python's interpreter lock
        return list(self._tokenizer.encode_batch([text], add_special_tokens=False)[0].ids)

    def encode_chat(self, messages: Messages) -> list[int]:
        """Raise `ConfigError`, because a built-in model has no chat template."""
        raise missing_template()

    def decode(self, tokens: Sequence[int]) -> str:
        """Decode tokens, with replacement characters for invalid UTF-8."""
        if self._tokenizer is None:
            return bytes(tokens).decode("utf-8", errors="replace")
        return str(self._tokenizer.decode(list(tokens), skip_special_tokens=False))


class Stream:
    """Detokenizes incrementally, without emitting partial characters or stop strings.

    Args:
        stop: Strings that end the completion and are not included in it.
        before: Preceding tokens, such as the prompt; some tokenizers decode a first token
            differently.

    Attributes:
        stopped: Whether a stop string has occurred.
    """

    def __init__(
        self, coder: Coder | Processor, stop: Sequence[str] = (), before: Sequence[int] = ()
    ) -> None:
        self._coder = coder
        self._stop = tuple(stop)
        # The most recent tokens: those that `_shown` was decoded from, then any newer ones
        self._tokens = list(before[-CONTEXT:])
        self._known = len(self._tokens)  # tokens of `_shown`
        self._shown = coder.decode(self._tokens) if before else ""
        self._pending = ""  # may be the beginning of a stop text
        self.stopped = False

    def add(self, token: int) -> str:
        """Add a token and return the text that is now final."""
        self._tokens.append(token)
        text = self._coder.decode(self._tokens)
        # A token without text cannot be the context of the next, which would lose its space.
        if text.endswith(REPLACEMENT) or text == self._shown:
            return ""
        new = text[len(self._shown) :]
        self._tokens = self._tokens[self._known :]
        self._known = len(self._tokens)
        self._shown = self._coder.decode(self._tokens)
        return self._check(new)

    def rest(self) -> str:
        """Return the remaining text at the end of the completion."""
        new = self._coder.decode(self._tokens)[len(self._shown) :]
        text = self._check(new)
        pending, self._pending = self._pending, ""
        return text + pending

    def _check(self, new: str) -> str:
        """Return the text that can be emitted; hold back what may be the start of a stop string."""
        if self.stopped:
            return ""
        text = self._pending + new
        places = [place for stop in self._stop if (place := text.find(stop)) >= 0]
        if places:
            self.stopped, self._pending = True, ""
            return text[: min(places)]
        longest = max((len(stop) - 1 for stop in self._stop), default=0)
        sizes = range(min(longest, len(text)), 0, -1)
        pending = next((n for n in sizes if any(s.startswith(text[-n:]) for s in self._stop)), 0)
        self._pending = text[len(text) - pending :]
        return text[: len(text) - pending]
