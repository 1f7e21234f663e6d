"""Converts the keyword arguments of `fit` to run settings, and adds the missing ones."""

from __future__ import annotations

import inspect
import shlex
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypedDict

import numpy as np
from msgspec.structs import asdict

from mpidl.adapter.lightning.classes import defines
from mpidl.assembly.model_source import is_module, name_model
from mpidl.base.files.paths import expand_settings
from mpidl.base.log import logger, route_messages
from mpidl.base.usercode.allowed import DATA_CODE_KEYS
from mpidl.base.usercode.code import is_code
from mpidl.base.usercode.signature import parameters_of
from mpidl.comm.binding import allowed_cores
from mpidl.config import Config, LossConfig, ModelConfig, OptimConfig, build_config
from mpidl.config.inputs import EXPANDED, WRITER
from mpidl.config.suggest import Block, Facts, suggest, write_toml
from mpidl.config.suggest.collect import DataWish, collect, read_manifest
from mpidl.config.suggest.exact import RecipeTrial, apply_exact_recipe, may_be_exact
from mpidl.config.suggest.facts import Setting
from mpidl.config.suggest.refine import are_small_tensors, refine_field_recipe
from mpidl.data.schema.manifest import Manifest
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import SurveyReader
from mpidl.data.volumes import list_varying
from mpidl.errors import ConfigError, MpidlError, nearest
from mpidl.options import is_section
from mpidl.options.synonyms import find_setting, setting_hint
from mpidl.task import AUTO
from mpidl.task.spec import CUSTOM

Tree = dict[str, Any]
WHERE = "mpidl.fit"
CODE = "code"  # checksum of a file that a section names
CHOSEN = ("data", "task", "model", "optim", "train")  # the sections that `fit` completes
LEFT_OUT = ("loss", "augment")  # suggestions to ignore, because they change the objective
# Shorthand arguments: name -> (section, key)
SHORT = {
    "epochs": ("train", "epochs"),
    "batch_size": ("train", "global_batch"),
    "seed": ("train", "seed"),
    "model": ("model", "name"),
    "task": ("task", "name"),
}


class FitSettings(TypedDict, total=False):
    """Further keyword arguments of `fit`, including the sections of a run's settings."""

    validation: Any
    batch_size: int
    seed: int
    task: str | Mapping[str, Any]
    missing: Literal["mean"]
    reading: Mapping[str, Any]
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
    """Options of `fit` that are not run settings.

    Attributes:
        missing: Impute missing values with the mean of their column.
        partitioned: Whether each rank has a different part of the samples; None infers it from x.
        overwrite: Delete an earlier run in the same folder.
        resume: Resume an earlier run in the same folder.
        store: Store a copy of the samples, for a model without a custom step.
        reading: Arguments of `open_source`, for samples in a file.
    """

    missing: bool = False
    partitioned: bool | None = None
    overwrite: bool = False
    resume: bool = False
    store: bool = True
    reading: Mapping[str, Any] | None = None


