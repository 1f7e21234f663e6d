"""The options for loading a model, which `predict`, `generate`, `evaluate` and `serve` share."""

from mpidl.cli.command import OptionGroup
from mpidl.inference.source import ModelOptions


class ModelFlags(ModelOptions, OptionGroup, frozen=True):
    """The `ModelOptions` of a command, in its field `model`."""

    TITLE = "loading the model"


class LanguageModelFlags(ModelFlags, frozen=True):
    """The `ModelFlags` of a command that takes no fields."""

    HIDDEN = ("tile",)
