"""Reads a run configuration: a TOML file, with overrides from the command line."""

from __future__ import annotations

import math
import re
import tomllib
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import date, time
from functools import partial
from pathlib import Path
from typing import Any, Self

from msgspec.structs import replace

from mpidl.augment import AugmentConfig
from mpidl.comm.context import Context
from mpidl.config.inputs import EXPANDED, check_input_paths, find_beside, follow_run_settings
from mpidl.config.inputs import WRITER as WRITER
from mpidl.config.sections import (
    BackendConfig,
    CheckpointConfig,
    DataConfig,
    LossConfig,
    ModelConfig,
    OptimConfig,
    SyncConfig,
    TaskConfig,
    TrainConfig,
)
from mpidl.data.custom.names import names_dataset
from mpidl.data.custom.seeding import seeded_imports
from mpidl.data.storage.locations import StageConfig
from mpidl.environment import SECURITY
from mpidl.errors import ConfigError
from mpidl.fault import FaultConfig
from mpidl.files import read_toml
from mpidl.models.defaults import add_former_defaults, add_new_defaults
from mpidl.options import Place, Section
from mpidl.own.allowed import agreed, distrust, guarded
from mpidl.own.code import Code
from mpidl.parallel.section import ParallelConfig
from mpidl.paths import expand_settings
from mpidl.privacy.section import PrivacyConfig
from mpidl.storage import Access, SecurityConfig, open_channel, site_security
from mpidl.sync import AsynchronousStrategy, RunInfo
from mpidl.task import AUTO, check_loss

Note = Callable[[str], None]
DIGITS = "0123456789"
FAR = 100  # times the run: a warm-up that long is a slip
# Settings of 0.1.0 that have other names since, by section: mpidl.migrations.settings_1
FORMER = {
    "model": {"options", "synchronised"},
    "train": {"label_smoothing"},
    "sync": {
        *("zero", "local_sgd", "gossip", "hogwild", "parameter_server"),
        *("error_feedback", "topk_ratio", "powersgd_rank", "mode", "transport"),
    },
}


