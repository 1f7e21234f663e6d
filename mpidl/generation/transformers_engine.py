"""The fallback engine for transformers models, with the interface of `Engine`.

The model's own `generate` method manages the KV cache and applies the generation configuration, so
every architecture works. It cannot be advanced step by step, so it runs in a helper thread that
strictly alternates with the caller: a logits processor hands over the logits, and waits for the
tokens that the caller samples.
"""

from __future__ import annotations

import itertools
import queue
import threading
import weakref
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.adapter.device import TorchDevice
from mpidl.adapter.tracking.failures import describe_failure
from mpidl.base.log import logger
from mpidl.errors import BackendError, ConfigError, MpidlError, is_memory_error, wrap
from mpidl.generation.engine import Finished, Reason, Request, check_request
from mpidl.generation.fallback.layer_state import LayerStateWatch
from mpidl.generation.fallback.padding import PaddingRules
from mpidl.models.pretrained.model import find_logit_error
from mpidl.models.pretrained.positions import find_scaled_length
from mpidl.models.pretrained.processor import (
    NAME_TOKENIZER,
    Processor,
    find_tokenizer,
)
from mpidl.models.weights.module import find_module_source
from mpidl.nn import Model

BATCH = 16  # sequences that are generated at the same time, by default
PROBED_PADDING = 3  # tokens
# The engine samples the tokens and decides when to stop, so these settings of the model are unset.
_OVERRIDES: dict[str, Any] = {
    "do_sample": False,
    "num_beams": 1,
    "num_return_sequences": 1,
    "use_cache": True,
    "cache_implementation": None,  # a static cache may be shared by the calls of one model
    **dict.fromkeys(("temperature", "top_k", "top_p", "max_length", "max_time", "stop_strings")),
    # Speculative decoding would call the logits processors for tokens that it then discards.
    **dict.fromkeys(("prompt_lookup_num_tokens", "assistant_early_exit", "use_mtp")),
}


def generate_options(limit: int, stop: frozenset[int], *, has_penalty: bool) -> dict[str, Any]:
    """Return the arguments of `generate` for a completion of at most `limit` tokens.

    Args:
        has_penalty: The request's repetition penalty replaces the model's.
    """
    options = _OVERRIDES | {"max_new_tokens": limit, "eos_token_id": sorted(stop) or None}
    options |= {"pad_token_id": min(stop, default=0)}
    return options | ({"repetition_penalty": 1.0} if has_penalty else {})


def find_processor(holder: Any, model: Any, own: Processor | None, given: Path | None) -> Processor:
    """Return the processor with which the language model within a module generates text.

    Args:
        holder: The module, or the `Model` that wraps it.
        own: The processor of a Hugging Face model; None for a user's module.
        given: The tokenizer. None selects the module's attribute `tokenizer`, or else the tokenizer
            that the pretrained model was saved with.

    Raises:
        ConfigError: There is no such tokenizer, or it has tokens that the model lacks.
    """
    from transformers import PreTrainedTokenizerBase

    if own is not None:  # the length limit of training does not apply
        return own.with_settings(max_length=find_scaled_length(model))
    module = find_module_source(holder).module if isinstance(holder, Model) else holder
    tokenizer = getattr(module, "tokenizer", None)
    if given is not None or not isinstance(tokenizer, PreTrainedTokenizerBase):
        if not (source := given or model.name_or_path):
            what = "the model has no tokenizer: it was not loaded by from_pretrained"
            raise ConfigError(what, option="--tokenizer", remedy=NAME_TOKENIZER)
        try:
            tokenizer = find_tokenizer(source, is_trained=given is None)
        except MpidlError as error:
            raise error.replace(option="--tokenizer", remedy=NAME_TOKENIZER) from error
        if given is None:
            logger.notice(f"using the tokenizer of the pretrained model {source}")
    is_seq2seq = model.config.is_encoder_decoder
    processor = Processor.for_tokenizer(model, "seq2seq" if is_seq2seq else "causal", tokenizer)
    return processor.with_settings(max_length=find_scaled_length(model))


@dataclass(eq=False)
class _Row:
    """A request with its token limit, and the tokens that have been generated for it."""

    number: int
    request: Request
    limit: int
    group: int | str = 0  # see `PaddingRules.find_group`
    tokens: list[int] = field(default_factory=list)
    is_done: bool = False

    @property
    def key(self) -> tuple[Any, ...]:
        """The arguments of `generate`, and the group, that the rows of a batch must share."""
        return (
            self.limit,
            self.request.stop,
            self.request.sampling.repetition_penalty != 1,
            self.group,
        )


class _StoppedError(Exception):
    """Ends a call of `generate` from within."""


