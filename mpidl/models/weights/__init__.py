"""Saving and loading of weights as safetensors, including pretrained weights of other libraries."""

from mpidl.models.weights.formats import FORMATS, Format, WeightSource, detect_weight_format
from mpidl.models.weights.safetensors import (
    check_model,
    check_weights,
    load_tensors,
    load_weights,
    read_settings,
    read_tensors,
    save_tensors,
    save_weights,
)

__all__ = [
    "FORMATS",
    "Format",
    "WeightSource",
    "check_model",
    "check_weights",
    "detect_weight_format",
    "load_tensors",
    "load_weights",
    "read_settings",
    "read_tensors",
    "save_tensors",
    "save_weights",
]