def read_arguments(given: Mapping[str, Any], folder: Path) -> tuple[Tree, FitOptions]:
    """Split the keyword arguments into settings sections and `FitOptions`.

    Args:
        given: All keyword arguments.
        folder: Folder to write the source code of custom models to.

    Raises:
        ConfigError: An argument is unknown or invalid.
    """
    sections: Tree = {}
    options: Tree = {}
    arguments = *SHORT, "validation", "callbacks", *FitOptions.__annotations__
    known = list(dict.fromkeys([*arguments, *Config.keys()]))
    for name, value in given.items():
        if name not in known:
            raise ConfigError(f"has no argument {name!r}", where=WHERE, remedy=_meant(name, known))
        if value is None or name in ("validation", "callbacks"):  # not settings
            continue
        if name == "model":
            # A module instance may be pretrained on raw inputs, so do not normalize them.
            if is_module(value) and not _takes_batches(value, given):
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
    """Convert a loss function, loss class or `torch.nn` loss object to its `[loss]` setting."""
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
        keys = () if is_code_object else parameters_of(kind)
        values: Tree = {key: getattr(loss, key, None) for key in keys}
        options = {k: v.tolist() if hasattr(v, "tolist") else v for k, v in values.items()}
        if not any(map(callable, options.values())):
            return {"name": name, **options}
    if not is_code_object:
        raise ConfigError(
            f"loss is an instance of {kind.__name__}, which mpidl cannot recreate when the run is "
            "resumed or loaded",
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
    """Return a "did you mean" hint for an unknown argument, which may belong in a section."""
    if name in ("optimizer", "scheduler", "lr_scheduler"):
        return f'write optim={{"name": "adamw", "schedule": "cosine"}}; {OptimConfig.OTHERS}'
    for section, kind in Config.keys().items():
        if is_section(kind) and name in kind.keys():
            return f"write {section}={{{name!r}: ...}}"
    setting = find_setting(name)
    if not setting:
        return nearest(name, known)
    section, _, key = setting.partition(".")
    is_argument = not key or setting == "data.validation" or SHORT.get(key) == (section, key)
    spelling = f"{key or section}=..." if is_argument else f"{section}={{{key!r}: ...}}"
    return setting_hint(setting, spelling)


def _read_option(name: str, value: Any) -> Any:
    if name == "reading":
        from mpidl.data.schema.plan_options import read_words

        if not isinstance(value, Mapping):
            remedy = 'pass a dict, as in reading={"skip_rows": 4}'
            raise ConfigError(f"reading must be a dict; got {value!r}", where=WHERE, remedy=remedy)
        options = _plain(value)
        keys = ("read", "axes", "missing_value", "rename", "time_format")  # as in `read_words`
        words = ([str(word) for word in np.ravel(options.pop(key, []))] for key in keys)
        return options | {"plan": read_words(*words)}
    if name == "missing":
        if value != "mean":
            remedy = 'pass missing="mean", or omit it to reject missing values'
            raise ConfigError(f'missing must be "mean"; got {value!r}', where=WHERE, remedy=remedy)
        return True
    if not isinstance(value, bool | np.bool_):
        raise ConfigError(
            f"{name} must be a bool; got {value!r}", where=WHERE, remedy="pass True or False"
        )
    return bool(value)


def _plain(value: Any) -> Any:
    """Convert a value to TOML types, replacing NumPy values, paths and tuples."""
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items() if item is not None}
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    if isinstance(value, tuple | list):
        return [_plain(item) for item in value]
    return str(value) if isinstance(value, Path) else value


def choose_settings(
    train: Sequence[Path],
    test: Path | None,
    given: Tree,
    ranks: int,
    validation: Path | None = None,
    manifest: Manifest | None = None,
) -> Tree:
    """Return all settings of a new run: the given ones, plus defaults that suit the data.

    Args:
        given: Sections from `read_arguments`.
        ranks: Number of ranks that will train.
        manifest: Describes the training data if they are a custom dataset.

    Raises:
        MpidlError: The data is unsuitable for training, or for the given settings.
    """
    data = given.get("data", {})
    names = [data.get(role) or () for role in ("feature", "label")]
    features, labels = ((entry,) if isinstance(entry, str) else tuple(entry) for entry in names)
    task, model = (str(given.get(name, {}).get("name", "")) for name in ("task", "model"))
    has_any_space = data.get("named_axes", True) is True and data.get("spatial_axes") != "maps"
    wish = DataWish(task or AUTO, features, labels, ranks, not is_code(model), has_any_space)
    cores = len(allowed_cores())
    if manifest is not None:
        facts = read_manifest(manifest, train, test or validation, wish, cores)
        return _complete(given, model, facts)

    facts = collect(train, test, wish, cores, validation)
    if _takes_automatic_limits(given, facts):
        given = merge_settings(given, {"task": {"limits": AUTO}})
    tree = _complete(given, model, facts)
    if "log" not in data and not is_code(model) and _has_wide_values(tree, train):
        tree["data"]["log"] = AUTO
        given = merge_settings(given, {"data": {"log": AUTO}})
    if "model" not in given and tree["task"]["name"] == "regression" and may_be_exact(facts):
        with suppress(MpidlError):  # the run reports invalid settings and data
            return _follow_trial(given, facts) or tree
    return tree


def _takes_automatic_limits(given: Tree, facts: Facts) -> bool:
    """Return whether a built-in regression on these samples gets `task.limits = "auto"`."""
    if facts.task != "regression" or "limits" in given.get("task", {}) or given.get("privacy"):
        return False
    has_code = any(is_code(given.get(name, {}).get("name")) for name in ("model", "loss"))
    return not (has_code or list_varying(facts.manifest.fields))


