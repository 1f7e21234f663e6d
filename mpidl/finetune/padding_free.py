"""Padding-free batches: records are concatenated, and `position_ids` restart at each of them.

transformers then masks the attention between records. That mask is dense, so rows are kept short.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from mpidl.base.log import logger
from mpidl.models.pretrained.model import (
    find_logit_error,
    find_other_layers,
    has_experts,
    unwrap_adapter,
)
from mpidl.models.pretrained.processor import IGNORED

ROW_TOKENS = 1024  # a longer record gets a row of its own
_VERDICTS: dict[tuple[str, str], bool] = {}  # an attribute would count as state of the training


@cache
def warn_once(message: str) -> None:
    """Log a warning on one rank, however often the module is constructed."""
    logger.shared_warning(message)


def concatenate_records(
    records: Sequence[Mapping[str, Any]], *, in_one_row: bool
) -> Iterator[dict[str, Tensor]]:
    """Yield the inputs and labels (1, tokens) of forward passes that together cover the records."""
    rows: list[dict[str, list[int]]] = []
    for record in sorted(records, key=lambda record: -len(record["input_ids"])):
        length = len(record["input_ids"])
        fitting = (row for row in rows if in_one_row or len(row["labels"]) + length <= ROW_TOKENS)
        if (row := next(fitting, None)) is None:
            row = {"input_ids": [], "position_ids": [], "labels": []}
            rows.append(row)
        row["input_ids"] += list(record["input_ids"])
        row["position_ids"] += range(length)
        row["labels"] += [IGNORED, *record["labels"][1:]]  # not predicted from the previous record
    for row in rows:
        yield {name: torch.tensor([values]) for name, values in row.items()}


def separates_records(model: Any, name: str) -> bool:
    """Return whether a model computes concatenated records as it does single ones; else warn.

    The first call runs three short forward passes, which draw no random numbers.
    """
    key = name, model.config.to_json_string()
    if key not in _VERDICTS:
        takes_positions = (
            "position_ids" in inspect.signature(unwrap_adapter(model).forward).parameters
        )
        _VERDICTS[key] = (
            takes_positions and not find_other_layers(model) and _compare_records(model)
        )
        if not _VERDICTS[key]:
            warn_once(
                f"model.padding_free has no effect: {name} does not keep concatenated records "
                "apart, so they are padded"
            )
    return _VERDICTS[key]


def _compare_records(model: Any) -> bool:
    vocabulary = model.config.get_text_config().vocab_size
    first, other, second = torch.linspace(vocabulary // 8, vocabulary // 2, 12).long().chunk(3)

    def compute_logits(*records: Tensor) -> Tensor:
        tokens = torch.cat(records)[None].to(model.device)
        positions = torch.arange(4, device=model.device).repeat(1, len(records))
        inputs = {"position_ids": positions} if len(records) > 1 else {}
        return model(input_ids=tokens, use_cache=False, **inputs).logits[0, -4:].cpu()

    modes = {module: module.training for module in model.modules()}
    try:
        model.eval()
        with torch.no_grad():
            alone = compute_logits(second)
            joined = compute_logits(first, second)
            rejoined = compute_logits(other, second)
    finally:
        for module, mode in modes.items():
            module.training = mode
    is_exact = alone.dtype.itemsize >= 4 and model.device.type == "cpu"
    # Only the matmuls of experts change their shape with the other record.
    is_independent = has_experts(model) or torch.equal(joined, rejoined)
    arrays = joined.float().numpy(), alone.float().numpy()
    return is_independent and not find_logit_error(*arrays, is_exact=is_exact)
