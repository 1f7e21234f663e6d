"""The CUDA kernel families that built-in layers use, so that a new model can have them tested.

A family that is missing here is still tested at its first launch, but a failure then ends the job.
"""

from __future__ import annotations

from collections.abc import Iterable

from mpidl.nn.layer import Layer

_FAMILIES = {  # by `Layer.kind`
    "activation": "activation",
    "dropout": "activation",
    "softmax": "softmax",
    "self_attention": "flash",
    "embedding": "embedding",
    "batch_norm": "segments",
    "group_norm": "group_norm",
    "layer_norm": "norm",
    "rms_norm": "norm",
    "lstm": "recurrent",
    "gru": "recurrent",
    "spectral_conv": "fft",
    "conv_transpose2d": "conv",
    **dict.fromkeys(("max_pool2d", "max_pool_nd", "avg_pool2d", "global_avg_pool"), "pooling"),
}


def list_kernel_families(layers: Iterable[Layer]) -> list[str]:
    """Return the families that layers need, without those of their sublayers."""
    families = {"pointwise"}
    for layer in layers:
        if layer.kind in _FAMILIES:
            families.add(_FAMILIES[layer.kind])
        elif layer.kind == "dense" and getattr(layer, "activation", None):
            families.add("activation")
        elif layer.kind in ("conv1d", "conv2d", "conv3d"):
            if getattr(layer, "groups", 1) > 1:
                families.add("grouped")
            elif max(getattr(layer, "kernel_size", (1,))) > 1:  # otherwise it is a matmul
                families.add("conv")
    return sorted(families)
