"""Keyword arguments as the settings of a run: what nobody says is chosen as by `mpidl init`."""

from __future__ import annotations

import inspect
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypedDict

import numpy as np
from msgspec.structs import asdict

from mpidl.assembly.own_model import is_module, name_model
from mpidl.comm.binding import allowed_cores
from mpidl.config import Config, OptimConfig, build_config
from mpidl.config.inputs import EXPANDED, WRITER
from mpidl.config.suggest import Block, suggest, write_toml
from mpidl.config.suggest.collect import DataWish, collect, read_manifest
from mpidl.config.suggest.facts import Setting
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import ConfigError, nearest
from mpidl.nn.torch.lightning.classes import defines
from mpidl.own.code import is_code
from mpidl.own.signature import parameters_of
from mpidl.paths import expand_settings
from mpidl.task import AUTO
from mpidl.task.spec import CUSTOM

Tree = dict[str, Any]
WHERE = "mpidl.fit"
CODE = "code"  # checksum of a file that a section names
LEFT_OUT = ("loss", "augment")  # of what `mpidl init` suggests: those change what is learned
# Arguments that are settings of their own: name -> section and key
SHORT = {
    "epochs": ("train", "epochs"),
    "batch_size": ("train", "global_batch"),
    "seed": ("train", "seed"),
    "model": ("model", "name"),
    "task": ("task", "name"),
}


class FitSettings(TypedDict, total=False):
    """More arguments of `fit`; sections are those of a run (docs/reference/settings.md)."""

    validation: Any
    batch_size: int
    seed: int
    task: str | Mapping[str, Any]
    missing: Literal["mean"]
    partitioned: bool
    store: bool
    overwrite: bool
    resume: bool
    callbacks: Sequence[Any]
    data: Mapping[str, Any]
    stage: Mapping[str, Any]
    loss: str | Mapping[str, Any]
    optim: str | Mapping[str, Any]
    train: Mapping[str, Any]
    sync: str | Mapping[str, Any]
    parallel: Mapping[str, Any]
    checkpoint: Mapping[str, Any]
    backend: Mapping[str, Any]
    augment: Mapping[str, Any]
    privacy: Mapping[str, Any]
    security: Mapping[str, Any]
    fault: Mapping[str, Any]


@dataclass(frozen=True)
class FitOptions:
    """What `fit` is told besides the settings of the run.

    Attributes:
        missing: Missing values stand for the mean of their column.
        partitioned: Each rank has its own part of the samples; None: the kind of x tells.
        overwrite: Delete an earlier run in the same folder.
        resume: Go on with an earlier run in the same folder.
        store: Store a copy of the samples, for a model without a custom step.
    """

    missing: bool = False
    partitioned: bool | None = None
    overwrite: bool = False
    resume: bool = False
    store: bool = True


def read_arguments(given: Mapping[str, Any], folder: Path) -> tuple[Tree, FitOptions]:
    """The sections that the user gives, and the options of `fit` itself.

    Args:
        given: All keyword arguments.
        folder: Where files go that define models of the program's own.

    Raises:
        ConfigError: There is no such argument, or it is impossible.
    """
    sections: Tree = {}
    options: Tree = {}
    arguments = *SHORT, "validation", "callbacks", *FitOptions.__annotations__
    known = list(dict.fromkeys([*arguments, *Config.keys()]))
    for name, value in given.items():
        if name not in known:
            raise ConfigError(f"has no argument {name!r}", where=WHERE, remedy=_meant(name, known))
        if value is None or name in ("validation", "callbacks"):  # objects, not settings
            continue
        if name == "model":
            if is_module(value) and not _takes_batches(
                value, given
            ):  # it has learned from raw inputs
                sections["data"] = {"mean": 0.0, "std": 1.0} | sections.get("data", {})
            value = name_model(value, folder)
        if name == "loss":
            value = _name_loss(value, folder)
        if name in FitOptions.__annotations__:
            options[name] = _read_option(name, value)
        elif name in SHORT and not isinstance(value, Mapping):
            section, key = SHORT[name]
            sections.setdefault(section, {})[key] = _plain(value)
        else:
            unfolded = {"strategy" if name == "sync" else "name": value}
            tree = value if isinstance(value, Mapping) else unfolded
            sections.setdefault(name, {}).update(_plain(tree))
    if entries := split_callbacks(given)[0]:
        train = sections.setdefault("train", {})
        train["callbacks"] = [*train.get("callbacks", ()), *_plain(entries)]
    return expand_settings(sections, EXPANDED), FitOptions(**options)


