"""Generates text with the transformers model inside a trained PyTorch module."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from mpidl.errors import ConfigError, MpidlError
from mpidl.generation.sampling import Sampling
from mpidl.log import logger
from mpidl.models.weights.module import find_submodule
from mpidl.nn import Model


def find_language_model(model: Model) -> Any:
    """Return the submodule that has the `generate` method of transformers, or None."""
    if "transformers" not in sys.modules:
        return None
    from transformers import GenerationMixin

    def generates(module: Any) -> bool:
        is_peft = "peft" in sys.modules and isinstance(module, sys.modules["peft"].PeftModel)
        return isinstance(module.get_base_model() if is_peft else module, GenerationMixin)

    return find_submodule(model, generates, "language model")


class PretrainedGenerator:
    """Calls the `generate` method of a transformers model.

    Args:
        language_model: The result of `find_language_model`.
        tokenizer: A folder, a tokenizer.json or a model on the Hugging Face hub. None: the module's
            attribute `tokenizer`, or else the tokenizer that the pretrained model was saved with.

    Raises:
        ConfigError: There is no such tokenizer, or it has tokens that the model lacks.
    """

    def __init__(self, model: Model, language_model: Any, tokenizer: Path | None) -> None:
        from mpidl.nn.torch.device import device_of

        self._device = device_of(model.ops)
        self._model = language_model.eval()
        layer: Any = model.layers[0]
        self._tokenizer = _choose_tokenizer(layer.module, language_model, tokenizer)
        rows = len(language_model.get_input_embeddings().weight)
        if len(self._tokenizer) > rows:
            raise _tokenizer_error(
                f"the tokenizer has {len(self._tokenizer):,} tokens, but the model only {rows:,}"
            )

    def stop_tokens(self, texts: Sequence[str], *, eos: bool) -> list[int]:
        """Return the token ids of the stop strings `texts`, plus the EOS tokens if `eos`."""
        tokens = []
        if eos:
            declared = self._model.generation_config.eos_token_id
            declared = self._tokenizer.eos_token_id if declared is None else declared
            tokens = [declared] if isinstance(declared, int) else list(declared or ())
        for text in texts:
            encoded = self._tokenizer.encode(text, add_special_tokens=False)
            if len(encoded) != 1:
                what = f"a stop text must be one token, but {text!r} has {len(encoded)}"
                raise ConfigError(what, option="--stop", remedy="give a text of one token")
            tokens += encoded
        return tokens

    def complete(
        self, prompt: str, max_tokens: int, sampling: Sampling, stop: list[int]
    ) -> tuple[str, int]:
        """Return the completion of a prompt and the number of its tokens."""
        ids = self._tokenizer(prompt, return_tensors="pt")["input_ids"]
        start = 1 if self._model.config.is_encoder_decoder else ids.shape[1]
        options: dict[str, Any] = {"do_sample": sampling.temperature > 0}
        if options["do_sample"]:
            options |= {key: getattr(sampling, key) for key in ("temperature", "top_k", "top_p")}
        if sampling.repetition_penalty != 1:
            options["repetition_penalty"] = sampling.repetition_penalty
        options["max_new_tokens"] = self._limit(ids.shape[1], start, max_tokens)
        with self._device.working(), self._device.seeded(sampling.seed), _reporting():
            ids = ids.to(self._device.kind)
            tokens = self._model.generate(
                input_ids=ids,
                attention_mask=ids.new_ones(ids.shape),
                eos_token_id=stop or None,
                pad_token_id=stop[0] if stop else 0,
                return_dict_in_generate=False,
                **options,
            )[0].tolist()
        if tokens[-1] in stop:
            tokens.pop()
        # Some tokenizers drop the space before the first token that they decode.
        before, whole = (self._tokenizer.decode(part) for part in (tokens[:start], tokens))
        is_prefix = whole.startswith(before)
        text = whole[len(before) :] if is_prefix else self._tokenizer.decode(tokens[start:])
        return text, len(tokens) - start

    def _limit(self, prompt: int, start: int, max_tokens: int) -> int:
        """Return how many tokens to generate, which the context length may reduce."""
        if max_tokens < 1:
            what = f"max_tokens must be at least 1, got {max_tokens}"
            raise ConfigError(what, option="--max-tokens", remedy="raise it")
        length = getattr(self._model.config, "max_position_embeddings", None) or sys.maxsize
        if not 1 <= prompt < length:
            raise ConfigError(
                f"the prompt must have at least 1 token and fewer than the context length of the "
                f"model, got {prompt}",
                where="prompt",
                remedy="shorten the prompt" if prompt else "give a prompt that is not empty",
            )
        return int(min(max_tokens, length - start))


@contextmanager
def _reporting() -> Iterator[None]:
    from mpidl.nn.torch.tracking import failures

    try:
        yield
    except (RuntimeError, ValueError, IndexError) as error:
        what = f"the model cannot generate: {failures.describe_failure(error)}"
        raise MpidlError(what, remedy="check that training did not diverge") from error


def _choose_tokenizer(module: Any, language_model: Any, given: Path | None) -> Any:
    from transformers import AutoTokenizer, PreTrainedTokenizerBase, PreTrainedTokenizerFast

    attribute = getattr(module, "tokenizer", None)
    if given is None and isinstance(attribute, PreTrainedTokenizerBase):
        return attribute
    source = str(given or language_model.name_or_path)
    if not source:
        raise _tokenizer_error("the model has no tokenizer: it was not loaded by from_pretrained")
    try:
        if Path(source).is_file():
            tokenizer = PreTrainedTokenizerFast(tokenizer_file=source)
        else:
            tokenizer = AutoTokenizer.from_pretrained(source, trust_remote_code=False)
    except Exception as error:  # tokenizers raises the base class
        cause = str(error).strip().partition("\n")[0]
        raise _tokenizer_error(f"cannot load a tokenizer from {source}: {cause}") from error
    # Without its files, transformers returns an empty tokenizer of the model's type.
    if len(tokenizer) <= len(tokenizer.all_special_ids) + 1:
        raise _tokenizer_error(f"{source} has no tokenizer files")
    if given is None:
        logger.notice(f"using the tokenizer of the pretrained model {source}")
    return tokenizer


def _tokenizer_error(what: str) -> ConfigError:
    remedy = "name the tokenizer of the training data with --tokenizer"
    return ConfigError(what, option="--tokenizer", remedy=remedy)
