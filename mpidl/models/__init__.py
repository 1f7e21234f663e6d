"""Ready-made architectures, their pretrained weights, and Hugging Face models."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Literal, Protocol, cast

from msgspec.structs import asdict

from mpidl.base.usercode.registry import OpenRegistry
from mpidl.errors import ConfigError, nearest
from mpidl.nn import Layer
from mpidl.nn.model import DescribedLayers, Description
from mpidl.nn.specs import Shape
from mpidl.options import Place

# How samples (a, b) are read: as gray images (h, w), or as series (t, c); "any": unchanged
Samples = Literal["image", "series", "any"]
# Tensor-parallel sharding of a layer (see mpidl.parallel.tensor). "columns" shards the outputs and
# feeds a layer that shards its inputs ("rows"); "gathered" shards the outputs and all-gathers them.
# For an embedding, "rows" shards the vocabulary.
Split = Literal["columns", "rows", "gathered", "heads", "whole"]


class ModelFunction(Protocol):
    """A function that builds layers from the input shape, the number of outputs and options.

    The options are its keyword-only arguments. Their annotations define the valid range, and the
    `Args:` section of the docstring describes them. `mpidl.base.registry.options_of` turns them
    into settings.

    Attributes:
        samples: Kind of samples that the model takes.
        sizes: Presets of options: "tiny" trains in seconds on a laptop, and "real" matches the
            literature.
        split: Tensor-parallel sharding rules by layer name pattern ("*.dense1"), for layers whose
            sharding cannot be inferred.
    """

    samples: Samples
    sizes: Mapping[str, Mapping[str, Any]]
    split: Mapping[str, Split]

    def __call__(self, input_shape: Shape, outputs: int, /, **options: Any) -> list[Layer]:
        """Return the layers of the model."""


def model(
    *,
    samples: Samples,
    tiny: Mapping[str, Any],
    real: Mapping[str, Any] | None = None,
    split: Mapping[str, Split] | None = None,
) -> Callable[[Callable[..., list[Layer]]], ModelFunction]:
    """Decorate a function that returns the layers of a model.

    Args:
        samples: Kind of samples that the model takes.
        tiny: Options of the tiny preset.
        real: Options of the real preset. Defaults to the function's defaults.
        split: Tensor-parallel sharding rules by layer name pattern; see `ModelFunction`.
    """

    def describe(function: Callable[..., list[Layer]]) -> ModelFunction:
        described = cast(ModelFunction, function)
        described.samples = samples
        described.sizes = {"tiny": tiny, "real": real or {}}
        described.split = split or {}
        return described

    return describe


MODELS: OpenRegistry[ModelFunction] = OpenRegistry(
    "model",
    "model.name",
    {
        "cnn": "mpidl.models.architectures:cnn",
        "cnn1d": "mpidl.models.architectures:cnn1d",
        "fno": "mpidl.models.architectures:fno",
        "gpt": "mpidl.models.architectures:gpt",
        "gpt_moe": "mpidl.models.architectures:gpt_moe",
        "lstm": "mpidl.models.architectures:lstm",
        "mlp": "mpidl.models.architectures:mlp",
        "resnet": "mpidl.models.architectures:resnet",
        "resnet18": "mpidl.models.architectures:resnet18",
        "resnet50": "mpidl.models.architectures:resnet50",
        "unet": "mpidl.models.architectures:unet",
        "vit": "mpidl.models.architectures:vit",
    },
    "mpidl.models.custom:OwnModel",
)

__all__ = ["MODELS", "ModelFunction", "Samples", "build_layers", "model"]


def build_layers(
    name: str, input_shape: tuple[int, ...], outputs: int, options: Mapping[str, Any]
) -> list[Layer]:
    """Build the layers of a model.

    Args:
        name: A key of MODELS.
        outputs: Number of classes, or of channels of the output.
        options: Options of the model, and "size" for a preset.

    Raises:
        ConfigError: The model, the preset or an option is unknown, or an option is out of range.
        ShapeError: The model does not accept samples of this shape.
    """
    MODELS.check(name)
    given = dict(options)
    size = given.pop("size", "")
    sizes = MODELS[name].sizes
    if size and size not in sizes:
        what = f"model.size is {size!r}, but the model {name!r} has no such size"
        raise ConfigError(what, where="", setting="model.size", remedy=nearest(str(size), sizes))
    tree = {**sizes[size], **given} if size else given
    read = asdict(MODELS.options(name).read(tree, Place(("model",))))
    description = Description(name, read, tuple(input_shape))
    return DescribedLayers(MODELS[name](input_shape, outputs, **read), description)