class Config(Section, frozen=True):
    """A whole run.

    Attributes:
        data: The data sets.
        stage: Copies of them on the nodes.
        model: The model.
        task: What the model is trained for.
        loss: What is minimized.
        optim: The optimizer and the learning rate.
        train: Length, batch, precision, output.
        sync: The strategy.
        parallel: How the model is divided among ranks.
        checkpoint: When to save.
        backend: Where to compute.
        augment: Random changes of the training samples.
        privacy: Differential privacy of the training samples.
        security: What protects the run.
        fault: What it does when it loses ranks.
    """

    data: DataConfig
    stage: StageConfig = StageConfig()
    model: ModelConfig = ModelConfig.read({}, Place())
    task: TaskConfig = TaskConfig.read({}, Place())
    loss: LossConfig = LossConfig.read({}, Place())
    optim: OptimConfig = OptimConfig.read({}, Place())
    train: TrainConfig = TrainConfig()
    sync: SyncConfig = SyncConfig.read({}, Place())
    parallel: ParallelConfig = ParallelConfig()
    checkpoint: CheckpointConfig = CheckpointConfig()
    backend: BackendConfig = BackendConfig()
    augment: AugmentConfig = AugmentConfig()
    privacy: PrivacyConfig = PrivacyConfig()
    security: SecurityConfig = SecurityConfig()
    fault: FaultConfig = FaultConfig()

    def check(self, place: Place) -> None:
        """Refuse a loss or a strategy that cannot work in this run."""
        if self.privacy.is_on:
            self._check_private(place)
        if self.fault.mode != "off":
            self._check_survivable(place)
        if self.checkpoint.memory_steps:
            self._check_kept(place)
        plateau = self.optim.schedule == "plateau"
        if (self.train.patience or plateau) and not self.data.held_out:
            setting = "optim.schedule" if plateau else "train.patience"
            what = 'the schedule "plateau"' if plateau else setting
            raise place.error(
                f"{what} needs a validation set to measure improvement",
                setting,
                remedy=f"set data.validation, or remove {setting}",
            )
        self._check_warmup(place)
        if self.optim.ema and issubclass(self.sync.chosen, AsynchronousStrategy):
            what = f"optim.ema requires a synchronous strategy, not {self.sync.strategy!r}"
            raise place.error(what, "optim.ema", remedy='set sync.strategy = "allreduce"')
        if self.task.best != AUTO and not self.data.held_out:
            place.note("task.best has no effect: it needs data.validation, which is not set")
        try:
            if self.task.name != AUTO:
                check_loss(self.task.name, self.loss.name)
            self.sync.chosen.check(self.sync.options, self.run_info())
            if self.train.shares != "even" and not self.sync.chosen.admits_unequal_shares:
                raise ConfigError(
                    f"train.shares works where gradients are summed over samples, which "
                    f"{self.sync.strategy!r} does not do",
                    setting="train.shares",
                    remedy='set sync.strategy = "allreduce" or "zero", or remove train.shares',
                )
        except ConfigError as error:
            setting = error.setting or error.where
            raise error.replace(where=place.origin(setting), setting=setting) from None

    def _check_warmup(self, place: Place) -> None:
        """Refuse a learning rate that never leaves 0, and note one that never gets to its peak."""
        epochs, warmup = self.train.epochs, self.optim.warmup_epochs
        if warmup < epochs or self.optim.schedule == "one_cycle":
            return
        what = f"optim.warmup_epochs is {warmup:g}, and the run has {epochs} epoch(s)"
        if warmup > FAR * epochs:
            raise place.error(
                f"{what}: the learning rate would hardly leave 0",
                "optim.warmup_epochs",
                remedy="choose a part of the epochs, for example 1",
            )
        if warmup > epochs:
            place.note(f"{what}: the learning rate only gets to {epochs / warmup:.0%} of optim.lr")

    def _check_private(self, place: Place) -> None:
        """Refuse what lets a sample count more than once, or a step depend on the samples."""
        data = self.data
        drawn = data.weights is not None or data.balance != "none" or data.epoch_samples is not None
        reasons = {
            "data.train": drawn and "data.weights, balance and epoch_samples draw some more often",
            "augment": self.augment.pairs and "mixup and cutmix put a sample into several",
            "train.precision": self.train.precision == "float16"
            and "float16 leaves out steps whose gradients are too large",
        }
        for setting, reason in reasons.items():
            if reason:
                raise ConfigError(
                    f"differential privacy bounds what one sample can do in a step, but {reason}",
                    where=place.origin(setting) or setting,
                    setting=setting,
                    remedy="remove that setting, or the section [privacy]",
                )

    def _check_survivable(self, place: Place) -> None:
        """Reject settings that cannot be combined with fault tolerance."""
        what = ""
        if self.security.channel.name != "off":
            what, other = "a job with encrypted messages", 'security.channel = "off"'
        elif self.sync.chosen.uses_windows:
            what, other = f"strategy {self.sync.strategy!r}", "another sync.strategy"
        if what:
            remedy = f'set fault.mode = "off", or {other}'
            what += " does not support fault tolerance: it cannot continue after a rank fails"
            raise place.error(what, "fault.mode", remedy=remedy)

    def _check_kept(self, place: Place) -> None:
        """Refuse to keep the state of a run in memory where it must not lie open."""
        if self.security.seal_for or self.security.require_signatures:
            what = "a state in memory would be neither sealed nor signed"
            remedy = f"remove {place.name('checkpoint.memory_steps')}"
            raise place.error(what, "checkpoint.memory_steps", remedy=remedy)

    def within(self, site: SecurityConfig) -> Self:
        """This run where the site's settings leave a choice, see `SecurityConfig.within`.

        Raises:
            ConfigError: A setting of the run is impossible beside them.
        """
        found = replace(self, security=self.security.within(site))
        found.check(Place(origin=lambda name: f"{name}, beside the settings of {SECURITY.name}"))
        if found.security.require_sealed and not found.security.seal_for:
            raise ConfigError(
                "security.require_sealed is set, but no recipient of the checkpoints is named",
                setting="security.seal_for",
                remedy='name the recipients: security.seal_for = ["NAME"]',
            )
        return found

    def list_code(self) -> list[Code]:
        """Return all user code that the settings name.

        Raises:
            ConfigError: The file of a dataset is missing, has changed, or is not allowed.
        """
        with guard_code(self.security):
            datasets = [self.data.find(*item) for item in self.data.code_names.items()]
        return [*filter(None, (self.model.found(), self.loss.found())), *datasets]

    def run_info(self, **known: Any) -> RunInfo:
        """What strategies may know of the run; `known`: what the configuration does not say."""
        optimizer = self.optim.chosen
        return RunInfo(
            micro_batches=self.train.micro_batches,
            seed=self.train.seed,
            precision=self.train.precision,
            optimizer=self.optim.name,
            per_tensor=optimizer.per_tensor,
            sparse_updates=optimizer.is_sparse(self.optim.options) and not self.optim.groups,
            saves_within_epochs=self.checkpoint.is_within_epochs,
            collective_reads=self.data.driver == "mpio-collective",
            parts=math.prod(self.parallel.sizes.values()),
            private=self.privacy.is_on,
            changes_momentum=self.optim.changes_momentum,
            **known,
        )


