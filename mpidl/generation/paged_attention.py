"""Attention over a paged KV cache, for the attention interface of transformers.

The model sees one sequence whose tokens are the rows of a pass. Its own mask function, applied to
the true positions, decides which keys a query sees, so masks need no code here. Layers
with a sliding window have a second cache, which holds only the keys within that window.

On CPUs, a token's result must not depend on the other rows. Queries are therefore cut into tiles
whose shape depends only on their position, and each expert gets its tokens in tiles of a fixed
size. On GPUs, all rows form one attention call.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module
from transformers import AttentionInterface, AttentionMaskInterface
from transformers.integrations.moe import ExpertsInterface

from mpidl.base.patches.pretrained import renamed_implementation
from mpidl.generation.blocks import BLOCK
from mpidl.generation.decoder import Indices, find_spans

PREFIX = "mpidl_"  # of the names of these implementations; the model's own name follows
KEY_STEP = 32  # on CPUs, the keys of a tile are padded to a multiple of this number
_HARMLESS = {"position_ids", "cache_position"}  # tensor arguments that attention does not read
_PASS: ContextVar[PagedPass | None] = ContextVar("paged pass", default=None)
_LOCK = threading.RLock()  # a model's configuration is shared by the threads that use it


class UnsupportedFeatureError(Exception):
    """Raised if a model needs something that the paged engine lacks."""


class PagedCache:
    """The keys and values of each attention call of a pass, with shape (slots, heads, width)."""

    def __init__(self) -> None:
        self.slots = 0
        self.tensors: list[Tensor] = []

    def reserve(self, blocks: int) -> None:
        """Enlarge the tensors one at a time, keeping their contents."""
        for index, old in enumerate(self.tensors):
            if len(old) < blocks * BLOCK:
                self.tensors[index] = old.new_empty(blocks * BLOCK, *old.shape[1:])
                self.tensors[index][: len(old)] = old
        self.slots = blocks * BLOCK

    def store(self, index: int, slots: Tensor, values: Tensor) -> Tensor:
        """Write the first rows of `values` (1, heads, rows, width); return the whole tensor."""
        if index == len(self.tensors):
            self.tensors.append(values.new_empty(self.slots, values.shape[1], values.shape[3]))
        return self.tensors[index].index_copy_(0, slots, values[0].transpose(0, 1)[: len(slots)])


class _Tiles(NamedTuple):
    """The tiles of one attention call, as arrays or tensors.

    Attributes:
        rows: (tiles, queries), the row of each query.
        slots: (tiles, keys), the cache slot of each key. Padding repeats a key of the sequence,
            since other slots may hold NaN.
        key_positions: (tiles, keys).
        key_owners: (tiles, keys), the sequence of each key.
    """

    rows: Any
    slots: Any
    key_positions: Any
    key_owners: Any


def _list_keys(table: Indices, owner: int, cached: range, keys: range) -> tuple[Indices, ...]:
    """Return the slots, positions and owners of `keys`. Those that are not `cached` are padding."""
    positions = np.arange(keys.start, keys.stop)
    stored = np.minimum(positions, cached.stop - 1)
    if cached.start:
        stored = np.maximum(stored, cached.start)
    slots = table[owner, stored // BLOCK] * BLOCK + stored % BLOCK
    return slots, positions, np.where(positions == stored, owner, -1)


def _cut_tiles(
    rows: Mapping[str, Indices], table: Indices, window: int, *, is_prefill: bool, is_exact: bool
) -> tuple[list[_Tiles], Indices]:
    """Return the attention calls of a pass, and the index of each row among their queries."""

    def first_key(position: int) -> int:
        return max(position - window + 1, 0)

    spans = find_spans(rows)
    places = np.zeros(len(rows["tokens"]), np.int64)
    if is_prefill and not is_exact:
        ranges = {owner: range(first_key(seen - length), seen) for owner, _, length, seen in spans}
        keys = [_list_keys(table, owner, cached, cached) for owner, cached in ranges.items()]
        queries = np.flatnonzero(rows["visible"])
        places[queries] = queries
        joined = (np.concatenate(column)[None] for column in zip(*keys, strict=True))
        return [_Tiles(queries[None], *joined)], places
    size = BLOCK if is_prefill else 1
    longest = min(max(span.seen for span in spans), window)
    by_length: dict[int, list[tuple[Any, ...]]] = defaultdict(list)
    for owner, first, length, seen in spans:
        begin = seen - length
        for start in range(begin - begin % size, seen, size):
            positions = np.arange(start, start + size)
            is_real = (begin <= positions) & (positions < seen)
            low = first_key(start)
            count = -(-(start + size - low if is_exact else longest) // KEY_STEP) * KEY_STEP
            cached = range(first_key(begin), min(start + size, seen))
            keys_seen = _list_keys(table, owner, cached, range(low, low + count))
            queries = np.minimum(np.maximum(positions, begin), seen - 1) + (first - begin)
            by_length[count].append((is_real, queries, *keys_seen))
    calls = []
    offset = 0
    for tiles in by_length.values():
        is_real, *arrays = map(np.array, zip(*tiles, strict=True))
        places[arrays[0][is_real]] = offset + np.flatnonzero(is_real)
        offset += is_real.size
        calls.append(_Tiles(*arrays))
    return calls, places


@dataclass
class _MaskRule:
    """Takes the place of an attention mask: the model's function of the two positions."""

    function: Callable[..., Tensor]
    window: int  # the maximum number of keys that a query sees
    biases: dict[tuple[int, int], Tensor] = field(default_factory=dict)


