"""Finds the features of a run that occur in the table of conflicts (`mpidl.sync.conflicts`)."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import asdict

from mpidl.base.usercode.code import is_code
from mpidl.comm import launcher
from mpidl.comm.context import Context
from mpidl.comm.nodes.encryption import SCOPES, has_traffic, requested_scope
from mpidl.config.run_sections import RunSections
from mpidl.config.sections import DataConfig, OptimConfig, TaskConfig
from mpidl.data.custom.names import is_length
from mpidl.errors import MpidlError
from mpidl.nn import Model
from mpidl.options import Place
from mpidl.storage import is_sealed
from mpidl.sync import AsynchronousStrategy, RunInfo
from mpidl.sync.conflicts import (
    FEATURES,
    STRATEGY_NAME,
    ActiveFeatures,
    find_conflicts,
    reject_conflicts,
)
from mpidl.sync.strategy import describe_strategy
from mpidl.task import AUTO
from mpidl.task.spec import CUSTOM


@dataclass(frozen=True)
class RunFeatures:
    """Checks a configuration against the table, at each step of a run's start-up."""

    config: RunSections

    def check(
        self,
        known: ActiveFeatures | None = None,
        run: RunInfo | None = None,
        *,
        agreed: bool = False,
    ) -> None:
        """Raise one error with all conflicts, if the settings and `known` features have any.

        The error also has the conflicts that later steps of the start-up would find. Foreseeing
        these can construct the model, so it is done only for a run that fails anyway.

        Args:
            known: Features of the model, the data or the job.
            run: The run's properties, once its model and ranks are known.
        """
        features = self._describe_settings(run) | (known or {})
        if not find_conflicts(features):
            return
        for name, value in self._foresee().items():
            if name not in (known or ()):
                features[name] = features.get(name) or value
        reject_conflicts(features, agreed=agreed)

    def name_conflict(self) -> str:
        """Return the title of a feature that excludes one of the settings, or ""."""
        conflicts = find_conflicts(self._describe_settings())
        return FEATURES[conflicts[0].second].title if conflicts else ""

    def _describe_settings(self, run: RunInfo | None = None) -> ActiveFeatures:
        """Return the features that follow from the settings alone."""
        train = self.config.train
        security = self.config.security
        parallel = self.config.parallel
        features = describe_strategy(
            self.config.sync.chosen, self.config.sync.options, run or self.config.run_info()
        )
        features |= self._describe_optimizer() | self._describe_data()
        transforms = self.config.transform_settings
        fitted = [name for name in transforms if name != "data.forward_fill"]
        fitting = fitted  # those that do not come from another model
        if (self.config.model.weights or "").endswith(".h5"):
            fitting = []
        elif self.config.task.distill.run:
            fitting = [name for name in fitted if name.startswith("task.")]
        return features | {
            "fitted": ", ".join(fitted),
            "fitting": ", ".join(fitting),
            "forward_fill": "data.forward_fill" in transforms,
            "tile": bool(self.config.data.tile),
            "spatial_weights": bool(self.config.data.spatial_weights),
            STRATEGY_NAME: self.config.sync.strategy,
            "fault": self.config.fault.mode != "off",
            "chunks": parallel.pipeline > 1 and parallel.chunks > 1,
            "zero_bubble": parallel.pipeline > 1 and parallel.schedule == "zero-bubble",
            "shares": train.shares != "even",
            "measured": train.shares == "measured",
            "averaging": self.config.sync.chosen.averages_locally,
            "skip_nonfinite": bool(train.skip_nonfinite),
            "patience": bool(train.patience),
            "validate_every": bool(train.validate_every),
            "distill": bool(self.config.task.distill.run),
            "loss": self.config.loss.name != AUTO,
            "weights": self.config.model.weights is not None,
            "memory_steps": bool(self.config.checkpoint.memory_steps),
            "protected_checkpoints": bool(security.seal_for) or security.require_signatures,
            "channel": security.channel.name != "off",
        }

    def _describe_optimizer(self) -> ActiveFeatures:
        optim = self.config.optim
        defaults = OptimConfig.read({}, Place()).to_tree()
        changed = [key for key, value in optim.to_tree().items() if value != defaults.get(key)]
        if "name" in changed:  # its options differ from the defaults of another optimizer
            changed = [key for key in changed if key in OptimConfig.keys()]
        changed = [key for key in changed if key not in OptimConfig.FOR_ANY_OPTIMIZER]
        changed = [key for key in changed if key not in ("automatic", *(optim.automatic or ()))]
        momentum = optim.chosen.momentum_option
        return {
            "plateau": optim.schedule == "plateau",
            "ema": bool(optim.ema),
            "groups": bool(optim.groups),
            "group_momentum": any(momentum in group for group in optim.groups),
            "no_momentum": not momentum,
            "reads_sums": optim.chosen.reads_sums,
            "optim_settings": _list_settings("optim", changed),
        }

    def _describe_data(self) -> ActiveFeatures:
        data = self.config.data
        plain = DataConfig(data.train)
        augmentations = self.config.augment.entries

        def list_changed(*keys: str) -> str:
            return _list_settings(
                "data", (k for k in keys if getattr(data, k) != getattr(plain, k))
            )

        return {
            "no_validation": not data.held_out,
            "drawn_samples": bool(list_changed("weights", "balance", "epoch_samples")),
            "mpio": data.driver.startswith("mpio") and "train" not in data.custom_splits,
            "drop_last": bool(data.drop_last),
            "input_settings": list_changed("mean", "std", "normalize", "layout", "channels"),
            "collation": list_changed("collate", "ragged")
            if data.collate
            else list_changed("ragged"),
            "augment": bool(augmentations),
            "mixing": bool(self.config.augment.pairs),
            "patches": _list_settings(
                "augment", sorted({"patch", "resized_crop"} & {*augmentations})
            ),
        }

    def describe_custom_data(self) -> ActiveFeatures:
        """Return whether a run has a custom dataset, and its settings that need a stored one."""
        splits = self.config.data.custom_splits
        keys = "enforce_policy", "require_signatures", "require_sealed"
        names = [f"security.{key}" for key in keys if getattr(self.config.security, key)]
        if self.config.stage.folder and "train" in splits:
            names.insert(0, "stage.folder")
        return {
            "custom_data": not all(map(is_length, splits.values())),
            "file_settings": ", ".join(names),
        }

    def describe_step(self, *, has_step: bool) -> ActiveFeatures:
        """Return the features of a run whose module has, or lacks, its own `training_step`."""
        if not has_step:
            return {"training_step": False, "no_training_step": True}
        return {
            "training_step": True,
            "parallel": self.config.parallel.divides_model,
            "distill": self.config.task.distill != TaskConfig().distill,
        }

    def foresee_encryption(self, ranks: int, nodes: int) -> ActiveFeatures:
        """Return what `describe_encryption` will return in a job of this size."""
        scope = max(self.config.security.channel.scope, requested_scope(), key=SCOPES.index)
        return _describe_scope(scope, ranks, nodes)

    def _foresee(self) -> ActiveFeatures:
        """Return the features of the job, the data and the model that need no open dataset."""
        features = self.describe_custom_data()
        features["parallel"] = self.config.parallel.divides_model
        if not (self.config.security.plaintext or self.config.security.seal_for):
            manifests = (Path(place, "manifest.json") for place in self.config.data.stored)
            features["encrypted_input"] = any(map(is_sealed, manifests))
        with suppress(MpidlError):
            ranks = launcher.size()
            features |= self.foresee_encryption(ranks, 1 + (launcher.local_size() < ranks))
            features |= self._foresee_methods()
            if self.config.privacy.is_on or self.config.train.shares == "measured":
                features["batch_norm"] = has_norm = self._has_batch_norm()
                is_local = getattr(self.config.model.options, "synchronized", True) is False
                is_local |= issubclass(self.config.sync.chosen, AsynchronousStrategy)
                features["collective_layers"] = has_norm and ranks > 1 and not is_local
        return features

    def has_module_optimizers(self) -> bool:
        """Return whether a module's `configure_optimizers` will replace [optim]."""
        return bool(self._foresee_methods().get("module_optimizers"))

    def _foresee_methods(self) -> ActiveFeatures:
        model = self.config.model
        if not is_code(model.name):
            return self.describe_step(has_step=False)
        options = asdict(model.options)
        defines_step = model.chosen.has_step(options)
        has_step = defines_step and self.config.task.name in (AUTO, CUSTOM)
        configures = has_step == defines_step and model.chosen.has_step(
            options, "configure_optimizers"
        )
        return self.describe_step(has_step=has_step) | {"module_optimizers": configures}

    def _has_batch_norm(self) -> bool:
        model = self.config.model
        if not is_code(model.name):
            return hasattr(model.options, "synchronized")
        module = model.chosen.plain_module(asdict(model.options))
        from mpidl.adapter.batch_norm import batch_norms

        return any(True for _ in batch_norms(module))


def _list_settings(section: str, keys: Iterable[str]) -> str:
    return ", ".join(f"{section}.{key}" for key in keys)


def describe_layers(model: Model) -> ActiveFeatures:
    """Return the features of a model that has been built."""
    return {
        "batch_norm": any(layer.has_batch_statistics for layer in model.walk()),
        "float64": model.parameters.dtype == "float64",
        "module_optimizers": any(getattr(each, "has_optimizers", False) for each in model.layers),
    }


def describe_encryption(context: Context) -> ActiveFeatures:
    """Return the features of the encryption that a job uses."""
    return _describe_scope(context.channel, context.size, context.nodes)


def _describe_scope(scope: str, ranks: int, nodes: int) -> ActiveFeatures:
    if not has_traffic(scope, ranks, nodes):
        return {}
    return {"channel": True, "encrypted": True, "encrypted_nodes": scope == "all"}