def load_config(
    path: Path | str, overrides: Sequence[str] | None = None, *, note: Note = lambda text: None
) -> Config:
    """Read and check a TOML file.

    Args:
        overrides: Settings of the form "section.key=value" that win over the file.
            Relative paths of inputs, of both, are looked for in the working directory, and then
            beside the file. `~` and environment variables in paths are expanded.
        note: Told of settings that have no effect.

    Raises:
        ConfigError: The file cannot be read, or a setting is unknown, missing or impossible.
    """
    tree = _read(Path(path))
    if found := _former_names(tree):
        from mpidl.migrations import settings_1

        note(f"{path} has settings of mpidl 0.1.0 ({', '.join(found)}): they mean what they meant")
        tree = settings_1.migrate(tree)
    if (Path(path).parent / "checkpoints").is_dir():  # the run.toml of a run, which may have moved
        tree = follow_run_settings(tree, Path(path).parent)
    given = {override(tree, text): text for text in overrides or []}
    tree = find_beside(expand_settings(_rename_former(tree), EXPANDED), Path(path), note)
    _follow_weights(tree, note)
    _follow_parts(tree)
    return build_config(tree, str(path), given, note=note)


def _read(path: Path) -> dict[str, Any]:
    """The tree of a TOML file; data and run folders in its place get a remedy of their own."""
    try:
        return read_toml(path)
    except ConfigError as error:
        remedy = ""
        if (path / "manifest.json").exists() or (path.is_file() and path.suffix != ".toml"):
            remedy = "a run is described in a TOML file: 'mpidl init DATA --out run.toml' writes it"
        elif (path / "checkpoints").is_dir():
            remedy = "that is the folder of a run: name the TOML file that it was started with"
        raise error.replace(remedy=remedy) from error


def _former_names(tree: Mapping[str, Any]) -> list[str]:
    """The settings of 0.1.0 in a tree that have other names since."""
    sections = {name: tree.get(name) for name in FORMER}
    return [
        f"{name}.{key}"
        for name, section in sections.items()
        if isinstance(section, Mapping)
        for key in section
        if key in FORMER[name]
    ]


def _rename_former(tree: dict[str, Any]) -> dict[str, Any]:
    """A tree with the present names of all settings."""
    if not _former_names(tree):
        return tree
    from mpidl.migrations import settings_1

    return settings_1.rename(tree)


def _follow_weights(tree: dict[str, Any], note: Note) -> None:
    """Build the model as the file says that it starts from, but for options that are given.

    Args:
        tree: The configuration, whose section [model] is completed.
        note: Told what is assumed of the file.

    Raises:
        CheckpointError: The file cannot be read.
        ConfigError: It cannot be fetched.
    """
    given = tree.get("model")
    weights = given.get("weights") if isinstance(given, dict) else None
    if not isinstance(given, dict) or not isinstance(weights, str) or not weights:
        return
    if found := _of_run(Path(weights)):
        tree["model"] = {**given, "weights": str(found)}
        return
    if weights.endswith(".h5"):  # a checkpoint of a run, whose file run.toml has the section
        return
    from mpidl.hub import find_file
    from mpidl.models.weights import read_settings

    path = find_file(weights, "model.safetensors", beside="config.json")
    if read_settings(path).get("name") == "gpt":  # this file may override the end-of-text token
        find_file(weights, "model.safetensors", beside="generation_config.json")
    told = distrust({"model": read_settings(path)})["model"]
    if "name" in given:
        told.pop("code", None)  # the user names the code, as it is now
    kind = str(told.get("name", ""))
    name = str(given.get("name", kind))
    if name.rstrip(DIGITS) == kind.rstrip(DIGITS):  # resnet18 is a resnet
        given = {**told, **given}
        from mpidl.models.weights import check_model

        if assumed := check_model(path):
            note(assumed)
    tree["model"] = {**given, "weights": str(path)}


def _of_run(folder: Path) -> Path | None:
    """The best checkpoint in the folder of a run, else the latest; None: it is no such folder."""
    found = sorted((folder / "checkpoints").glob("step-*.h5"))
    best = folder / "checkpoints" / "best.h5"
    return best if best.is_file() else next(reversed(found), None)


def _follow_parts(tree: dict[str, Any]) -> None:
    """Where a model is trained on parts of samples, it cannot learn where these lie."""
    given, augment = tree.get("model"), tree.get("augment")
    if isinstance(given, dict) and isinstance(augment, dict) and "patch" in augment:
        tree["model"] = add_former_defaults(given)


def check_inputs(config: Config, path: Path | str) -> None:
    """Check that the relative input paths of the settings file at `path` exist."""
    check_input_paths(config.data, config.model.weights or "", config.task.distill.run, path)


