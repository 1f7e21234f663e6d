"""Makes a pretrained image model keep the input normalization that it was trained with."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from mpidl.base.files.decoding import decode_tree
from mpidl.base.log import logger
from mpidl.base.usercode.stored_models import find_pretrained_names, stored_folder
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data.schema.field import Field
from mpidl.errors import ConfigError
from mpidl.nn import Model
from mpidl.task import InputSpec, Task

PROCESSOR = "preprocessor_config.json"
RGB = tuple[float, float, float]


class _ImageProcessor(msgspec.Struct):
    """The normalization of an image processor of transformers."""

    image_mean: RGB
    image_std: RGB
    do_normalize: bool = True
    do_rescale: bool = True
    rescale_factor: float = 1 / 255


def may_take_pretrained(config: Config, spec: InputSpec) -> bool:
    """Return whether the inputs are RGB images whose normalization the settings leave open."""
    data, shape = config.data, spec.features[0].model_shape if len(spec.features) == 1 else ()
    is_open = (data.normalize, data.mean, data.std) == ("auto", None, None)
    return is_open and len(shape) == 3 and shape[-1] == 3


def _find_pretrained(
    task: Task, fields: Mapping[str, Field], config: Config, model: Model
) -> list[str] | None:
    """Return the pretrained models of the module; None if the normalization is settled anyway."""
    spec, weights = task.spec, config.model.weights or ""
    if not may_take_pretrained(config, spec) or fields[spec.features[0].name].dtype != "uint8":
        return None
    module = getattr(model.layers[0], "module", None)
    names = [] if module is None else find_pretrained_names(module)
    if weights.endswith(".h5") or not (names or weights):  # a checkpoint has its own normalization
        return None
    return names


def require_pretrained_normalization(
    task: Task, fields: Mapping[str, Field], config: Config, model: Model
) -> None:
    """Raise ConfigError if a new run cannot know how its pretrained model expects images."""
    for name in _find_pretrained(task, fields, config, model) or ():
        if _read_processor(name) is None:
            raise ConfigError(
                f"cannot fetch {PROCESSOR} of {name}, which has the normalization of its images",
                setting="data.normalize",
                remedy='set data.mean and data.std, or data.normalize = "field" to use the '
                "statistics of the dataset",
            )


def keep_pretrained_normalization(
    task: Task, fields: Mapping[str, Field], config: Config, model: Model, context: Context
) -> None:
    """Normalize 8-bit RGB images as the pretrained model expects, if there is one. Collective."""
    spec, weights = task.spec, config.model.weights or ""
    if (names := _find_pretrained(task, fields, config, model)) is None:
        return
    mean, std = context.on_root(
        lambda: _read_normalization(names, weights),
        "reading the normalization of the pretrained model",
        tuple[tuple[float, ...], tuple[float, ...]],
    )
    if mean and "jitter" in config.augment.entries:
        logger.info("augment.jitter needs one normalization for all channels: using the dataset's")
    elif mean:
        task.spec = replace(spec, features=(replace(spec.features[0], mean=mean, std=std),))
        logger.info(
            "images are normalized as the pretrained model expects; data.normalize = "
            '"field" uses the statistics of the dataset'
        )


def _read_processor(name: str) -> object:
    """Return the settings of a model's image processor; None if they cannot be fetched."""
    from mpidl.base.files.weight_index import read_json_config
    from mpidl.models.pretrained.hub import find_file

    try:
        return read_json_config(find_file(stored_folder(name) or name, PROCESSOR))
    except ConfigError:
        return None


def _read_normalization(
    names: list[str], weights: str
) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and std of pixels in [0, 255]; empty unless the models declare one pair."""
    from mpidl.base.files.weight_index import read_json_config

    declared: list[Any] = []
    if weights:  # as timm writes it
        timm = read_json_config(Path(weights).with_name("config.json")).get("pretrained_cfg")
        if isinstance(timm, dict):
            declared.append({"image_mean": timm.get("mean"), "image_std": timm.get("std")})
    declared += map(_read_processor, names)
    pairs = set()
    for settings in filter(None, declared):
        try:
            processor = decode_tree(settings, _ImageProcessor)
        except msgspec.ValidationError:
            continue
        scale = processor.rescale_factor if processor.do_rescale else 1.0
        pair = processor.image_mean, processor.image_std
        pair = pair if processor.do_normalize else ((0, 0, 0), (1, 1, 1))
        if min(scale, *pair[1]) > 0:
            pairs.add(tuple(tuple(value / scale for value in values) for values in pair))
    mean, std = pairs.pop() if len(pairs) == 1 else ((), ())
    return mean, std