def keep_stored_settings(tree: Tree, given: Tree, stored: Tree) -> Tree:
    """Return `tree` with the choices of the run that it resumes, unless they are `given`.

    Args:
        tree: The settings that do not depend on the data, such as those of [sync].
        stored: The settings of the run's checkpoint.
    """
    # The user's code stays as it is now, so that the run can report a change.
    kept = {name: stored[name] for name in CHOSEN}
    for name in ("model", "loss"):
        if is_code(tree.get(name, {}).get("name")):
            kept[name] = tree[name]
    kept = merge_settings({name: {} for name in CHOSEN}, essential(kept))
    for key in (*DATA_CODE_KEYS, *(f"{key}_args" for key in DATA_CODE_KEYS), "source", CODE):
        kept["data"].pop(key, None)
    for key in ("max_steps", "trace", "output"):  # they concern one call
        kept["train"].pop(key, None)
    if given.get("train", {}).keys() & {"epochs", "steps"}:
        kept["train"].pop("epochs", None)
        kept["train"].pop("steps", None)
    if "micro_batches" in given.get("train", {}):
        kept["train"].pop("round_micro_batches", None)
    if is_code(tree.get("model", {}).get("name")):
        kept["model"] = tree["model"]
    return tree | {name: _merge(name, kept[name], given.get(name, {})) for name in CHOSEN}


def _follow_trial(given: Tree, facts: Facts) -> Tree | None:
    """Return the settings with the scales and the recipe that a trial favors, if there is one."""
    from mpidl.assembly.transforms.advice import find_linear_path_obstacle
    from mpidl.train.recipe_trial import try_recipes

    one_rank = replace(facts, ranks=1)
    usual = build(_complete(given, "", one_rank))
    if "optim" in given or usual.privacy.is_on or is_code(usual.loss.name):
        return None
    readers = [SurveyReader(path, driver="posix", verify=False) for path in facts.folders]
    with route_messages(None), Mixture(readers) as training:
        exact = _add_exact_recipe(given, one_rank)
        if not find_linear_path_obstacle(usual, training):
            exact["task"].setdefault("linear_path", AUTO)
        choices = try_recipes(usual, build(exact), training)
    if choices.log is not None:
        logger.info(choices.describe_scales())
        given = merge_settings(given, {"data": {"log": list(choices.log) or False}})
    if (trial := choices.exact) is None:
        return _complete(given, "", facts)
    logger.info(f"using {trial.describe()}")
    tree = _add_exact_recipe(given, facts, trial)
    if trial.has_linear_path:
        tree["task"].setdefault("linear_path", AUTO)
    return tree