def _name_loss(loss: Any, folder: Path) -> Any:
    """Return a function, a class or a loss object of `torch.nn` as `[loss]` takes it."""
    if isinstance(loss, Mapping):
        named = _name_loss(loss.get("name"), folder)
        options = named if isinstance(named, dict) else {"name": named}
        return {**options, **loss, "name": options["name"]}
    if not callable(loss):
        return loss
    is_code_object = inspect.isclass(loss) or inspect.isfunction(loss)
    kind = loss if is_code_object else type(loss)
    if kind.__module__ in ("torch.nn.modules.loss", "torch.nn.functional"):
        name = f"{kind.__module__.removesuffix('.modules.loss')}:{kind.__name__}"
        values = {} if is_code_object else {k: getattr(loss, k, None) for k in parameters_of(kind)}
        options = {k: v.tolist() if hasattr(v, "tolist") else v for k, v in values.items()}
        if not any(map(callable, options.values())):
            return {"name": name, **options}
    if not is_code_object:
        raise ConfigError(
            f"a run cannot construct this object of the class {kind.__name__} again",
            where=WHERE,
            setting="loss",
            remedy='give a function or class, with its arguments as in loss={"name": MyLoss, '
            '"alpha": 0.5}; or create the object in a file and name it, loss="loss.py:criterion"',
        )
    return name_model(loss, folder)


def split_callbacks(given: Mapping[str, Any]) -> tuple[list[Any], list[Any]]:
    """Divide the argument `callbacks` into entries of `train.callbacks` and callback objects."""
    callbacks = given.get("callbacks") or []
    items = callbacks if isinstance(callbacks, list | tuple) else [callbacks]
    entries = [item for item in items if isinstance(item, str | Mapping)]
    return entries, [item for item in items if not isinstance(item, str | Mapping)]


def _takes_batches(module: Any, given: Mapping[str, Any]) -> bool:
    """Return whether a module will be trained by its own `training_step`."""
    task = given.get("task") or AUTO
    name = task.get("name", AUTO) if isinstance(task, Mapping) else task
    return defines(module, "training_step") and name in (AUTO, CUSTOM)


def _meant(name: str, known: Sequence[str]) -> str:
    """The remedy for an unknown argument: it may be a setting within a section."""
    if name in ("optimizer", "scheduler", "lr_scheduler"):
        return f'write optim={{"name": "adamw", "schedule": "cosine"}}; {OptimConfig.OTHERS}'
    for section, kind in Config.keys().items():
        if name in kind.keys():
            return f"write {section}={{{name!r}: ...}}"
    return nearest(name, known)


def _read_option(name: str, value: Any) -> bool:
    if name == "missing":
        if value != "mean":
            remedy = 'say missing="mean", or leave it out: then they are refused'
            raise ConfigError(f"missing is {value!r}", where=WHERE, remedy=remedy)
        return True
    if not isinstance(value, bool | np.bool_):
        raise ConfigError(f"{name} is {value!r}", where=WHERE, remedy="say True or False")
    return bool(value)


def _plain(value: Any) -> Any:
    """A value as TOML has it: no NumPy numbers, paths or tuples."""
    if isinstance(value, Mapping):
        return {str(key): _plain(one) for key, one in value.items() if one is not None}
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    if isinstance(value, tuple | list):
        return [_plain(one) for one in value]
    return str(value) if isinstance(value, Path) else value


