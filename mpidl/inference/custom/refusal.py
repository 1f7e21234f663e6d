"""The error for a module without fixed input arrays, with the commands that export its MLP."""

from __future__ import annotations

import json
import keyword
import shlex
from collections.abc import Iterator
from copy import deepcopy
from itertools import count, islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.usercode.code import split_name
from mpidl.errors import ConfigError
from mpidl.inference.chain.graph import MAX_PARAMETERS
from mpidl.inference.chain.layers import build_graph
from mpidl.inference.loaded import LoadedModel

if TYPE_CHECKING:
    from torch.nn import Module

MAX_TRIALS = 4  # each conversion takes up to a second
PAGE = "docs/reference/export.md#a-pytorch-mlp-or-a-part-of-it"


class ExportablePart(NamedTuple):
    """A submodule that converts to a dense network. The whole module has the name ""."""

    name: str
    inputs: int


def custom_step_error(action: str, loaded: LoadedModel, output: Path | None = None) -> ConfigError:
    """Return the error for an action that needs a model with fixed input arrays.

    Args:
        output: The file of a refused export.
    """
    kind = "a module with training_step" if loaded.has_run else "a module without a run"
    others = "For predictions, use 'mpidl predict'"
    if loaded.has_run:
        others += "; for the weights, 'mpidl export RUN weights.safetensors'"
    if part := _find_part(loaded):
        first = "convert its forward method, and export the saved model:"
        if part.name:
            first = f"export its part {part.name!r} alone, without any scaling or code around it:"
        lines = [first, *(f"  {line}" for line in _list_commands(loaded, part, output))]
        if not loaded.has_run:
            lines.append("To add trained weights, call module.load_state_dict before from_torch.")
    else:
        lines = ["if a part of it is an MLP, save that with nn.from_torch and mpidl.save_model."]
    return ConfigError(
        f"cannot {action} {kind}: its inputs have no fixed form",
        file=loaded.path,
        remedy="\n    ".join([*lines, f"See {PAGE}. {others}"]),
    )


def _find_part(loaded: LoadedModel) -> ExportablePart | None:
    """Return the outermost part for which the printed commands work."""
    from mpidl.adapter.convert.model import convert_with_weights

    # On several ranks, a module may be sharded, so that a pass on one rank would hang.
    if loaded.position.ranks > 1 or loaded.pretrained is not None or not _write_loading(loaded):
        return None
    for part, module in islice(_list_candidates(loaded.runner.module), MAX_TRIALS):
        try:
            model = convert_with_weights(deepcopy(module), (part.inputs,), NumpyOps(), None)
            build_graph(model)
        except Exception:  # a user's module may raise anything
            continue
        return part
    return None


def _list_candidates(whole: Module) -> Iterator[tuple[ExportablePart, Module]]:
    import torch

    if sum(parameter.numel() for parameter in whole.parameters()) > MAX_PARAMETERS:
        return
    for name, module in whole.named_modules():
        first = next((each for each in module.modules() if isinstance(each, torch.nn.Linear)), None)
        has_forward = type(module).forward is not torch.nn.Module.forward
        if first is not None and has_forward and (first is not module or module is whole):
            yield ExportablePart(name, first.in_features), module


def _list_commands(loaded: LoadedModel, part: ExportablePart, output: Path | None) -> list[str]:
    output = output or Path("net.c")
    # `save_model` would replace an existing file.
    names = (output.with_name(f"{output.stem}{f'-{n}' if n > 1 else ''}.h5") for n in count(1))
    saved = next(path for path in names if not path.exists())
    selected = "module"
    if _is_identifier(part.name):
        selected += f".{part.name}"
    elif part.name:
        selected += f".get_submodule({_quote(part.name)})"
    model = f"mpidl.nn.from_torch({selected}, ({part.inputs},))"
    program = f"import mpidl; {_write_loading(loaded)}; mpidl.save_model({_quote(saved)}, {model})"
    export = ["mpidl", "export", str(saved), str(output), *["--overwrite"] * output.exists()]
    return [shlex.join(["python", "-c", program]), shlex.join(export)]


def _write_loading(loaded: LoadedModel) -> str:
    """Return statements that assign the module to `module`; "" if they would need more options."""
    if loaded.has_run:
        return f"module = mpidl.load({_quote(loaded.path)}).module"
    if loaded.options.weights or loaded.options.model_arg:
        return ""
    source, name = split_name(loaded.config.model.name, "the model")
    statements = []
    if (file := Path(source)).suffix == ".py":
        if not _is_identifier(source := file.stem):
            return ""
        if file.parent.resolve() != Path.cwd():
            statements.append(f"import sys; sys.path.insert(0, {_quote(file.parent)})")
    return "; ".join([*statements, f"from {source} import {name}", f"module = {name}()"])


def _is_identifier(name: str) -> bool:
    return name.isidentifier() and not keyword.iskeyword(name)


def _quote(text: object) -> str:
    """Return a Python string with double quotes, which need no escapes in a shell's single ones."""
    return json.dumps(str(text), ensure_ascii=False)
