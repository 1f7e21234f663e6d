"""Formats of pretrained weights: Hugging Face GPT-2, and the ResNets of torchvision and timm."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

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
    parse_token_ids,
    transpose,
)
from mpidl.nn import Dense, Embedding, Model, Residual

FIRST = "h.0.attn.c_attn.weight"
HEAD = "lm_head.weight"
TOKENS, POSITIONS = "wte.weight", "wpe.weight"
# The config.json values with which the weights are equivalent to `gpt`
SUPPORTED_CONFIG = {
    "activation_function": ("gelu_new", "gelu_pytorch_tanh", "gelu_fast", "gelu"),
    "scale_attn_weights": ("True",),
    "scale_attn_by_inverse_layer_idx": ("False",),
    "add_cross_attention": ("False",),
}
HEAD_WIDTH = 64  # of an attention head, in all published sizes


class GPT2(Format):
    """Hugging Face GPT-2: wte, wpe, h.<block> and ln_f, with an optional prefix.

    Weights are stored as (in, out), like mpidl's. If the file ties its output layer to the
    embedding and the model does not, the output layer gets a copy.
    """

    @staticmethod
    def matches(names: Collection[str]) -> bool:
        return any(name.endswith(FIRST) for name in names)

    @staticmethod
    def model(shapes: Shapes, about: Mapping[str, str]) -> dict[str, Any]:
        width = next(shape[0] for name, shape in shapes.items() if name.endswith(FIRST))
        settings: dict[str, Any] = {
            "name": "gpt",
            "width": width,
            "depth": sum(name.endswith(".attn.c_attn.weight") for name in shapes),
            "heads": int(about.get("n_head") or max(1, width // HEAD_WIDTH)),
            "tied": HEAD not in shapes,
        }
        for name, shape in shapes.items():
            if name.endswith(POSITIONS):
                settings["context"] = shape[0]
        if eos := parse_token_ids(about.get("eos_token_id", "None")):
            # transformers' default of 50256 is also saved for smaller vocabularies
            vocabulary = max((s[0] for n, s in shapes.items() if n.endswith(TOKENS)), default=0)
            settings["eos_token_id"] = tuple(token for token in eos if token < vocabulary)
        return settings

    @staticmethod
    def check(about: Mapping[str, str]) -> str:
        for key, allowed in SUPPORTED_CONFIG.items():
            if about.get(key, allowed[0]) not in allowed:
                raise CheckpointError(
                    f"config.json sets {key} = {about[key]}, which the model 'gpt' does not "
                    "support",
                    remedy='train it as a PyTorch module: model.name = "net.py:Net"',
                )
        return "" if about.get("n_head") else f"attention heads of {HEAD_WIDTH} channels"

    @staticmethod
    def sources(model: Model, tensors: Tensors) -> dict[str, WeightSource]:
        prefix = next(name[: -len(FIRST)] for name in tensors if name.endswith(FIRST))
        embeddings = [layer.name for layer in model.walk() if isinstance(layer, Embedding)]
        embedding = embeddings[0] if embeddings else "embedding1"
        head = HEAD if HEAD in tensors else f"{prefix}wte.weight"
        sources = {
            f"{embedding}.weight": WeightSource(f"{prefix}wte.weight"),
            f"{embedding}.positions": WeightSource(f"{prefix}wpe.weight"),
            **norm_sources("layer_norm1", f"{prefix}ln_f", running=False),
        }
        residuals = [layer.name for layer in model.walk() if isinstance(layer, Residual)]
        pairs = zip(residuals[::2], residuals[1::2], strict=False)
        for index, (attention, feed_forward) in enumerate(pairs):
            sources |= _gpt2_block(attention, feed_forward, f"{prefix}h.{index}")
        for layer in model.layers:
            if isinstance(layer, Dense) and layer.tied is None:
                sources[f"{layer.name}.weight"] = WeightSource(head, transpose)
        return sources

    @staticmethod
    def is_ignored(name: str, tensors: Tensors) -> bool:
        if name == HEAD:  # a tied model needs a head that equals the embedding
            tables = (tensor for key, tensor in tensors.items() if key.endswith("wte.weight"))
            return any(np.array_equal(tensors[name], table) for table in tables)
        return name.endswith((".attn.bias", ".attn.masked_bias"))


def _gpt2_block(attention: str, feed_forward: str, theirs: str) -> dict[str, WeightSource]:
    sources = norm_sources(f"{attention}.body.layer_norm1", f"{theirs}.ln_1", running=False)
    sources |= norm_sources(f"{feed_forward}.body.layer_norm1", f"{theirs}.ln_2", running=False)
    pairs = {
        f"{attention}.body.self_attention1.qkv": "attn.c_attn",
        f"{attention}.body.self_attention1.out": "attn.c_proj",
        f"{feed_forward}.body.dense1": "mlp.c_fc",
        f"{feed_forward}.body.dense2": "mlp.c_proj",
    }
    for ours, part in pairs.items():
        for name in ("weight", "bias"):
            sources[f"{ours}.{name}"] = WeightSource(f"{theirs}.{part}.{name}")
    return sources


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
                + "; its tensors match a plain resnet, but its architecture is different",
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