class _GenerateCall:
    """One call of `generate` for a batch of rows, suspended between its forward passes."""

    def __init__(self, rows: list[_Row], generate: Callable[[Any], Any]) -> None:
        self.rows = rows
        self.passes = 0
        self._tokens: queue.SimpleQueue[list[int] | None] = queue.SimpleQueue()
        self._logits: queue.SimpleQueue[NDArray[Any] | BaseException] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, args=(generate,), daemon=True)

    def _run(self, generate: Callable[[Any], Any]) -> None:
        try:
            generate(self._exchange)
            raise RuntimeError("generate has ended before the completion was finished")
        except _StoppedError:
            pass
        except BaseException as error:  # the caller raises it
            self._logits.put(error)

    def _exchange(self, _: Any, scores: Any) -> Any:
        """Act as the last logits processor, and return scores that force the sampled tokens."""
        self._logits.put(scores.float().cpu().numpy())
        if (tokens := self._tokens.get()) is None:
            raise _StoppedError
        chosen = torch.tensor(tokens, device=scores.device)[:, None]
        return torch.full_like(scores, -torch.inf).scatter_(1, chosen, 0.0)

    def advance(self) -> NDArray[Any]:
        """Run the next forward pass on the last token of each row, and return the logits."""
        self.passes += 1
        if self._thread.ident is None:
            self._thread.start()
        else:
            self._tokens.put([row.tokens[-1] if row.tokens else 0 for row in self.rows])
        if isinstance(logits := self._logits.get(), BaseException):
            raise logits
        return logits

    def close(self) -> None:
        """End the call, which frees its KV cache."""
        self._tokens.put(None)
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join()


def explain_failure(error: Exception, action: str = "generate") -> MpidlError:
    """Return the error for a failed pass. Lack of memory does not make its prompts bad records."""
    if is_memory_error(error):
        wrapped = wrap(error, "generating text" if action == "generate" else "predicting")
        return BackendError(wrapped.what, remedy=wrapped.remedy)
    what = f"the model cannot {action}: {describe_failure(error)}"
    return MpidlError(what, remedy="check the model and the prompt")


def _close_calls(calls: list[_GenerateCall]) -> None:
    for call in calls:
        call.close()


