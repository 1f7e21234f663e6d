"""Reads the state dicts that `torch.save` writes, and matches their names with a module's."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from mpidl.base.extras import load_extra
from mpidl.base.files import write_value
from mpidl.base.files.weight_index import list_shards
from mpidl.base.log import logger
from mpidl.errors import ConfigError, MpidlError, SecurityError
from mpidl.storage import decrypted_path

if TYPE_CHECKING:
    from torch import Tensor

ALLOW_PICKLE = "model.allow_pickle"
COUNTER = "num_batches_tracked"  # of a batch norm; PyTorch accepts old files that lack it
# The usual keys of the weights in a training checkpoint
MODEL_KEYS = ("state_dict", "model_state_dict", "model_state", "model", "module", "net", "network")
MAX_DEPTH = 3  # of a state dict within a checkpoint
_SCALARS = bool, int, float, str
_OPTIMIZER_ARGUMENTS = "lr", "learning_rate", "weight_decay"  # they change no output
_MAGIC = re.compile(rb"PK\x03\x04|\x80[\x02-\x05]")  # a zip archive, or the format before 1.6
_COMPILED = re.compile(r"(?<![^.])_orig_mod\.")
_WRAPPER = re.compile(r"(module|model)\.")  # DDP and DataParallel; the custom in Lightning
_RESAVE = "load it in Python, and save only the weights: torch.save(model.state_dict(), FILE)"


def is_pickled(path: Path | str) -> bool:
    """Return whether `torch.save` has written a file of weights, or the shards of an index."""
    first = list_shards(Path(path))[0]
    if first.suffix != ".safetensors":
        with suppress(OSError), decrypted_path(first) as plain, Path(plain).open("rb") as file:
            head = file.read(9)
            return bool(_MAGIC.match(head)) and head[8:] != b"{"  # the header of safetensors
    return False


def require_pickle_consent(path: Path | str, *, allow_pickle: bool) -> None:
    """Raise `SecurityError` for the pickled file of `model.weights`, unless it is allowed."""
    if not allow_pickle:
        from mpidl.models.pretrained.folder import pickle_error

        remedy = f"use safetensors weights; or, if you trust the author, set {ALLOW_PICKLE} = true"
        what = pickle_error(Path(path)).what
        raise SecurityError(what, file=path, setting=ALLOW_PICKLE, remedy=remedy)


class PickledWeights(NamedTuple):
    """The state dict of a pickled file, and the hyperparameters of a Lightning checkpoint."""

    path: Path
    state: dict[str, Tensor]
    hyperparameters: Mapping[str, object]

    @property
    def arguments(self) -> dict[str, object]:
        """Return the hyperparameters that are plain values."""
        return {name: value for name, value in self.hyperparameters.items() if _is_plain(value)}

    def compare(self, module: object, defaults: Collection[str] | None = None) -> None:
        """Report the hyperparameters that have another value in a module.

        Args:
            defaults: For inference, the arguments of that module which the user has not set.

        Raises:
            ConfigError: The file has another value for one of `defaults`.
        """
        if changed := _list_changed_arguments(self.hyperparameters, module):
            _report_changed_arguments(self.path, changed, defaults)


def read_state_dict(path: Path, module: object = None) -> dict[str, Tensor]:
    """Return the state dict of `read_pickled_weights`, and compare its hyperparameters."""
    weights = read_pickled_weights(path)
    weights.compare(module)
    return weights.state


def read_pickled_weights(path: Path) -> PickledWeights:
    """Read a file with PyTorch's restricted unpickler. The caller checks the consent.

    Raises:
        ConfigError: The file cannot be read, or has no single state dict.
    """
    torch = load_extra("torch", "reading pickled weights")
    try:
        with decrypted_path(path) as plain:
            content = torch.load(plain, map_location="cpu", weights_only=True)
        state = _choose_state_dict(content, path)
        tensors = {str(name): torch.as_tensor(value) for name, value in state.items()}
        saved = content.get("hyper_parameters")
        return PickledWeights(path, tensors, saved if isinstance(saved, Mapping) else {})
    except (MpidlError, MemoryError):
        raise
    except Exception as error:  # an unpickler may raise anything
        cause = str(error).strip().partition("\n")[0][:300] or type(error).__name__
        remedy = f"check that the file is complete; or {_RESAVE}"
        if match := re.search(r"GLOBAL (\S{1,200})", str(error)):
            cause = f"the file holds an object ({match[1]}), whose loading could run code"
            remedy = f"if you trust its author, {_RESAVE}"
        what = f"cannot load the pickled weights: {cause}"
        raise ConfigError(what, file=path, remedy=remedy) from error


def _is_plain(value: object) -> bool:
    if isinstance(value, list | tuple | dict):
        return all(map(_is_plain, value.values() if isinstance(value, dict) else value))
    return value is None or type(value) in _SCALARS


def _report_changed_arguments(
    path: Path, changed: list[str], defaults: Collection[str] | None
) -> None:
    what = "was saved with other hyperparameters than the module has, so its outputs may differ"
    if defaults is None:  # training adapts the weights
        options = " ".join(f"model.{shlex.quote(argument)}" for argument in changed)
        logger.warning(f"{path} {what}\n  what to do: unless that is intended, set {options}")
    elif unset := [argument for argument in changed if argument.partition("=")[0] in defaults]:
        options = " ".join(f"--model-arg {shlex.quote(argument)}" for argument in unset)
        remedy = f"set the saved values, or the ones that you want: {options}"
        raise ConfigError(what, file=path, option="--model-arg", remedy=remedy)


def _list_changed_arguments(saved: Mapping[str, object], module: object) -> list[str]:
    """Return KEY=VALUE for each saved hyperparameter that has another value in the module."""
    if module is None or not saved:
        return []
    attributes = vars(module)
    current = {name: value for name, value in attributes.items() if type(value) in _SCALARS}
    if isinstance(hparams := getattr(module, "hparams", None), Mapping) and hparams:
        current = dict(hparams)
    changed = []
    for name, value in saved.items():
        if name not in current or name in _OPTIMIZER_ARGUMENTS:
            continue
        if write_value(value) == write_value(current[name]):
            continue
        if not ({type(value), type(current[name])} <= {*_SCALARS} and value == current[name]):
            is_word = isinstance(value, str) and value.isidentifier()
            changed.append(f"{name}={value if is_word else write_value(value)}")
    return changed


def _choose_state_dict(content: object, path: Path) -> Mapping[str, object]:
    if not isinstance(content, Mapping):
        what = f"expected a state dict, but the file holds a {type(content).__name__}"
        raise ConfigError(what, file=path, remedy=_RESAVE)
    nested = dict(_find_nested(content, ()))
    if isinstance(lightning := content.get("state_dict"), Mapping) and not any(
        isinstance(value, Mapping) for value in lightning.values()
    ):
        nested["state_dict",] = lightning
        chosen: list[tuple[str, ...]] = [("state_dict",)]
    else:
        chosen = [keys for keys in nested if {*keys} <= {*MODEL_KEYS}] or [*nested]
    if not chosen:
        return content
    names = ", ".join("/".join(keys) for keys in nested)
    if len(chosen) > 1:
        what = f"expected one state dict, but the file holds several: {names}"
        raise ConfigError(what, file=path, remedy=_RESAVE)
    if len(nested) > 1:
        logger.info(f"{path} holds several state dicts ({names}); using {'/'.join(chosen[0])}")
    return nested[chosen[0]]


def _find_nested(
    content: Mapping[str, object], keys: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], Mapping[str, object]]]:
    """Yield the nested mappings of names to tensors. An optimizer's state has integer keys."""
    import torch

    for key, value in content.items():
        if not (isinstance(key, str) and isinstance(value, Mapping)) or _is_extra_state(key):
            continue
        if value and all(torch.is_tensor(value[name]) or _is_extra_state(name) for name in value):
            yield (*keys, key), value
        elif len(keys) + 1 < MAX_DEPTH:
            yield from _find_nested(value, (*keys, key))


def _is_extra_state(name: object) -> bool:
    return str(name).endswith("_extra_state")


def list_unwrapped(names: Collection[str]) -> list[dict[str, str]]:
    """Return renamings that remove ever more prefixes of wrappers; the first one removes none."""
    renamings = [{name: name for name in names}]
    stripped = {name: _COMPILED.sub("", name) for name in names}
    while stripped and len({*stripped.values()}) == len(names):
        renamings.append(stripped)
        if not all(map(_WRAPPER.match, stripped.values())):
            break
        stripped = {name: new.partition(".")[2] for name, new in stripped.items()}
    return renamings


def match_state_names(names: Collection[str], wanted: Collection[str]) -> dict[str, str]:
    """Map the names in a file to a module's. Prefixes are stripped only if more names then fit."""
    exact, *unwrapped = list_unwrapped(names)
    uncompiled = {_COMPILED.sub("", name): name for name in wanted}
    others = [{name: uncompiled.get(new, new) for name, new in each.items()} for each in unwrapped]
    return max([exact, *others], key=lambda each: len({*each.values()}.intersection(wanted)))
