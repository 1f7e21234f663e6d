"""A step of known models gives every kernel enough blocks for a whole GPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from mpidl.models.architectures import gpt, resnet50, unet
from mpidl.nn import CrossEntropy, Layer, Model

MULTIPROCESSORS = 132  # of an H100
TINY = 1 << 19  # elements: 2 MiB of float32, which such a GPU reads in less than a microsecond

# Layers for samples of a shape, classes, shape of a batch and its dtype
Known = tuple[Callable[..., list[Layer]], int, tuple[int, ...], Any]
MODELS: dict[str, Known] = {
    "ResNet-50": (resnet50, 1000, (64, 224, 224, 3), np.float32),
    "GPT-2 small": (gpt, 50257, (8, 1024), np.int64),
    "U-Net": (unet, 4, (8, 256, 256, 3), np.float32),
}


@pytest.mark.ci("U-Net-bfloat16")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16])
@pytest.mark.parametrize("name", MODELS)
def test_no_kernel_leaves_half_of_the_device_idle(gpu_ops: Any, name: str, dtype: Any) -> None:
    from tests.gpu.mock_cupy.outline import OutlineOps, outline

    layers, classes, shape, given = MODELS[name]
    ops = OutlineOps()
    model = Model(layers(shape[1:], classes), shape[1:], ops, compute_dtype=dtype)
    model.parameters._mark_all_set()  # drawing values takes seconds, and nothing reads them
    logits, backward = model.forward(outline(shape, given), train=True)
    result = CrossEntropy(ops)(logits, outline(logits.shape[:-1], np.int64), shape[0])
    backward(result.gradient, None)
    idle = {
        (kernel, blocks, elements)
        for kernel, blocks, elements in ops.launches
        if blocks < MULTIPROCESSORS // 2 and elements > TINY
    }
    assert len(ops.launches) > 50 and not idle, sorted(idle)
