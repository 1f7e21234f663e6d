"""Converts parameter names in checkpoints and exported weights from mpidl 0.1.0 to 0.2.0.

A name is a path of layers, each a type and an index: "res1.body.conv2.weight". Types were renamed
one-to-one, so the indices are unchanged.
"""

from __future__ import annotations

import re

KINDS = {
    "attention": "self_attention",
    "batchnorm": "batch_norm",
    "conv": "conv2d",
    "convt": "conv_transpose2d",
    "groupnorm": "group_norm",
    "layernorm": "layer_norm",
    "positions": "positional_embedding",
    "res": "residual",
    "rmsnorm": "rms_norm",
    "seq": "sequential",
    "spectral": "spectral_conv",
}
_LAYER = re.compile(rf"\b({'|'.join(KINDS)})(?=\d+\.)")


def rename(name: str) -> str:
    """Return a parameter's current name, such as "residual1.body.conv2d2.weight"."""
    return _LAYER.sub(lambda match: KINDS[match[1]], name)
