"""Continuous batching for transformers decoders, and the check that it computes their logits."""

from __future__ import annotations

import inspect
import itertools
import sys
import weakref
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from transformers import GenerationMixin, UnbatchedClassifierFreeGuidanceLogitsProcessor

from mpidl.base.log import logger
from mpidl.errors import BackendError, ConfigError, MpidlError
from mpidl.generation.blocks import BLOCK
from mpidl.generation.completion import GenerationEngine
from mpidl.generation.decoder import ROWS, Indices
from mpidl.generation.engine import BatchingEngine
from mpidl.generation.paged_model import PagedModel, StageTask, TaskResult
from mpidl.generation.passes import LONG, DecodingPasses, Host, WantedToken
from mpidl.generation.sampling import Sampling
from mpidl.generation.transformers_engine import TransformersEngine
from mpidl.models.pretrained.model import (
    find_logit_error,
    find_other_layers,
    has_dynamic_positions,
    unwrap_adapter,
)
from mpidl.models.pretrained.positions import find_dynamic_start, find_scaled_length, find_window
from mpidl.parallel.pretrained.stages import USE_SHARD, find_decoder

CPU_PROMPT_ROWS = 64  # more rows make a CPU's matmuls no faster
PROBED_TOKENS = 6  # of each of two sequences; the last two are decoded
# Settings with which a layer needs more than the hidden states and the standard mask
_SIDE_INPUTS = ("num_kv_shared_layers", "hidden_size_per_layer_input", "keep_window_size")
_CACHES = itertools.count()


class PagedPasses(DecodingPasses):
    """The passes of one engine, with a KV cache of their own.

    Args:
        rows: The rows of a decoding pass; 0 selects the default.
    """

    reserved_positions = 1

    def __init__(self, model: PagedModel, rows: int = 0) -> None:
        self.rows = rows or ROWS
        self.prompt_rows = max(
            CPU_PROMPT_ROWS if model.device.kind == "cpu" else LONG, 2 * self.rows
        )
        self.depth = model.depth
        self.dynamic_start = find_dynamic_start(model.model)
        if (window := find_window(model.model)) < find_scaled_length(model.model):
            self.window = window
        self._model = model
        self._cache = next(_CACHES)
        self._processes = bool(_find_processors(model))
        is_cpu = model.device.kind == "cpu"
        self._pads = not (is_cpu and _computes_rows_separately(model.model.dtype))
        self._shrinks = is_cpu and not rows and model.model.dtype.itemsize >= 4
        weakref.finalize(self, model.freed.append, self._cache)

    def expect(self, requests: int) -> None:
        """Use no more rows than a small job needs, if the rounding is too fine to change a text."""
        if self._shrinks:
            self.rows = min(self.rows, requests)

    def reserve(self, blocks: int, *, is_window: bool = False) -> bool:
        window = self.window if is_window else sys.maxsize
        freed = [self._model.freed.pop() for _ in range(len(self._model.freed))]
        try:
            self._model.submit(StageTask("reserve", {}, self._cache, blocks, freed, window))()
        except BackendError:
            return False
        return True

    def start(self, rows: Host, asked: Sequence[WantedToken]) -> Callable[[], list[int]]:
        if not self._processes:  # the earlier tokens would be most of a message between stages
            asked = [
                wanted._replace(previous=()) if wanted.sampling.repetition_penalty == 1 else wanted
                for wanted in asked
            ]
        count = len(rows["tokens"]) if self._pads else np.count_nonzero(rows["visible"])
        task = StageTask(
            "sample",
            {name: array[: None if array.ndim > 1 else count] for name, array in rows.items()},
            self._cache,
            is_prefill=len(rows["tokens"]) > self.rows,
            sequences=self.rows if self._pads else 0,
            asked=list(asked),
            processes=self._processes,
        )
        return partial(_wait_for_tokens, self._model.submit(task))

    def probe(self, tokens: Indices) -> NDArray[np.float32]:
        """Return the logits of the last two positions of two sequences, by prefill and decoding.

        The decoding pass begins with a row of NaN, which shows in the others if a layer other than
        attention mixes tokens, as a convolution does.
        """
        count = tokens.shape[1]
        table = np.vstack([tokens, tokens[0]])

        def run(pairs: list[tuple[int, int]], **options: Any) -> TaskResult:
            owners, positions = np.array(pairs).T
            rows = {
                "tokens": table[owners, positions],
                "positions": positions,
                "slots": owners * BLOCK + positions,
                "owner": owners,
                "visible": positions + 1,
                "table": np.arange(3)[:, None],
            }
            return self._model.submit(StageTask("probe", rows, self._cache, **options))()

        self.reserve(3)
        run([*itertools.product(range(2), range(count - 2))], is_prefill=True)
        decoded = [(2, 0), *itertools.product(range(2), range(count - 2, count))]
        asked = [WantedToken(row, Sampling(), 0) for row in range(1, len(decoded))]
        return run(decoded, asked=asked, poisons=True)["logits"]


@cache
def _computes_rows_separately(dtype: torch.dtype) -> bool:
    """Return whether a CPU's matmul is a loop of dot products, so that padding only costs time.

    PyTorch does this for fp16 and bf16 if the processor has no instructions for them.
    """
    if dtype.itemsize > 2 or torch.backends.cpu.get_cpu_capability() != "AVX2":
        return False
    generator = torch.Generator().manual_seed(0)
    x, weight = (torch.randn(count, 256, generator=generator).to(dtype) for count in (33, 96))
    # The exact result is 0, so any other order of the sums changes it.
    x = torch.cat([x, x.flip(1)], 1)
    weight = torch.cat([weight, -weight.flip(1)], 1)
    return all(
        torch.equal((x @ matrix)[:count], x[:count] @ matrix)
        for matrix in (weight.T, weight.T.contiguous())
        for count in (1, 2, 7, 16)
    )