def describe_mismatch(error: Exception) -> str:
    """Return in one line why a model has failed in its first paged pass."""
    if _MaskRule.__name__ in str(error):
        return "it computes with the attention mask outside the attention interface"
    cause = str(error).partition("\n")[0][:200]
    return f"a paged pass fails with {type(error).__name__}: {cause}"


@dataclass
class _CacheLayout:
    """The indices with which the layers of one cache write and read it in a pass.

    Attributes:
        slots: The slot of each row that is not padding.
        places: The index of each row among the queries of the tiles.
        calls: The number of attention calls so far.
    """

    slots: Tensor
    tiles: list[_Tiles]
    places: Tensor
    calls: int = 0


class PagedPass:
    """The state of one forward pass.

    Args:
        caches: The KV caches by the window of their layers, which is `sys.maxsize` for all keys.
        send: Copies a tensor to the model's device.
        is_exact: Make each row's result independent of the other rows, bit for bit.

    Attributes:
        calls: The number of attention calls so far.
        expert_calls: The number of expert layers that have been cut into tiles.
        has_window: Whether the mask of any call had a window.
    """

    def __init__(
        self,
        rows: Mapping[str, Indices],
        caches: Mapping[int, PagedCache],
        send: Callable[[Tensor], Tensor],
        *,
        is_prefill: bool,
        is_exact: bool,
    ) -> None:
        def upload(array: Indices) -> Tensor:
            return send(torch.tensor(array))

        self.is_exact = is_exact
        self.calls = 0
        self.expert_calls = 0
        self.has_window = False
        self.count = int(np.count_nonzero(rows["visible"]))  # the other rows are padding
        self.tokens = upload(rows["tokens"])
        self.positions = upload(rows["positions"])
        self._owners = upload(rows["owner"])
        self._rows = rows
        self._caches = caches
        self._upload = upload
        self._is_prefill = is_prefill
        self._layouts: dict[int, _CacheLayout] = {}
        for window in caches:
            if caches[window].tensors:  # a copy between the layers would wait for a GPU
                self._add_layout(window)

    def _add_layout(self, window: int) -> _CacheLayout:
        rows = self._rows
        table = rows["table"]
        slots = rows["slots"]
        if window < sys.maxsize:
            table = rows["window_table"]
            slots = table[rows["owner"], rows["positions"] // BLOCK] * BLOCK + slots % BLOCK
        tiles, places = _cut_tiles(
            rows, table, window, is_prefill=self._is_prefill, is_exact=self.is_exact
        )
        self._layouts[window] = _CacheLayout(
            self._upload(slots[: self.count]),
            [_Tiles(*map(self._upload, arrays)) for arrays in tiles],
            self._upload(places),
        )
        return self._layouts[window]

    @contextmanager
    def active(self, config: Any) -> Iterator[None]:
        """Make the model with this configuration use the paged cache in a `with` block."""
        _register()
        with _LOCK, ExitStack() as stack:
            stack.callback(_PASS.reset, _PASS.set(self))
            stack.enter_context(renamed_implementation(config, "attn", PREFIX))
            if self.is_exact:
                stack.enter_context(renamed_implementation(config, "experts", PREFIX))
            yield

    def attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        rule: _MaskRule,
        kernel: Callable[..., Tensor],
    ) -> Tensor:
        """Store the new keys and values, and return the outputs (1, rows, heads, width)."""
        self.has_window |= rule.window < sys.maxsize
        window = min(self._caches)
        if rule.window > window:
            window = sys.maxsize
        layout = self._layouts.get(window) or self._add_layout(window)
        keys = self._caches[window].store(2 * layout.calls, layout.slots, key)
        values = self._caches[window].store(2 * layout.calls + 1, layout.slots, value)
        layout.calls += 1
        self.calls += 1
        groups = query.shape[1] // key.shape[1]
        queries = query[0].transpose(0, 1)
        outputs = []
        for index, tiles in enumerate(layout.tiles):
            # The heads that share their keys become further queries, so that no key is repeated.
            grouped = _gather(queries, tiles.rows).unflatten(1, (-1, groups)).flatten(2, 3)
            if (index, groups) not in rule.biases:
                bias = self._build_bias(rule, tiles, query.dtype)
                rule.biases[index, groups] = bias.repeat(1, groups, 1)[:, None]
            operands = grouped, _gather(keys, tiles.slots), _gather(values, tiles.slots)
            mixed = kernel(*operands, rule.biases[index, groups])
            mixed = mixed.unflatten(2, (groups, -1)).permute(0, 3, 1, 2, 4)
            outputs.append(mixed.reshape(tiles.rows.numel(), query.shape[1], -1))
        return torch.cat(outputs).index_select(0, layout.places)[None]

    def _build_bias(self, rule: _MaskRule, tiles: _Tiles, dtype: torch.dtype) -> Tensor:
        """Return the additive mask (tiles, queries, keys)."""
        zero = self.positions.new_zeros(1, 1, 1)  # the index in the batch, and the head
        positions = self.positions[tiles.rows][:, :, None]
        is_visible = rule.function(zero, zero, positions, tiles.key_positions[:, None])
        is_visible = is_visible & (
            self._owners[tiles.rows][:, :, None] == tiles.key_owners[:, None]
        )
        bias = torch.zeros(is_visible.shape, dtype=dtype, device=is_visible.device)
        return bias.masked_fill_(~is_visible, -torch.inf)


