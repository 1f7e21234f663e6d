"""Formats of pretrained weights: Hugging Face GPT-2, and the ResNets of torchvision and timm."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

from mpidl.errors import CheckpointError
from mpidl.models.architectures import BLOCKS, BOTTLENECKS_FROM
from mpidl.models.weights.formats import (
    Format,
    Shapes,
    Tensor,
    Tensors,
    WeightSource,
    kernel_channels_last,
    norm_sources,
    transpose,
)
from mpidl.nn import Model, Residual

IMAGENET_STEM = 7  # pixels of the first kernel
# Names of plain ResNets in timm and torchvision. Variants such as resnetaa50 and resnetblur50 have
# the same tensors but additional layers without weights.
PLAIN = re.compile(r"(tv_|gluon_|ssl_|swsl_)?resnet(18|34|50|101|152)(_v1b)?(\..*)?")
# Arguments of timm that change the computation without changing any tensor
CHANGES = ("aa_layer", "act_layer", "avg_down", "output_stride", "down_kernel_size", "block_args")


class TorchvisionResNet(Format):
    """State dict of torchvision.models.resnet*: conv1, bn1, layer<stage>.<block>, fc."""

    @staticmethod
    def matches(names: Collection[str]) -> bool:
        return any(name.endswith("layer1.0.conv1.weight") for name in names)

    @staticmethod
    def model(shapes: Shapes, about: Mapping[str, str]) -> dict[str, Any]:
        stages = [stage for stage, _ in _find_blocks(shapes)]
        blocks = tuple(stages.count(stage) for stage in sorted(set(stages)))
        deep = "layer1.0.conv3.weight" in shapes
        fitting = {depth for depth, each in BLOCKS.items() if each == blocks}
        depths = {depth for depth in fitting if (depth >= BOTTLENECKS_FROM) == deep}
        depth_setting = {"depth": depths.pop()} if depths else {}
        first = shapes.get("conv1.weight", (64, 3, 7, 7))
        stem = "imagenet" if first[-1] == IMAGENET_STEM else "small"
        return {"name": "resnet", **depth_setting, "width": first[0], "stem": stem}

    @staticmethod
    def check(about: Mapping[str, str]) -> str:
        name, given = about.get("architecture", ""), about.get("model_args", "")
        changed = [key for key in CHANGES if f"'{key}'" in given]
        if (name and not PLAIN.fullmatch(name)) or changed:
            raise CheckpointError(
                f"the file has the weights of {name or 'a resnet'!r}"
                + (f" with another {' and '.join(changed)}" if changed else "")
                + ", which has the tensors of a plain resnet but a different architecture",
                remedy="choose the weights of a plain resnet, such as timm/resnet50.a1_in1k, or "
                'train it as a PyTorch module: model.name = "net.py:Net"',
            )
        return "" if name else "a plain resnet (resnetaa50 and others have the same tensors)"

    @staticmethod
    def sources(model: Model, tensors: Tensors) -> dict[str, WeightSource]:
        blocks, is_gray = _find_blocks(tensors), model.input_shape[-1] == 1
        residuals = [layer.name for layer in model.walk() if isinstance(layer, Residual)]
        sources = {
            "conv2d1.weight": WeightSource(
                "conv1.weight", gray if is_gray else kernel_channels_last
            ),
            **norm_sources("batch_norm1", "bn1", running=True),
            "dense1.weight": WeightSource("fc.weight", transpose),
            "dense1.bias": WeightSource("fc.bias"),
        }
        for ours, (stage, block) in zip(residuals, blocks, strict=False):
            sources |= _resnet_block(ours, f"layer{stage}.{block}", tensors)
        return sources

    @staticmethod
    def is_ignored(name: str, tensors: Tensors) -> bool:
        return name.endswith(".num_batches_tracked")


def gray(tensor: Tensor) -> Tensor:
    """Convert an RGB kernel to channels last and sum its input channels, for grayscale images."""
    total: Tensor = kernel_channels_last(tensor).sum(2, keepdims=True)
    return total


def _find_blocks(names: Collection[str]) -> list[tuple[int, int]]:
    """Return the (stage, block) numbers of the residual blocks in a file."""
    matches = (re.match(r"layer(\d+)\.(\d+)\.", name) for name in names)
    return sorted({(int(match[1]), int(match[2])) for match in matches if match})


def _resnet_block(ours: str, theirs: str, tensors: Tensors) -> dict[str, WeightSource]:
    pairs = {
        f"{ours}.body.{{}}{number}": (f"{theirs}.conv{number}", f"{theirs}.bn{number}")
        for number in range(1, 4)
    }
    pairs[f"{ours}.shortcut.{{}}1"] = (f"{theirs}.downsample.0", f"{theirs}.downsample.1")
    sources: dict[str, WeightSource] = {}
    for name, (conv, norm) in pairs.items():
        if f"{conv}.weight" in tensors:
            sources[f"{name.format('conv2d')}.weight"] = WeightSource(
                f"{conv}.weight", kernel_channels_last
            )
            sources |= norm_sources(name.format("batch_norm"), norm, running=True)
    return sources
