"""Weight formats: the tensor names and layouts of each library, detected from the names."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from typing import Annotated, Any, NamedTuple

import msgspec
from numpy.typing import NDArray

from mpidl.base.files.decoding import decode_json
from mpidl.base.registry import Registry
from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.migrations.model_options_14 import add_omitted_options
from mpidl.nn import Model
from mpidl.nn.frozen import OF_LOSS

Tensor = NDArray[Any]
Tensors = Mapping[str, Tensor]
Shapes = Mapping[str, tuple[int, ...]]
TokenId = Annotated[int, msgspec.Meta(ge=0)]

# In the order of detection: the last matches every file
FORMATS: Registry[type[Format]] = Registry(
    "format of weights",
    "model.weights",
    {
        "torchvision": "mpidl.models.weights.pretrained:TorchvisionResNet",
        "gpt2": "mpidl.models.weights.pretrained:GPT2",
        "mpidl": "mpidl.models.weights.formats:OwnFormat",
    },
)


def keep(tensor: Tensor) -> Tensor:
    """Return the tensor unchanged."""
    return tensor


def transpose(tensor: Tensor) -> Tensor:
    """Transpose the weight of a dense layer, (out, in) to (in, out)."""
    return tensor.T


def kernel_channels_last(tensor: Tensor) -> Tensor:
    """Transpose the weight of a convolution, (out, in, h, w) to (h, w, in, out)."""
    return tensor.transpose(2, 3, 1, 0)


def parse_token_ids(text: str) -> tuple[int, ...]:
    """Parse the `eos_token_id` of a Hugging Face configuration: "None", "2" or "[2, 7]".

    Raises:
        CheckpointError: The value is neither a token id nor a list of token ids.
    """
    if text == "None":
        return ()
    try:
        ids = decode_json(text, TokenId | tuple[TokenId, ...])
    except UNDECODABLE as error:
        raise CheckpointError(
            f"eos_token_id must be a token id or a list of token ids, got {text[:80]}",
            remedy="correct it in config.json or generation_config.json",
        ) from error
    return ids if isinstance(ids, tuple) else (ids,)


class WeightSource(NamedTuple):
    """Source of a parameter: the name of a tensor, and its conversion."""

    name: str
    convert: Callable[[Tensor], Tensor] = keep


class Format(ABC):
    """Base class of weight formats."""

    @staticmethod
    @abstractmethod
    def matches(names: Collection[str]) -> bool:
        """Return whether a file with these tensor names has this format."""

    @staticmethod
    def model(shapes: Shapes, about: Mapping[str, str]) -> dict[str, Any]:
        """Return the [model] settings that can be inferred from a file.

        Args:
            about: The metadata of the file.
        """
        return {}

    @staticmethod
    def check(about: Mapping[str, str]) -> str:
        """Raise if the file's metadata names an architecture that mpidl does not implement.

        Args:
            about: Metadata of the file, and the settings of a config.json in the same folder.

        Returns:
            A description of what is assumed because the metadata is incomplete, or "".

        Raises:
            CheckpointError: The metadata names an unsupported architecture.
        """
        return ""

    @staticmethod
    @abstractmethod
    def sources(model: Model, tensors: Tensors) -> dict[str, WeightSource]:
        """Map each parameter of the model to its tensor in the file."""

    @staticmethod
    def is_ignored(name: str, tensors: Tensors) -> bool:
        """Return whether a tensor can be skipped because it is a duplicate or is not a weight."""
        return False


class OwnFormat(Format):
    """mpidl's own weights format, in which tensors are named after the model's parameters."""

    @staticmethod
    def matches(names: Collection[str]) -> bool:
        return True

    @staticmethod
    def model(shapes: Shapes, about: Mapping[str, str]) -> dict[str, Any]:
        try:
            settings = json.loads(about.get("model", "{}"))
        except (ValueError, RecursionError):
            settings = None
        if not isinstance(settings, dict):
            return {}
        if settings.get("name") == "gpt" and (positions := shapes.get("embedding1.positions")):
            settings["context"] = positions[0]
        return add_omitted_options(settings)

    @staticmethod
    def sources(model: Model, tensors: Tensors) -> dict[str, WeightSource]:
        names = [*model.parameters.slots, *model.parameters.state_slots]
        if all(name in tensors or name.startswith(OF_LOSS) for name in names):
            return {name: WeightSource(name) for name in names}
        from mpidl.migrations.parameters_1 import rename

        former = {rename(name): name for name in tensors}
        return {name: WeightSource(former.get(name, name)) for name in names}


def detect_weight_format(names: Collection[str]) -> type[Format]:
    """Detect the format of a file with tensors of these names."""
    return next(FORMATS[name] for name in FORMATS if FORMATS[name].matches(names))


def norm_sources(ours: str, theirs: str, *, running: bool) -> dict[str, WeightSource]:
    """Map the parameters of a normalization layer to tensors in the file.

    Args:
        ours: Name of the layer in the model.
        theirs: Name of the layer in the file.
        running: Whether it has running statistics.
    """
    parts = ["weight", "bias", *(["running_mean", "running_var"] if running else [])]
    return {f"{ours}.{part}": WeightSource(f"{theirs}.{part}") for part in parts}
