"""Redirects `from_pretrained` to other folders, and switches the implementations of a model."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from mpidl.base.patches.replace import AttributePatch

METHOD, ARGUMENT = "from_pretrained", "pretrained_model_name_or_path"
_CLASSES = re.compile(
    r"Auto[A-Z]\w*|Pre[tT]rained(Config|Model|TokenizerBase)|GenerationConfig"
    r"|(Processor|ImageProcessing|FeatureExtraction)Mixin"
)
FindFolder = Callable[[str], Path | None]


@cache
def _find_methods() -> list[tuple[AttributePatch, Any]]:
    """Return the patch and the original function of each class that defines the method."""
    transformers, methods = import_module("transformers"), {}
    for name in filter(_CLASSES.fullmatch, dir(transformers)):
        method = vars(getattr(transformers, name, object)).get(METHOD)
        if isinstance(method, classmethod):  # not so if the class needs a missing package
            patch = AttributePatch(f"transformers.{name}.{METHOD}", "load a run's stored files")
            methods[id(method)] = patch, method.__func__
    return list(methods.values())


def _redirected(original: Any, find: FindFolder) -> Any:
    def from_pretrained(cls: type, *args: Any, **kwargs: Any) -> Any:
        name = str(args[0] if args else kwargs.get(ARGUMENT))
        if (folder := find(name)) is None:
            return original(cls, *args, **kwargs)
        kwargs.pop(ARGUMENT, None)
        if kwargs.get("trust_remote_code"):  # the consent does not cover a checkpoint's files
            kwargs["trust_remote_code"] = False
        loaded = original(cls, str(folder), *args[1:], **kwargs)
        for part in loaded, getattr(loaded, "config", None), getattr(loaded, "tokenizer", None):
            if part is not None and getattr(part, "name_or_path", None) == str(folder):
                part.name_or_path = name
        return loaded

    return classmethod(from_pretrained)


@contextmanager
def redirect_pretrained(find: FindFolder) -> Iterator[None]:
    """Load `find(name)` instead of `name` in a `with` block, unless that returns None."""
    with ExitStack() as stack:
        for patch, original in _find_methods():
            stack.enter_context(patch.replaced(_redirected(original, find)))
        yield


@contextmanager
def renamed_implementation(config: Any, kind: str, prefix: str) -> Iterator[None]:
    """Prefix the name of a model's "attn" or "experts" implementation in a `with` block.

    `set_attn_implementation` walks all modules, which is too slow to do for each forward pass.
    """
    attribute = f"_{kind}_implementation"
    original = getattr(config, attribute, None)
    setattr(config, attribute, {"": f"{prefix}{original or 'eager'}"})  # not of sub-configurations
    try:
        yield
    finally:
        setattr(config, attribute, {"": original})