def _wait_for_tokens(wait: Callable[[], TaskResult]) -> list[int]:
    return [int(token) for token in wait().get("tokens", ())]


def _find_processors(model: PagedModel) -> Sequence[Any]:
    """Return the logits processors of a request that has a stop token and no penalty of its own."""
    with model.device.working():
        processors: Sequence[Any] = model.sampler.find_processors(
            (1,), 1 << 20, frozenset([0]), False
        )
    return processors


def _count_tokens(model: PagedModel) -> int:
    return int(model.model.get_input_embeddings().num_embeddings)


def choose_engine(
    model: PagedModel, length: int, rows: int, blocks: int, *, name: str, announce: bool
) -> Callable[..., GenerationEngine]:
    """Return the factory of the paged engine if it can run a model, and else of the fallback.

    Args:
        rows: The sequences in a decoding pass; 0 selects the default.
        blocks: See `BatchingEngine`.
        name: The value of --engine.
        announce: Log the reason for a fallback.

    Raises:
        ConfigError: The model is split over ranks, which the fallback does not support.
    """
    is_requested = name == "transformers"
    reason = "the engine of transformers was selected" if is_requested else find_obstacle(model)
    if not reason:
        return partial(_make_paged_engine, model, length, rows, blocks)
    if model.is_split:
        what = (
            f"pipeline=N and tensor=N need the paged engine, which cannot run this model: {reason}"
        )
        raise ConfigError(what, option="--parallel", remedy=USE_SHARD)
    if announce and not is_requested:
        logger.notice(f"generating with transformers, without continuous batching: {reason}")
    return partial(TransformersEngine, model.model, model.device, length, rows)


def _make_paged_engine(
    model: PagedModel,
    length: int,
    rows: int,
    blocks: int,
    on_error: Callable[[int, Exception], None] | None = None,
) -> BatchingEngine:
    return BatchingEngine(PagedPasses(model, rows), length, _count_tokens(model), blocks, on_error)


def find_obstacle(model: PagedModel) -> str:
    """Return why the paged engine cannot run a model, or "" if it reproduces a plain forward pass.

    Raises:
        BackendError: There is not enough memory for the comparison.
    """
    if reason := _find_missing_feature(model.model):
        return reason
    try:
        guidance = UnbatchedClassifierFreeGuidanceLogitsProcessor
        if any(isinstance(processor, guidance) for processor in _find_processors(model)):
            return "its generation configuration sets guidance_scale"
        return _compare_logits(model)
    except BackendError:
        raise
    except MpidlError as error:
        return str(error.what).partition("\n")[0]
    except Exception as error:
        return f"its generation configuration fails: {type(error).__name__}: {error}"


def _find_missing_feature(model: Any) -> str:
    """Name what a short comparison cannot reveal, or what would make it fail less clearly."""
    inner = unwrap_adapter(model)
    config = inner.config.get_text_config()
    adapters = getattr(model, "peft_config", {}).values()
    prepare = type(inner).prepare_inputs_for_generation
    other_layers = find_other_layers(inner)
    reasons = {
        "it is an encoder-decoder model": inner.config.is_encoder_decoder,
        "its adapter depends on the prompt": any(
            adapter.is_prompt_learning or getattr(adapter, "alora_invocation_tokens", None)
            for adapter in adapters
        ),
        "it has its own code for generation": (
            getattr(inner.generate, "__func__", None) is not GenerationMixin.generate
            or not prepare.__module__.startswith("transformers.")
        ),
        "it takes no position_ids": "position_ids"
        not in inspect.signature(inner.forward).parameters,
        f"it has layers of the type {', '.join(other_layers)}": other_layers,
        "its rotary embedding depends on the sequence length": has_dynamic_positions(inner),
        "its attention is scaled by the sequence length": (
            getattr(config, "attn_temperature_tuning", False)
        ),
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def advise_split(model: torch.nn.Module) -> str:
    """Return the remedy for a model that tensor parallelism cannot split."""
    config = find_decoder(model)[1].config
    has_plan = getattr(config, "base_model_pp_plan", None) and model.is_backend_compatible()
    has_side_inputs = any(getattr(config, name, None) for name in _SIDE_INPUTS)
    if has_plan and not has_side_inputs and not _find_missing_feature(model):
        return "use --parallel pipeline=N"
    return USE_SHARD


def _draw_probe(model: PagedModel) -> Indices:
    """Return two short sequences of ordinary tokens; special ones tend to be first or last."""
    vocabulary = _count_tokens(model)
    random = np.random.default_rng(0)
    return random.integers(vocabulary // 8, vocabulary // 2 + 1, (2, PROBED_TOKENS))


def compute_plain_logits(model: PagedModel, *, verifies: bool = False) -> NDArray[np.float32]:
    """Return the logits of the model's own forward pass for two short sequences."""
    tokens = _draw_probe(model)
    inputs = {"input_ids": tokens, "attention_mask": np.ones_like(tokens)}
    return model.submit(StageTask("logits", inputs, verifies=verifies))()["logits"]


def _compare_logits(model: PagedModel) -> str:
    actual = PagedPasses(model).probe(_draw_probe(model))
    expected = compute_plain_logits(model)[:, -2:].reshape(actual.shape)
    if np.isnan(expected).any():
        return "its logits are not finite"
    if np.isnan(actual).any():
        return "it has layers other than attention that mix tokens"
    is_exact = model.model.dtype.itemsize >= 4 and model.device.kind == "cpu"
    error = find_logit_error(actual, expected, is_exact=is_exact)
    return f"its logits differ from a plain forward pass by {error:.1%}" if error else ""
