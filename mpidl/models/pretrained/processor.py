"""Converts records to the inputs of a Hugging Face model, with its tokenizer or image processor."""

from __future__ import annotations

import io
import json
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Literal

import msgspec
import numpy as np

from mpidl.base.extras import load_extra
from mpidl.base.files.decoding import decode_json, decode_tree
from mpidl.base.files.nesting import find_nesting_problem
from mpidl.base.files.weight_index import read_json_config
from mpidl.base.log import logger
from mpidl.base.usercode.stored_models import stored_folder
from mpidl.errors import ConfigError, DataError
from mpidl.models.pretrained.folder import ModelFolder, loading, open_folder, unsupported_model
from mpidl.models.pretrained.limits import SHORT_TEXT, clip_text, find_shorter

ModelKind = Literal["embedding", "classification", "causal", "seq2seq"]
Messages = Sequence[Mapping[str, Any]]

IGNORED = -100  # the label of a token that does not count in the loss
TOKENIZER_FILES = ("tokenizer_config.json", "tokenizer.json")
IMAGE_FILES = ("preprocessor_config.json", "processor_config.json")
NAME_TOKENIZER = "name the tokenizer of the training data with --tokenizer"
_SETTINGS = "mpidl_processor.json"
_MARK = "\ue000end\ue000"  # private-use characters, to find the end of a rendered message
_THINK_TAG = re.compile("</?think>")  # templates rewrite these, and the spaces around them
_LONGEST_WORD = 128  # assumed maximum length of an out-of-vocabulary word


class EncodedRecord(dict[str, Any]):
    """Lists of token ids and masks, or the arrays of one image."""

    is_truncated = False


class ProcessorSettings(msgspec.Struct, frozen=True):
    """What a `Processor` needs besides its tokenizer.

    Attributes:
        max_length: The maximum number of tokens of a record.
        eos: The tokens that end a completion.
        pad: The token that pads a batch.
        truncate: Truncate a longer record instead of rejecting it.
        prefix: Precedes every text.
        lowercase: Convert text to lowercase.
        marks_text: Give an example of plain text an end token, and never two start tokens.
    """

    kind: ModelKind
    max_length: int = sys.maxsize
    eos: tuple[int, ...] = ()
    pad: int = 0
    truncate: bool = False
    prefix: str = ""
    lowercase: bool = False
    trust_remote_code: bool = False
    marks_text: bool = False


