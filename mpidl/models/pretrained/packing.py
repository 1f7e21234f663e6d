"""Sequence packing for text encoders: several texts share a row, so that little padding remains.

A small chunk of a batch job has too few texts of similar lengths to fill a padded batch. Each text
keeps its own positions, and a block-diagonal mask limits attention to the text itself.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

# In these classes of transformers 5, tokens interact only through attention with the given mask.
_ENCODERS = (
    "Bert",
    "Roberta",
    "XLMRoberta",
    "Camembert",
    "DistilBert",
    "MPNet",
    "Albert",
    "Electra",
)
_MAX_ROWS = 24  # that are tried, besides a row for each text


def supports_packing(model: Module) -> bool:
    """Return whether packing leaves a model's hidden states unchanged, except for rounding."""
    transformers = sys.modules["transformers"]
    name = type(model).__name__
    return bool(
        name.removesuffix("Model").removesuffix("ForSequenceClassification") in _ENCODERS
        and type(model) is getattr(transformers, name)
        and transformers.__version__.startswith("5.")
        and not getattr(model.config, "is_decoder", False)
        and model.dtype == torch.float32
        and model.device.type == "cpu"  # a GPU would wait for the host to arrange the rows
    )


def _arrange(lengths: list[int], features: int) -> tuple[int, int, list[tuple[int, int]]]:
    """Return the cheapest number of rows, their width, and the row and column of each text."""
    choices = []
    for rows in (*range(1, min(len(lengths), _MAX_ROWS)), len(lengths)):
        filled = [0] * rows
        starts = []
        for length in lengths:
            row = filled.index(min(filled))
            starts.append((row, filled[row]))
            filled[row] += length
        width = max(filled)
        cost = rows * width * (4 * features + width)  # of the dense layers and of attention
        choices.append((cost, rows, width, starts))
    return min(choices)[1:]


@contextmanager
def packing(model: Module, inputs: Mapping[str, Tensor]) -> Iterator[dict[str, Tensor]]:
    """Yield packed inputs, which the model unpacks again before its pooler and its head."""
    base = model.base_model
    packed, places = _pack_texts(base, inputs)
    thread = threading.get_ident()

    def unpack(module: Module, arguments: object, outputs: Any) -> None:
        if threading.get_ident() == thread:  # another thread may run the same model
            outputs.last_hidden_state = outputs.last_hidden_state.flatten(0, 1)[places]

    layers = base.encoder if hasattr(base, "encoder") else base.transformer
    with layers.register_forward_hook(unpack):
        yield packed


def _pack_texts(model: Module, inputs: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], Tensor]:
    """Pack a batch that is padded on the right.

    Returns:
        The model's inputs, and the index of each padded token among the flattened packed tokens.
    """
    is_token = inputs["attention_mask"].bool()
    lengths = is_token.sum(1).tolist()
    rows, width, starts = _arrange(lengths, model.config.hidden_size)
    positions = torch.arange(is_token.shape[1]).expand_as(is_token)
    places = torch.tensor([[row * width + start] for row, start in starts]) + positions * is_token
    if (padding := model.embeddings.position_embeddings.padding_idx) is not None:  # as in RoBERTa
        is_counted = inputs["input_ids"] != padding
        positions = is_counted.cumsum(1) * is_counted + padding

    def pack(values: Tensor) -> Tensor:
        packed = values.new_zeros(rows * width)
        packed[places[is_token]] = values[is_token]
        return packed.view(-1, width)

    packed = {name: pack(values) for name, values in {**inputs, "position_ids": positions}.items()}
    texts = pack(torch.arange(1, len(lengths) + 1)[:, None].expand_as(is_token))
    is_hidden = texts[:, None, :, None] != texts[:, None, None, :]
    packed["attention_mask"] = is_hidden.float() * torch.finfo(torch.float32).min
    return packed, places