def load_on_root(
    context: Context, path: Path | str, overrides: Sequence[str], *, note: Note = lambda text: None
) -> tuple[Config, Context]:
    """`load_config` on rank 0, for all ranks, which then protect what they send. Collective.

    Returns:
        The configuration within the site's settings, and the ranks as it wants them.
    """

    def load() -> dict[str, Any]:
        found = load_config(path, overrides, note=note)
        check_inputs(found, path)
        return found.within(site_security()).to_tree()

    tree = context.on_root(load, "reading the configuration", dict[str, Any])
    with context.fail_together("reading the configuration"), agreed():
        config = build_config(tree, str(path))
    # what came before the channel is compared in it: nobody has changed the configuration
    return config, open_channel(context, config.security.channel, agreed=config.to_tree())


def build_config(
    tree: dict[str, Any],
    where: str,
    overrides: dict[str, str] | None = None,
    *,
    note: Note = lambda text: None,
) -> Config:
    """Check a tree of settings and turn it into a Config.

    Args:
        tree: Sections by name.
        overrides: Settings that come from the command line: name -> their text.
        note: Told of settings that have no effect.
    """
    tree = {name: section for name, section in tree.items() if name != WRITER}
    if isinstance(tree.get("model"), dict):
        tree["model"] = add_new_defaults(tree["model"])
    place = Place(origin=_origin(where, overrides or {}), note=note)
    with guarded(partial(_signed, tree.get("security"), place)), _seed_imports(tree.get("data")):
        return Config.read(_rename_former(tree), place)


def _seed_imports(data: Any) -> AbstractContextManager[None]:
    """Seed the execution of the model's file, which may also define the run's datasets."""
    names = data.values() if isinstance(data, dict) else ()
    return seeded_imports() if any(map(names_dataset, names)) else nullcontext()


def guard_code(security: SecurityConfig) -> AbstractContextManager[None]:
    """Return a block that reads code after the configuration, with the same signature checks."""
    return guarded(partial(_signed, security.to_tree(), Place()))


def _signed(security: Any, place: Place, path: Path) -> AbstractContextManager[None]:
    """A block that may read code: signed, where the settings of a run or of the site ask for it."""
    given = security if isinstance(security, dict) else {}
    found = SecurityConfig.read(given, place.inside("security")).within(site_security())
    return Access.of(found).file(path)


def read_model(name: str, options: Sequence[str]) -> ModelConfig:
    """The model of a TOML file, or the one called `name`; options: "key=value", of the model."""
    tree: dict[str, Any] = {"model": {"name": name}}
    if name.endswith(".toml"):
        tree = {"model": load_config(name).model.to_tree()}
    given = {override(tree, f"model.{text}"): f"model.{text}" for text in options}
    tree = _rename_former(tree)
    place = Place(("model",), origin=_origin("the command line", given))
    with guarded(partial(_signed, None, place)):
        return ModelConfig.read(tree["model"], place)


def _origin(where: str, overrides: dict[str, str]) -> Callable[[str], str]:
    """Name of a setting -> whether the file or the command line has it."""

    def origin(name: str) -> str:
        for key, text in overrides.items():
            if f"{name}.".startswith(f"{key}."):
                return f"--set {text}"
        inside = (text for key, text in overrides.items() if key.startswith(f"{name}."))
        return next((f"--set {text}" for text in inside), where)

    return origin


def override(tree: dict[str, Any], text: str) -> str:
    """Write the setting "section.key=value" into the tree; returns its name."""
    key, separator, value = text.partition("=")
    parts = key.strip().split(".")
    if not separator or not all(parts) or "\n" in value:
        remedy = "write it as section.key=value"
        raise ConfigError(f"cannot understand {text!r}", option="--set", remedy=remedy)
    for part in parts[:-1]:
        if isinstance(tree.get(part), str):  # the short form of a section: a name alone
            tree[part] = {"strategy" if part == "sync" else "name": tree[part]}
        tree = tree.setdefault(part, {})
        if not isinstance(tree, dict):
            what = f"{part!r} is a value, not a section"
            raise ConfigError(
                what,
                where=f"--set {text}",
                setting=".".join(parts),
                option="--set",
                remedy="check the name",
            )
    tree[parts[-1]] = read_value(value.strip())
    return ".".join(parts)


def read_value(text: str) -> Any:
    """A value of the command line: as in TOML, but words, dates and .5 need no more characters."""
    if re.fullmatch(r"[+-]?(\d+\.|\.\d+)", text):
        return float(text)
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except (ValueError, RecursionError):
        return text
    return text if isinstance(value, (date, time)) else value