def choose_settings(
    train: Sequence[Path],
    test: Path | None,
    given: Tree,
    ranks: int,
    validation: Path | None = None,
    manifest: Manifest | None = None,
) -> Tree:
    """All settings of a run: those that are given, and for others what suits the data.

    Args:
        given: Sections from `read_arguments`.
        ranks: That will train.
        manifest: Describes the training data if they are a custom dataset.

    Raises:
        MpidlError: The data cannot be trained on, or not as the user wants it.
    """
    data = given.get("data", {})
    names = [data.get(role) or () for role in ("feature", "label")]
    features, labels = ((one,) if isinstance(one, str) else tuple(one) for one in names)
    task, model = (str(given.get(name, {}).get("name", "")) for name in ("task", "model"))
    wish = DataWish(task or AUTO, features, labels, ranks, joins=not is_code(model))
    if manifest is None:
        facts = collect(train, test, wish, len(allowed_cores()), validation)
    else:
        facts = read_manifest(manifest, train, test or validation, wish, len(allowed_cores()))
    found: Tree = {
        block.name: {one.key: one.value for one in block.settings if one.active}
        for block in suggest(facts, "", model).blocks
        if block.name not in LEFT_OUT
    }
    found["optim"] = {} if _has_optimizers(given) else found["optim"]
    for name, section in given.items():
        found[name] = _merge(name, found.get(name, {}), section)
    if "warmup_epochs" in found["optim"] and "warmup_epochs" not in given.get("optim", {}):
        epochs = found["train"]["epochs"]
        if isinstance(epochs, int | float) and epochs > 0:  # else `build` reports the epochs
            found["optim"]["warmup_epochs"] = min(0.5, epochs / 20)
    return found


def _has_optimizers(given: Tree) -> bool:
    """Return whether the model defines `configure_optimizers`, which replaces `[optim]`."""
    if not is_code(given.get("model", {}).get("name")):
        return False
    sections = {name: given[name] for name in ("model", "security") if name in given}
    model = build(sections | {"data": {"train": "-"}}).model
    defines = partial(model.chosen.has_step, asdict(model.options))
    is_replaced = given.get("task", {}).get("name", AUTO) not in (AUTO, CUSTOM) and defines()
    return not is_replaced and bool(defines("configure_optimizers"))


def _merge(name: str, suggested: Tree, given: Tree) -> Tree:
    """A section with the given settings, and those suggested ones that go with them."""
    own = {"model": "size" in given, "optim": False}.get(name, False)
    other = given.get("name", suggested.get("name")) != suggested.get("name")
    kept = {} if own or other else dict(suggested)
    if name == "optim" and "lr" in given:  # it is meant as it is, for any batch
        kept.pop("base_batch", None)
        kept.pop("scaling", None)
    return kept | given


def essential(tree: Tree) -> Tree:
    """The settings that differ from the defaults, beside the names that choose something.

    The checksums of code that is named stay: code that only a checkpoint names does not run.

    Raises:
        ConfigError: It names such code.
    """
    keys = {name: "strategy" if name == "sync" else "name" for name in tree}
    names = {
        name: {key: section[key] for key in (keys[name], CODE) if key in section}
        for name, section in tree.items()
        if keys[name] in section
    }
    defaults = _plain(build({**names, "data": {"train": "-"}}).to_tree())
    found = {
        name: {
            key: value
            for key, value in section.items()
            if key in (keys[name], CODE) or value != defaults[name].get(key)
        }
        for name, section in _plain(tree).items()
    }
    found["data"]["train"] = tree["data"]["train"]
    usual = {"loss": AUTO, "sync": "allreduce", "backend": AUTO}
    return {
        name: section
        for name, section in found.items()
        if section and section != {keys[name]: usual.get(name)}
    }


def drop_checksums(tree: Tree, keys: Container[str]) -> None:
    """Remove the stored checksums of the settings of [data] that the user replaces."""
    if checksums := tree["data"].pop(CODE, None):
        tree["data"][CODE] = {key: value for key, value in checksums.items() if key not in keys}


def write_settings(tree: Tree, path: Path) -> str:
    """The settings as the text of a TOML file, with which `mpidl train` goes on.

    Args:
        tree: Sections by name.
        path: The file, for the comment at its top.
    """
    blocks = [
        Block(name, tuple(Setting(key, value, "") for key, value in section.items()))
        for name, section in tree.items()
        if section
    ]
    why = "while train.output has this value, it means the directory that holds this file"
    blocks.append(Block(WRITER, (Setting("output", tree["train"]["output"], why),)))
    header = (
        "The settings of this run, which began in Python.",
        f"Go on with more ranks: mpirun -n 4 mpidl train {path} --resume",
    )
    return write_toml(blocks, header)


def build(tree: Tree, note: Any = lambda text: None) -> Config:
    """The configuration."""
    return build_config(tree, WHERE, note=note)