class TransformersEngine:
    """Generates completions with a transformers model or a `PeftModel`; see `Engine`.

    Requests that wait at the same time are batched if that changes their logits only by rounding.
    In bf16 that often changes a token, so a 16-bit model is batched only on request. Batches
    take turns, unless the model keeps state in its layers.

    Args:
        length: The context length in tokens.
        batch_size: The maximum number of sequences in a forward pass; 0 selects the default.
    """

    def __init__(
        self,
        model: Any,
        device: TorchDevice,
        length: int,
        batch_size: int = 0,
        on_error: Callable[[int, Exception], None] | None = None,
    ) -> None:
        self._model, self._device, self.length, self._on_error = model, device, length, on_error
        self._is_seq2seq = bool(model.config.is_encoder_decoder)
        # PEFT's prompt learning modifies the model during each `generate`.
        learns_prompt = hasattr(model, "prompt_encoder")
        self._padding = PaddingRules(model)
        self._probed: dict[int, bool] = {}  # the results of `_keeps_rows_apart`
        self._state = LayerStateWatch(model)
        self.batch_size = batch_size or (BATCH if model.dtype.itemsize > 2 else 1)
        self.capacity = 1 if learns_prompt else batch_size or BATCH  # no batch starts beyond it
        self._numbers = itertools.count()
        self._waiting: list[_Row] = []
        self._calls: list[_GenerateCall] = []
        weakref.finalize(self, _close_calls, self._calls)
        self.vocabulary = int(model.get_input_embeddings().num_embeddings)
        self.passes = 0

    @property
    def busy(self) -> bool:
        """Whether any request is waiting or running."""
        return bool(self._waiting or self._calls)

    def check(self, request: Request) -> None:
        """Raise `ConfigError` if the prompt or `max_tokens` is invalid."""
        check_request(request, self.vocabulary, self.length - (not self._is_seq2seq))

    def submit(self, request: Request) -> int:
        """Queue a request and return its id."""
        self.check(request)
        room = self.length - (1 if self._is_seq2seq else len(request.prompt))
        limit = min(request.max_tokens, room)
        group = self._padding.find_group(len(request.prompt), limit)
        self._waiting.append(_Row(next(self._numbers), request, limit, group))
        return self._waiting[-1].number

    def cancel(self, number: int) -> None:
        """Cancel a request."""
        self._waiting = [row for row in self._waiting if row.number != number]
        for row in itertools.chain.from_iterable(call.rows for call in self._calls):
            row.is_done |= row.number == number
        self._close_finished()

    def step(self) -> tuple[list[tuple[int, int]], list[Finished]]:
        """Run a pass of the next batch; return the new (id, token) pairs and the ended requests."""
        self._admit()
        written: list[tuple[int, int]] = []
        ended: list[Finished] = []
        if not self._calls:
            return written, ended
        call = self._calls.pop(0)
        self._calls.append(call)  # the batches take turns
        self.passes += 1
        try:
            logits = call.advance()
        except Exception as error:
            self._fail(call.rows, explain_failure(error))
        else:
            if call.passes == 2:
                self._state.inspect()
            for row, scores in zip(call.rows, logits, strict=True):
                if not row.is_done and (reason := self._extend(row, scores, written)):
                    row.is_done = True
                    ended.append(Finished(row.number, tuple(row.tokens), reason))
        self._close_finished()
        return written, ended

    def _extend(
        self, row: _Row, logits: NDArray[Any], written: list[tuple[int, int]]
    ) -> Reason | None:
        """Sample the next token of a row; return the reason if this ends the completion."""
        request, count = row.request, len(row.tokens)
        if count < len(request.written):  # replayed, so that the rounding is the same as before
            row.tokens.append(request.written[count])
        else:
            previous = row.tokens if self._is_seq2seq else [*request.prompt, *row.tokens]
            try:
                token = row.request.sampling.choose(logits, count, previous)
            except MpidlError as error:
                self._fail([row], error)
                return None
            if token in request.stop:
                return "stop"
            row.tokens.append(token)
            written.append((row.number, token))
        return "length" if count + 1 >= row.limit else None

    def _fail(self, rows: list[_Row], error: MpidlError) -> None:
        failed = [row for row in rows if not row.is_done]
        for row in failed:
            row.is_done = True
        if self._on_error is None:
            raise error
        for row in failed:
            self._on_error(row.number, error)

    def _close_finished(self) -> None:
        for call in [call for call in self._calls if all(row.is_done for row in call.rows)]:
            self._calls.remove(call)
            call.close()

    def _admit(self) -> None:
        """Start batches of waiting requests, oldest first, while there is room."""
        self._close_finished()
        while self._waiting and sum(len(call.rows) for call in self._calls) < self.capacity:
            if self._calls and not self._state.is_absent:
                return
            rows = self._choose_batch(self._waiting[0])
            self._waiting = [row for row in self._waiting if row not in rows]
            self._calls.append(_GenerateCall(rows, self._bind_generate(rows)))

    def _choose_batch(self, first: _Row) -> list[_Row]:
        rows = [row for row in self._waiting if row.key == first.key]
        equal = [row for row in rows if len(row.request.prompt) == len(first.request.prompt)]
        del rows[self.batch_size :], equal[self.batch_size :]
        if rows != equal and self._keeps_rows_apart(PROBED_PADDING):
            return rows
        if len(equal) > 1 and self._keeps_rows_apart(0):
            return equal
        return [first]

    def _keeps_rows_apart(self, padding: int) -> bool:
        """Return whether a padded prompt has the same logits in a batch as alone."""
        if not self._padding.needs_probe or self._probed.get(PROBED_PADDING):
            return True
        if padding not in self._probed:
            self._probed[padding] = self._compare_with_batch(padding)
        return self._probed[padding]

    def _compare_with_batch(self, padding: int) -> bool:
        start = self.vocabulary // 4  # special tokens tend to be first or last
        prompt = [start, start + 1]
        other = [*range(start + 2, start + 4 + padding)]
        try:
            expected = self._probe([prompt])[:, 0]
            actual = self._probe([other, prompt, other])[:, 1]
        except Exception:  # the requests report their own errors
            return False
        is_exact = self._model.dtype.itemsize >= 4 and self._device.kind == "cpu"
        if padding and self._state.is_present and not is_exact:
            return False  # rounding could hide a leak into the state
        return not find_logit_error(actual, expected, is_exact=is_exact)

    def _probe(self, prompts: list[list[int]]) -> NDArray[np.float32]:
        """Return the logits (2, prompts, vocabulary) of a prefill pass and a decoding pass."""
        # An encoder-decoder model may have a smaller vocabulary for its output.
        token = min(self.vocabulary // 4, 5)
        rows = [_Row(0, Request(prompt), 3, tokens=[token]) for prompt in prompts]
        with closing(_GenerateCall(rows, self._bind_generate(rows))) as call:
            return np.stack([call.advance(), call.advance()])

    def _bind_generate(self, rows: list[_Row]) -> Callable[[Any], Any]:
        """Return a function that calls `generate` for these rows with a logits processor."""
        model, device, (limit, stop, has_penalty, _) = self._model, self._device, rows[0].key
        prompts = [list(row.request.prompt) for row in rows]
        ids, mask = torch.zeros((2, len(rows), max(map(len, prompts))), dtype=torch.int64)
        for index, prompt in enumerate(prompts):
            place = slice(len(prompt)) if self._is_seq2seq else slice(-len(prompt), None)
            ids[index] = prompt[0]  # as padding; a new token would get a repetition penalty
            ids[index, place], mask[index, place] = torch.tensor(prompt), 1
        options = generate_options(limit, stop, has_penalty=has_penalty)
        state = self._state  # the thread must not keep the engine alive

        def generate(processor: Any) -> None:
            from transformers import LogitsProcessorList

            with device.working(), state.isolated():
                inputs = {"input_ids": device.send(ids), "attention_mask": device.send(mask)}
                processors = LogitsProcessorList([processor])
                model.generate(**inputs, **options, logits_processor=processors)

        return generate