class Processor:
    """The tokenizer, chat template or image processor of a model. It holds no weights.

    Attributes:
        takes: "text" or "image".
    """

    def __init__(
        self, settings: ProcessorSettings, tokenizer: Any = None, image_processor: Any = None
    ) -> None:
        self.settings, self.tokenizer, self.image_processor = settings, tokenizer, image_processor
        self.kind, self.max_length, self.eos = settings.kind, settings.max_length, settings.eos
        self.takes = "image" if tokenizer is None else "text"

    @classmethod
    def for_model(
        cls,
        model: Any,
        kind: ModelKind,
        folder: ModelFolder,
        max_length: int = 0,
        *,
        is_trained: bool = False,
        **settings: Any,
    ) -> Processor:
        """Load the tokenizer or the image processor of a transformers model from its folder.

        Args:
            max_length: A limit in tokens, which cannot exceed the model's context length.
            is_trained: See `open_tokenizer`.
            settings: Further fields of `ProcessorSettings`.

        Raises:
            ConfigError: The files are missing, or the model takes neither text nor images.
        """
        trusted = folder.trust_remote_code
        if model.main_input_name == "input_ids":
            path = folder.find(*TOKENIZER_FILES)
            tokenizer = open_tokenizer(path, trust_remote_code=trusted, is_trained=is_trained)
            settings["trust_remote_code"] = trusted
            return cls.for_tokenizer(model, kind, tokenizer, max_length, **settings)
        if model.main_input_name != "pixel_values" or kind in ("causal", "seq2seq"):
            raise unsupported_model(folder.name, f"this model of {model.main_input_name}")
        load_extra("PIL", "reading images")
        from transformers.models.auto.image_processing_auto import AutoImageProcessor

        with loading("the image processor", folder.name):
            path = folder.find(*IMAGE_FILES)
            images = AutoImageProcessor.from_pretrained(path, trust_remote_code=trusted)
        return cls(ProcessorSettings(kind), image_processor=images)

    @classmethod
    def for_tokenizer(
        cls, model: Any, kind: ModelKind, tokenizer: Any, max_length: int = 0, **settings: Any
    ) -> Processor:
        """Return the processor of a text model with a given tokenizer; see `for_model`."""
        config = model.config.get_text_config()
        # Added tokens do not count: some tokenizers have one that their model never gets.
        if tokenizer.vocab_size > (vocabulary := getattr(config, "vocab_size", sys.maxsize)):
            sizes = f"{len(tokenizer):,} tokens, but the model only {vocabulary:,}"
            raise ConfigError(f"the tokenizer has {sizes}", remedy=NAME_TOKENIZER)
        length = find_context_length(model)
        # A decoder's tokenizer often understates the context length.
        if not max_length and kind not in ("causal", "seq2seq"):
            max_length = int(tokenizer.model_max_length)
        length = min(length, max_length) if max_length > 0 else length
        eos = getattr(getattr(model, "generation_config", None), "eos_token_id", None)
        eos = tokenizer.eos_token_id if eos is None else eos
        eos = (eos,) if isinstance(eos, int) else tuple(eos or ())
        pads = getattr(config, "pad_token_id", None), tokenizer.pad_token_id, 0
        pad = next(token for token in pads if token is not None and 0 <= token < vocabulary)
        return cls(ProcessorSettings(kind, length, eos, pad, **settings), tokenizer)

    def with_settings(self, **changes: Any) -> Processor:
        """Return a processor with other values for some fields of `ProcessorSettings`."""
        settings = msgspec.structs.replace(self.settings, **changes)
        return Processor(settings, self.tokenizer, self.image_processor)

    def files(self) -> dict[str, bytes]:
        """Return the files from which `from_files` rebuilds the processor of a text model."""
        with tempfile.TemporaryDirectory() as folder:
            self.tokenizer.save_pretrained(folder)
            saved = [path for path in Path(folder).iterdir() if path.is_file()]
            files = {path.name: path.read_bytes() for path in saved}
        return files | {_SETTINGS: msgspec.json.encode(self.settings)}

    @classmethod
    def from_files(cls, files: Mapping[str, bytes]) -> Processor:
        """Rebuild a processor from the result of `files`, on a rank that has no model."""
        settings = decode_json(files[_SETTINGS], ProcessorSettings)
        with tempfile.TemporaryDirectory() as folder:
            for name, content in files.items():
                Path(folder, Path(name).name).write_bytes(content)
            trusted = settings.trust_remote_code
            tokenizer = open_tokenizer(Path(folder), trust_remote_code=trusted, is_trained=True)
        return cls(settings, tokenizer)

    # --- text, as in `mpidl.generation.text.Coder` ---
    @cached_property
    def longest(self) -> int:
        """The maximum number of characters of a token."""
        return max(_LONGEST_WORD, *map(len, self.tokenizer.get_vocab()))

    @property
    def has_template(self) -> bool:
        """Whether the tokenizer has a chat template."""
        return bool(self.tokenizer.chat_template)

    @property  # a cached value would count as state that a training step changes
    def start_token(self) -> int | None:
        """The token that begins a text, if there is one."""
        ids = self.tokenizer.bos_token_id, self.tokenizer.cls_token_id
        return next((token for token in ids if token is not None), None)

    @cached_property
    def unknown_token(self) -> int:
        """The token of text outside the vocabulary; -1 if no token has only that meaning."""
        token = self.tokenizer.unk_token_id
        return -1 if token in (None, self.start_token, self.tokenizer.eos_token_id) else int(token)

    def encode(self, text: str, *, special: bool = True) -> list[int]:
        """Return the token ids of a text, with the special tokens that the tokenizer adds.

        Raises:
            DataError: The text is invalid, or far longer than the model's limit.
        """
        if len(self._clip(_check_text(text, "text"))) < len(text):
            raise self._too_long(f"more than {self.max_length:,}").replace(remedy="shorten it")
        return self._tokenize(text, special)

    def _tokenize(self, text: str, special: bool = False) -> list[int]:
        return list(self.tokenizer(text, add_special_tokens=special, verbose=False)["input_ids"])

    def _clip(self, text: str, tokens: int = 0, *, keeps_end: bool = False) -> str:
        """Drop most of the text beyond the length limit, so that it is never tokenized."""
        return clip_text(text, max(tokens, self.max_length), self._tokenize, keeps_end=keeps_end)

    def _encode_start(self, text: str, *, special: bool = True) -> list[int]:
        """Return the tokens of a training text. Those beyond the length limit may be missing."""
        clipped = self._clip(_check_text(text, "text"), self.max_length + 1)
        if len(clipped) < len(text) and not self.settings.truncate:
            raise self._too_long(f"more than {self.max_length:,}")
        tokens = self._tokenize(clipped, special)
        is_doubled = special and self.settings.marks_text and tokens[:2] == [self.start_token] * 2
        return tokens[1:] if is_doubled else tokens

    def encode_chat(self, messages: Messages | str) -> list[int]:
        """Return the token ids of a conversation, followed by the start of the next answer.

        Raises:
            ConfigError: The tokenizer has no chat template.
            DataError: The messages are invalid, or the template rejects them.
        """
        return self.encode(self._render(read_messages(messages), prompt=True), special=False)

    def decode(self, tokens: Sequence[int]) -> str:
        """Return the text of tokens."""
        skip = self.kind == "seq2seq"
        return str(self.tokenizer.decode(list(tokens), skip_special_tokens=skip))

    def _render(self, messages: Messages, *, prompt: bool) -> str:
        if not self.has_template:
            raise missing_template()
        try:
            options = {"tokenize": False, "add_generation_prompt": prompt}
            return str(self.tokenizer.apply_chat_template(list(messages), **options))
        except Exception as error:  # a template is a program, and can raise anything
            what = f"the chat template rejects the messages: {error}"
            raise DataError(what, remedy="check their roles and their order") from error

    # --- records ---
    def encode_record(self, record: Mapping[str, Any]) -> EncodedRecord:
        """Return the model inputs for one record, without padding.

        An image model reads the field "image": the bytes of a file, a PIL image, or a uint8 array
        with channels last. An encoder reads "text", and "text_pair" if it is present. A causal
        language model reads "messages", or "prompt" and "completion", or "text", and gets labels.

        Raises:
            DataError: A field is missing or invalid, or the record is too long.
        """
        if self.takes == "image":
            return self._encode_image(_get_field(record, "image"))
        if self.kind == "causal":
            return self._encode_example(record)
        names = ["text", "text_pair"] if record.get("text_pair") is not None else ["text"]
        texts = [_check_text(_get_field(record, name), name) for name in names]
        texts[0] = self.settings.prefix + texts[0]
        texts = [text.lower() for text in texts] if self.settings.lowercase else texts
        clipped = self._clip_all(texts) if max(map(len, texts)) > SHORT_TEXT else texts
        if clipped != texts and not self.settings.truncate:
            raise self._too_long(f"more than {self.max_length:,}")
        tokenize = partial(self.tokenizer, *clipped, return_attention_mask=True, verbose=False)
        encoded = EncodedRecord(tokenize())
        if self.settings.truncate and len(encoded["input_ids"]) > self.max_length:
            encoded = EncodedRecord(tokenize(truncation=True, max_length=self.max_length))
            encoded.is_truncated = True
        self._check_length(len(encoded["input_ids"]))
        return encoded

    def _clip_all(self, texts: list[str]) -> list[str]:
        """Clip a text or a pair. Truncation depends on which text is longer, so that is kept."""
        clip = partial(self._clip, keeps_end=self.tokenizer.truncation_side == "left")
        clipped = list(map(clip, texts))
        if len(texts) == 2 and self.settings.truncate:
            shorter = find_shorter(texts, self._tokenize)
            clipped[1 - shorter] = clip(texts[1 - shorter], len(self._tokenize(clipped[shorter])))
        return clipped

    def _check_length(self, tokens: int) -> None:
        if not tokens:
            raise DataError("the text must have at least one token", remedy="remove the record")
        if tokens > self.max_length:
            raise self._too_long(f"{tokens:,}")

    def _too_long(self, tokens: str) -> DataError:
        return DataError(
            f"the record is too long: it has {tokens} tokens, but the model takes at most "
            f"{self.max_length:,}",
            remedy="shorten or split it, or cut it off with --truncate (in training: "
            "model.truncate = true)",
            where="",
            option="--truncate",
        )

    def _encode_image(self, image: Any) -> EncodedRecord:
        images = load_extra("PIL.Image", "reading images")
        failures = ValueError, TypeError, OSError, SyntaxError, images.DecompressionBombError
        try:
            if isinstance(image, bytes):
                upright = load_extra("PIL.ImageOps", "reading images").exif_transpose
                image = upright(images.open(io.BytesIO(image)))
            elif not isinstance(image, images.Image):
                pixels = np.asarray(image)
                if pixels.dtype != np.uint8 or pixels.ndim not in (2, 3):
                    raise ValueError(f"expected uint8 pixels, got {pixels.dtype} {pixels.shape}")
                image = images.fromarray(pixels[..., 0] if pixels.shape[2:] == (1,) else pixels)
            if image.mode.startswith(("I", "F")):  # the conversion would clip its values
                raise ValueError(f"expected 8 bits per channel, got the mode {image.mode}")
            encoded = self.image_processor(images=image.convert("RGB"), return_tensors="pt")
        except failures as error:
            remedy = "convert it to a PNG file or an array (height, width, channels) of uint8"
            raise DataError(f"the image cannot be processed: {error}", remedy=remedy) from error
        return EncodedRecord({name: values[0] for name, values in encoded.items()})

    def _encode_example(self, record: Mapping[str, Any]) -> EncodedRecord:
        """Return the tokens of a record for a language model, with labels for its answers."""
        if record.get("messages") is not None:
            tokens, answers = self._encode_turns(read_messages(record["messages"]))
        elif record.get("prompt") is None and record.get("text") is not None:
            tokens = self._encode_start(record["text"])
            if self.settings.marks_text and record["text"]:
                self._append_end(tokens)
            answers = [range(len(tokens))]
        else:
            fields = [_check_text(_get_field(record, key), key) for key in ("prompt", "completion")]
            tokens, answers = self._encode_pair(*fields)
        labels = [IGNORED] * len(tokens)
        for answer in answers:
            labels[answer.start : answer.stop] = tokens[answer.start : answer.stop]
        is_truncated = self.settings.truncate and len(tokens) > self.max_length
        if is_truncated:
            tokens, labels = tokens[: self.max_length], labels[: self.max_length]
        self._check_length(len(tokens))
        if all(label == IGNORED for label in labels[1:]):
            raise DataError(
                f"the record has no token to predict among its {len(tokens):,} token(s)",
                remedy="give it an assistant message or a completion within the length limit",
            )
        encoded = EncodedRecord(input_ids=tokens, attention_mask=[1] * len(tokens), labels=labels)
        encoded.is_truncated = is_truncated
        return encoded

    def _append_end(self, tokens: list[int]) -> None:
        if self.eos and not (tokens and tokens[-1] in self.eos):
            preferred = self.tokenizer.eos_token_id
            tokens.append(preferred if preferred in self.eos else self.eos[0])

    def _encode_pair(self, prompt: str, completion: str) -> tuple[list[int], list[range]]:
        if self.has_template:
            turns = {"user": prompt, "assistant": completion}.items()
            return self._encode_turns([{"role": role, "content": text} for role, text in turns])
        tokens = self._encode_start(prompt + completion)
        self._append_end(tokens)
        return tokens, [range(_common_length(self._encode_start(prompt), tokens), len(tokens))]

    def _encode_turns(self, messages: Messages) -> tuple[list[int], list[range]]:
        """Return the tokens of a conversation, and the range of each assistant message."""
        whole = self._render(messages, prompt=False)
        tokens, answers = self._encode_start(whole, special=False), []
        for index, message in enumerate(messages):
            if message["role"] != "assistant" or not index or message.get("weight") == 0:
                continue
            before = self._render(messages[:index], prompt=True)
            through = self._render(messages[: index + 1], prompt=False)
            is_stable = whole.startswith(through)
            through = through if is_stable else self._render_through(messages, index, whole)
            # The generation prompt may open a thinking block that the rendered answer lacks.
            is_found = through.startswith(before)
            if not (is_found or through.startswith(self._render(messages[:index], prompt=False))):
                raise DataError(
                    f"cannot locate the answer in message {index + 1}, because the chat template "
                    "renders the conversation differently once later messages are added",
                    remedy="end each record with its first answer, or use another chat template",
                )
            prefixes = (self._encode_start(text, special=False) for text in (before, through))
            start, stop = (_common_length(prefix, tokens) for prefix in prefixes)
            if start > self.max_length:
                break
            answers.append(range(start, stop if is_stable else stop + 1))  # the end-of-turn token
            if index == len(messages) - 1:  # templates drop the reasoning of earlier turns
                _check_answer_kept(message.get("content", ""), whole)
        return tokens, answers

    def _render_through(self, messages: Messages, index: int, whole: str) -> str:
        """Return `whole` up to the end of a message's content, or "" if that cannot be found.

        This is for templates that render the last message differently, as in Qwen3 and Phi-3.
        """
        marked, content = list(messages), messages[index].get("content", "")
        for text in (content, content.rstrip()):  # the mark keeps a template from trimming it
            marked[index] = {**messages[index], "content": text + _MARK}
            head, _, tail = self._render(marked, prompt=False).partition(_MARK)
            if head + tail == whole and tail.startswith(tuple(self.tokenizer.get_added_vocab())):
                return head
        return ""

    def collate(self, records: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Stack encoded records into tensors. Texts are padded on the right to the longest."""
        import torch

        if self.takes == "image":
            if len({record["pixel_values"].shape for record in records}) > 1:
                what = "the image processor leaves the images of a batch with different sizes"
                raise DataError(what, option="--batch-size", remedy="use a batch size of 1")
            return {name: torch.stack([record[name] for record in records]) for name in records[0]}
        shape = len(records), max(len(record["input_ids"]) for record in records)
        padding = {"input_ids": self.settings.pad, "labels": IGNORED}
        arrays = {name: np.full(shape, padding.get(name, 0), np.int64) for name in records[0]}
        for name, array in arrays.items():
            for row, record in zip(array, records, strict=True):
                row[: len(record[name])] = record[name]
        return {name: torch.from_numpy(array) for name, array in arrays.items()}


def find_context_length(model: Any) -> int:
    """Return the number of tokens for which a transformers model has positions."""
    length = getattr(model.config.get_text_config(), "max_position_embeddings", None) or 0
    table = getattr(getattr(model.base_model, "embeddings", None), "position_embeddings", None)
    padding = getattr(table, "padding_idx", None)  # RoBERTa's positions begin after this one
    length -= 0 if padding is None else padding + 1
    return length if length > 0 else sys.maxsize


def open_tokenizer(path: Path, *, trust_remote_code: bool = False, is_trained: bool = False) -> Any:
    """Load a transformers tokenizer from a folder or a tokenizer.json.

    Args:
        is_trained: Whether a run has chosen it. A built-in class may then replace remote code.

    Raises:
        ConfigError: The files are missing or invalid, or the tokenizer needs remote code.
    """
    transformers = load_extra("transformers", "a Hugging Face model")
    with loading("the tokenizer", path):
        if path.is_file():
            return transformers.PreTrainedTokenizerFast(tokenizer_file=str(path))
        load = transformers.AutoTokenizer.from_pretrained
        tokenizer = load(path, trust_remote_code=trust_remote_code)
    # Without its files, transformers returns an empty tokenizer of the model's type.
    if len(tokenizer) <= len(tokenizer.all_special_ids) + 1:
        raise ConfigError("the folder has no tokenizer files", file=path, remedy=NAME_TOKENIZER)
    if not trust_remote_code and (error := find_replaced_tokenizer(tokenizer, path)):
        if not is_trained:
            raise error
        logger.shared_warning(f"{path}: {error.what}")
    return tokenizer


def find_replaced_tokenizer(tokenizer: Any, folder: Path) -> ConfigError | None:
    """Return an error if a built-in class has replaced the remote code that a folder names."""
    config = read_json_config(folder / TOKENIZER_FILES[0])
    wanted = config.get("tokenizer_class") or "of its repository"
    builtin = type(tokenizer).__name__
    is_remote = "Tokenizer" in str(config.get("auto_map"))
    if not is_remote or str(wanted).removesuffix("Fast") == builtin.removesuffix("Fast"):
        return None
    return ConfigError(
        f"the tokenizer {wanted} is remote code, and {builtin} may give other tokens",
        file=folder,
        option="--trust-remote-code",
        remedy="read its .py files; if you trust them, add --trust-remote-code to predict, or "
        "load the tokenizer in a custom module to train. If the built-in class is "
        f"equivalent, delete auto_map from {TOKENIZER_FILES[0]} in a copy of the folder",
    )


def find_tokenizer(name: Path | str, *, is_trained: bool = False) -> Any:
    """Load the transformers tokenizer of a file, a folder or a model on the Hub."""
    path = stored_folder(str(name)) or Path(name)
    path = path if path.exists() else open_folder(name, weights=False).path
    return open_tokenizer(path, is_trained=is_trained)


def read_messages(value: Any) -> list[dict[str, Any]]:
    """Validate chat messages, which may be given as JSON text, and drop their null values.

    Raises:
        DataError: They are not a list of objects with a role and a text.
    """
    try:
        if isinstance(value, str) and (problem := find_nesting_problem(value.encode())):
            raise ValueError(f"their text {problem}")
        value = json.loads(value) if isinstance(value, str) else value
        objects = decode_tree(value, list[dict[str, Any]])
        messages = [{key: item for key, item in m.items() if item is not None} for m in objects]
        for message in messages or [{}]:
            content = message.get("content", "" if "tool_calls" in message else None)
            if not (isinstance(message.get("role"), str) and isinstance(content, str)):
                raise ValueError("each must have the strings 'role' and 'content'")
    except (ValueError, RecursionError) as error:
        raise DataError(
            f"the messages are invalid: {error}",
            remedy='write a list such as [{"role": "user", "content": "Hello"}]',
        ) from error
    return messages


def missing_template() -> ConfigError:
    """Return the error for chat messages that a model cannot take."""
    return ConfigError(
        "chat messages need a chat template, but the model's tokenizer has none",
        remedy="use an instruction-tuned model, or give plain prompts",
    )


def _check_answer_kept(answer: str, rendered: str) -> None:
    """Raise `DataError` unless the words of an answer occur in the rendered text, in order."""
    position = 0
    for word in (match[0] for match in re.finditer(r"\S+", _THINK_TAG.sub(" ", answer))):
        if (position := rendered.find(word, position)) < 0:
            raise DataError(
                f"the chat template drops a part of the last answer, such as {word[:40]!r}",
                remedy="remove that part, or edit the chat template in a copy of the model's "
                "folder; the templates of some reasoning models delete <think> blocks",
            )
        position += len(word)


def _get_field(record: Mapping[str, Any], name: str) -> Any:
    if record.get(name) is None:
        what = f"the record must have the field {name!r}, but has {list(record)}"
        raise DataError(what, column=name, remedy="rename the field")
    return record[name]


def _check_text(value: Any, name: str) -> str:
    try:
        str.encode(value)
    except (TypeError, UnicodeEncodeError) as error:
        what = f"the field {name!r} must be a valid Unicode string, got {value!r:.60}"
        raise DataError(what, column=name, remedy="correct the record") from error
    return str(value)


def _common_length(first: Sequence[int], second: Sequence[int]) -> int:
    """Return the length of the common prefix; a token may span the end of a partial text."""
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(first), len(second)))
