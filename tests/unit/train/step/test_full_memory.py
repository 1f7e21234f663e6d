"""A GPU whose memory is full: all ranks say which batch would fit."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.errors import BackendError
from mpidl.models.summary import sum_rows, summarize
from mpidl.train.step.full_memory import fitting_samples
from tests.support.queued import queued_step
from tests.support.training.device_step import make, train


def test_a_full_gpu_names_the_batch_that_fits(
    gpu_ops: Any, context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = make(queued_step, gpu_ops, context, "cnn")
    totals = sum_rows(list(summarize(step.model)))
    memory = int((totals.memory(1000, 2) + 64) / 0.9)
    monkeypatch.setattr(gpu_ops, "memory", memory)
    assert fitting_samples(step.model, 2, memory) == 1000

    def refuse(*args: Any, **how: Any) -> Any:
        raise MemoryError("Out of memory allocating 512 bytes")

    monkeypatch.setattr(step.model, "forward", refuse)
    with pytest.raises(BackendError, match="1000 samples") as caught:
        train(step, 1)
    assert "train.micro_batches" in caught.value.remedy
    monkeypatch.setattr(gpu_ops, "memory", 64)
    with pytest.raises(BackendError, match="'zero'"):
        train(step, 1)


def test_16_bits_need_half_of_the_memory(gpu_ops: Any) -> None:
    from mpidl.models import build_layers
    from mpidl.nn import Model

    counts = [
        fitting_samples(
            Model(build_layers("mlp", (60,), 10, {}), (60,), gpu_ops, compute_dtype=np.dtype(kind)),
            1,
            1 << 30,
        )
        for kind in ("float32", "float16")
    ]
    assert counts[1] == pytest.approx(2 * counts[0], rel=1e-3)