def _add_exact_recipe(given: Tree, facts: Facts, trial: RecipeTrial | None = None) -> Tree:
    """Return the given settings, with the recipe for exact data for those that are missing."""
    usual = build(_complete(given, "", facts)).train
    requested = given.get("train", {})
    # With a given number of epochs, the smaller batches of the usual recipe give more steps.
    batch = usual.global_batch if requested.keys() & {"global_batch", "epochs"} else None
    blocks = apply_exact_recipe(suggest(facts, "", "mlp").blocks, facts, trial, batch)
    tree = _merge_blocks(given, blocks)
    if requested.keys() & {"steps", "epochs"}:
        steps = usual.steps or usual.epochs * facts.samples // usual.global_batch
        tree["optim"]["warmup_steps"] = min(tree["optim"]["warmup_steps"], steps // 20)
    return tree


def _has_wide_values(tree: Tree, train: Sequence[Path]) -> bool:
    """Return whether values spread over many decades, and no setting relies on their units."""
    from mpidl.assembly.transforms.advice import name_wide_values

    with suppress(MpidlError), route_messages(None):  # the run reports invalid settings and data
        config = build(tree)
        if is_code(config.loss.name) or config.task.best not in (AUTO, "loss"):
            return False
        with Mixture([SurveyReader(path, driver="posix", verify=False) for path in train]) as data:
            return not list_varying(data.manifest.fields) and bool(name_wide_values(config, data))
    return False


def _complete(given: Tree, model: str, facts: Facts) -> Tree:
    """Return the given settings, with the suggestions for those that are missing."""
    weights = str(given.get("model", {}).get("weights", ""))
    # Pretrained weights have the model's usual sizes.
    is_sized = not weights or weights.endswith(".h5")
    options = given.get("model", {}).keys()
    if is_sized and are_small_tensors(facts) and not options - {"weights"}:
        model = "mlp"
    blocks = suggest(facts, "", model, is_sized=is_sized).blocks
    if "optim" not in given and options <= {"name"}:
        blocks = refine_field_recipe(blocks, facts)
    return _merge_blocks(given, blocks)


def _merge_blocks(given: Tree, blocks: Sequence[Block]) -> Tree:
    tree: Tree = {
        block.name: {entry.key: entry.value for entry in block.settings if entry.active}
        for block in blocks
        if block.name not in LEFT_OUT
    }
    tree["optim"] = {} if _has_optimizers(given) else tree["optim"]
    for name, section in given.items():
        tree[name] = _merge(name, tree.get(name, {}), section)
    steps = tree["train"].get("steps")
    if "warmup_epochs" in tree["optim"] and "warmup_epochs" not in given.get("optim", {}):
        epochs = tree["train"]["epochs"]
        if tree["optim"].get("warmup_steps"):
            del tree["optim"]["warmup_epochs"]
        elif isinstance(steps, int) and steps > 0:
            del tree["optim"]["warmup_epochs"]
            tree["optim"].setdefault("warmup_steps", steps // 20)
        elif isinstance(epochs, int | float) and epochs > 0:  # else `build` reports the epochs
            tree["optim"]["warmup_epochs"] = min(0.5, epochs / 20)
    if steps and "epochs" not in given["train"]:
        del tree["train"]["epochs"]
    return tree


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
    """Merge the user's settings of one section with the suggested defaults that still apply."""
    has_size = name == "model" and "size" in given
    other = given.get("name", suggested.get("name")) != suggested.get("name")
    kept = {} if has_size or other else dict(suggested)
    if name == "optim" and "lr" in given:  # do not scale an explicit learning rate with the batch
        kept.pop("base_batch", None)
        kept.pop("scaling", None)
    return kept | given


def merge_settings(*trees: Tree) -> Tree:
    """Return a copy of the first tree in which the settings of the later ones take precedence."""
    merged: Tree = {}
    for name, value in (item for tree in trees for item in tree.items()):
        merged[name] = merged.get(name, {}) | value
    return merged


def essential(tree: Tree) -> Tree:
    """Return the settings that differ from the defaults, plus the `name` of each section.

    Checksums of user code are kept. Without its checksum, code that a checkpoint refers to is not
    allowed to run.

    Raises:
        ConfigError: The settings refer to code that is not allowed to run.
    """
    keys = {name: "strategy" if name == "sync" else "name" for name in tree}
    names = {
        name: {key: section[key] for key in (keys[name], CODE) if key in section}
        for name, section in tree.items()
        if keys[name] in section
    }
    arguments = {  # of user code; some may be required, and only given ones are stored
        name: {key: tree[name][key] for key in tree[name].keys() - set(kind.__struct_fields__)}
        for name, kind in (("model", ModelConfig), ("loss", LossConfig))
        if is_code(names.get(name, {}).get("name"))
    }
    names = {name: section | arguments.get(name, {}) for name, section in names.items()}
    defaults = _plain(build({**names, "data": {"train": "-"}}).to_tree())
    changed = {
        name: {
            key: value
            for key, value in section.items()
            if key in names.get(name, (CODE,)) or value != defaults[name].get(key)
        }
        for name, section in _plain(tree).items()
    }
    changed["data"]["train"] = tree["data"]["train"]
    usual = {"loss": AUTO, "sync": "allreduce", "backend": AUTO}
    return {
        name: section
        for name, section in changed.items()
        if section and section != {keys[name]: usual.get(name)}
    }


def drop_checksums(tree: Tree, keys: Container[str]) -> None:
    """Remove the stored code checksums of those [data] settings that the user overrides."""
    if checksums := tree["data"].pop(CODE, None):
        tree["data"][CODE] = {key: value for key, value in checksums.items() if key not in keys}


def write_settings(tree: Tree, path: Path) -> str:
    """Format the settings as a TOML file from which `mpidl train` can resume.

    Args:
        tree: Sections by name.
        path: Path of the file, which its header comment mentions.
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
        f"Go on with more ranks: mpirun -n 4 mpidl train {shlex.quote(str(path))} --resume",
    )
    return write_toml(blocks, header)


def build(tree: Tree, note: Any = lambda text: None) -> Config:
    """Build and validate the configuration."""
    return build_config(tree, WHERE, note=note)
