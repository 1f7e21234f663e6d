"""Chooses the code from which a model is built for inference, and the settings that name it."""

from __future__ import annotations

import ast
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpidl import checkpoint as ckpt
from mpidl.base.files import read_value
from mpidl.base.log import logger
from mpidl.base.usercode.allowed import find_edited
from mpidl.base.usercode.code import Code, is_code
from mpidl.checkpoint.settings import read_stored_config, stored_settings
from mpidl.config import Config
from mpidl.config.load import build_config
from mpidl.errors import CheckpointError, ConfigError, MpidlError
from mpidl.nn import Model
from mpidl.task.spec import CUSTOM


def untrained_config(code: str, arguments: Sequence[str]) -> Config:
    """Return default settings for a module with KEY=VALUE arguments, or for no code at all."""
    model: dict[str, Any] = {"name": code} if code else {}
    for text in arguments:
        key, separator, value = text.partition("=")
        if not (key and separator) or key in ("name", "code", "weights"):
            what = f"expected KEY=VALUE for an argument of the constructor, got {text!r}"
            raise ConfigError(what, option="--model-arg", remedy="write --model-arg width=64")
        model[key] = read_value(value)
    return build_config({"data": {"train": 1}, "model": model, "task": {"name": CUSTOM}}, code)


def choose_config(meta: ckpt.Meta, path: Path, code: str, *, announce: bool) -> Config:
    """Return the configuration of a checkpoint, with the module that is to run.

    That is `code` if it is given, and otherwise the code that was trained. The user's current file
    is taken only if it differs from the trained code by an added `predict_step`.

    Raises:
        ConfigError: `code` cannot replace the model of this checkpoint.
    """
    if code:
        return _replace_code(meta, path, code)
    config = read_stored_config(meta, path)
    trained = config.model.found()
    if trained is None or (edited := find_edited(trained)) is None:
        return config
    name = f"{edited.module or edited.path}:{edited.attribute}"
    message = f"using the code that was trained; to use the edited file, add --code {name}"
    with suppress(MpidlError, SyntaxError, ValueError):
        if _only_adds_prediction(trained, edited):
            config = _replace_code(meta, path, name)
            message = "using the edited file, which only adds predict_step"
    if announce:
        logger.notice(f"{edited.path} has changed since training: {message}")
    return config


def _replace_code(meta: ckpt.Meta, path: Path, code: str) -> Config:
    tree = stored_settings(meta, path)
    model = {key: value for key, value in tree["model"].items() if key != "code"}
    if not (is_code(code) and is_code(model.get("name"))):
        what = f"expected a module, such as net.py:Net, and a run of a module; got {code!r}"
        raise ConfigError(f"{what} and {model.get('name')!r}", option="--code", remedy="omit it")
    return build_config(tree | {"model": model | {"name": code}}, str(path))


def _only_adds_prediction(trained: Code, edited: Code) -> bool:
    """Return whether the edit adds `predict_step` and imports, and changes nothing else."""

    def statements(content: bytes) -> tuple[set[str], str, bool]:
        tree, predicts = ast.parse(content), False
        imports: set[str] = set()
        for node in ast.walk(tree):
            if isinstance(node, ast.Module | ast.ClassDef):
                steps = [part for part in node.body if getattr(part, "name", "") == "predict_step"]
                loads: list[Any] = [
                    p for p in node.body if isinstance(p, ast.Import | ast.ImportFrom)
                ]
                node.body = [part for part in node.body if part not in (*steps, *loads)]
                imports, predicts = imports | set(map(ast.dump, loads)), predicts or bool(steps)
        return imports, ast.dump(tree), predicts

    old_imports, old, had_step = statements(trained.content)
    new_imports, new, has_step = statements(edited.content)
    files = [{(file.relative, file.content) for file in code.imports} for code in (trained, edited)]
    is_kept = old == new and old_imports <= new_imports and files[0] <= files[1]
    return is_kept and has_step and not had_step


def check_trained_layout(meta: ckpt.Meta, model: Model, path: Path) -> None:
    """Check that other code has built the parameters of a checkpoint, in the same order.

    Raises:
        CheckpointError: A name, a shape or a position differs.
    """
    built = {name: (slot.start, slot.spec.shape) for name, slot in model.parameters.slots.items()}
    stored = {name: (start, tuple(shape)) for name, (start, shape) in meta.parameters.items()}
    for name in {**stored, **built}:
        if stored.get(name) != built.get(name):
            raise CheckpointError(
                f"the code must create the trained parameters in the same order, but {name} has "
                f"the position and shape {built.get(name)} instead of {stored.get(name)}",
                file=path,
                option="--code",
                remedy="leave the layers in __init__ as they were trained",
            )