def _gather(rows: Tensor, indices: Tensor) -> Tensor:
    """Select from (rows, heads, width) by (tiles, n) indices; return (tiles, heads, n, width)."""
    return rows.index_select(0, indices.flatten()).unflatten(0, indices.shape).transpose(1, 2)


def _attend_unfused(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    bias: Tensor,
    *,
    scale: float | None,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Compute attention with capped scores or with sinks, which PyTorch's fused kernels lack."""
    if query.is_cpu and len(query) > 1:  # a batched matmul rounds differently for one tile
        attend = partial(_attend_unfused, scale=scale, softcap=softcap, sinks=sinks)
        tiles = zip(*(tensor.split(1) for tensor in (query, key, value, bias)), strict=True)
        return torch.cat([attend(*tile) for tile in tiles])
    scores = query.contiguous() @ key.transpose(2, 3) * (scale or query.shape[3] ** -0.5)
    if softcap:
        scores = torch.tanh(scores / softcap) * softcap
    scores = scores + bias
    if sinks is not None:
        per_query = sinks.reshape(key.shape[1], -1, 1)
        per_query = per_query.repeat_interleave(query.shape[2] // per_query.shape[1], 1)
        scores = torch.cat([scores, per_query.expand(len(query), -1, -1, -1)], 3)
    weights = scores.softmax(3, dtype=torch.float32).to(value.dtype)
    return weights[..., : key.shape[2]] @ value


def _attend(original: str, module: Module, *tensors: Any, **options: Any) -> Any:
    """Implement the attention interface. Outside a paged pass, call the model's own function."""
    if (current := _PASS.get()) is None:
        eager = getattr(sys.modules[type(module).__module__], "eager_attention_forward", None)
        return AttentionInterface().get(original, eager)(module, *tensors, **options)
    query, key, value, *masks = tensors
    rule = masks[0] if masks else options.pop("attention_mask", None)
    sinks = options.pop("s_aux", None)
    if not isinstance(rule, _MaskRule):
        raise UnsupportedFeatureError("it builds its own attention mask")
    if (len(query), query.shape[2], key.shape[2]) != (1, *[len(current.tokens)] * 2):
        raise UnsupportedFeatureError("its attention does not have one key for each token")
    for name, option in options.items():
        if isinstance(option, Tensor) and name not in _HARMLESS:
            raise UnsupportedFeatureError(f"its attention takes the tensor {name}")
    scale = options.get("scaling")
    softcap = None if original == "sdpa" else options.get("softcap")  # as in transformers
    kernel = partial(torch.nn.functional.scaled_dot_product_attention, scale=scale)
    if softcap or sinks is not None:
        kernel = partial(_attend_unfused, scale=scale, softcap=softcap, sinks=sinks)
    return current.attend(query, key, value, rule, kernel), None


def _make_mask(original: str, **options: Any) -> Any:
    """Implement the mask interface. Outside a paged pass, call the model's own function."""
    if _PASS.get() is None:
        return AttentionMaskInterface()[original](**options)
    if options.get("use_vmap"):
        raise UnsupportedFeatureError("it has a custom attention mask")
    return _MaskRule(options["mask_function"], options.get("local_size") or sys.maxsize)


def _mix_experts(original: str, module: Module, *tensors: Tensor, **named: Tensor) -> Any:
    """Implement the experts interface, with matmuls whose shape does not depend on the routing."""
    forward = inspect.unwrap(type(module).forward)
    if (current := _PASS.get()) is None:
        return ExpertsInterface().get(original, forward)(module, *tensors, **named)
    current.expert_calls += 1
    hidden, experts, weights = inspect.signature(forward).bind(module, *tensors, **named).args[1:]
    rows, choices = experts.shape
    size = 4 * -(-rows * choices // (4 * module.num_experts))  # about an expert's mean load
    outputs = hidden.new_zeros(rows * choices, hidden.shape[1])
    routed = experts[: current.count].flatten()
    for expert in routed.unique().tolist():
        for pairs in (routed == expert).nonzero()[:, 0].split(size):
            padded = torch.cat([pairs, pairs[:1].expand(size - len(pairs))])
            routing = experts.flatten()[padded, None], weights.flatten()[padded, None]
            outputs[pairs] = forward(module, hidden[padded // choices], *routing)[: len(pairs)]
    return sum(outputs.view(rows, choices, -1).unbind(1))


@cache
def _register() -> None:
    for original in ("eager", *AttentionInterface()):
        AttentionInterface.register(PREFIX + original, partial(_attend, original))
        AttentionMaskInterface.register(PREFIX + original, partial(_make_mask, original))
    for original in ("eager", *ExpertsInterface()):
        ExpertsInterface.register(PREFIX + original, partial(_mix_experts, original))
