"""Decides how a trainer's components are built, and when they must be built again.

The settings that a resumed run keeps are read before the components are built. Three facts are
known only later, and each can require new components:

* which run `Trainer.prepare` starts, if it is not the one in the output directory;
* whether one micro-batch fits into memory;
* whether a module works with external frozen parameters.
"""

from __future__ import annotations

import dataclasses
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from mpidl.assembly.build import note_synchronized_batch_norm
from mpidl.assembly.matching import list_label_orders
from mpidl.base.log import logger
from mpidl.base.usercode.construction import constructing
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.config.plan import rounds_micro_batches
from mpidl.config.recommended import apply_recommended, assign_settings, fill_unset, read_setting
from mpidl.config.transforms import settle_transforms
from mpidl.data.schema.grid import StoredGrids
from mpidl.errors import ConfigError, FrozenWeightsError, MpidlError
from mpidl.sync.conflicts import find_conflicts
from mpidl.sync.strategy import describe_strategy
from mpidl.task import InputSpec
from mpidl.task.conventions import Conventions
from mpidl.task.transforms import InputTransforms
from mpidl.train.assemble import Parts, assemble
from mpidl.train.cost_notes import find_costs
from mpidl.train.coupled_loss import has_tiny_last_batch
from mpidl.train.micro_batches import BY_DEFAULT, ON_GPUS
from mpidl.train.observers.events import Observers
from mpidl.train.state.kept_choices import (
    KEPT,
    SavedChoices,
    follow_choices,
    follow_micro_batches,
    follow_weights,
    read_conventions,
    read_kept_settings,
    read_label_orders,
    read_other_grids,
    read_other_rounding,
    read_other_transforms,
    read_resumed_transforms,
)
from mpidl.train.trial_batches import fits_memory


class Assembler:
    """Builds the components of a run. All methods are collective.

    Each `revise_*` method returns True if `build` must be called again.

    Args:
        config: The configuration as the user has written it.
        may_resume: Start from the settings of the run in the output directory, if there is one.
    """

    def __init__(self, config: Config, context: Context, *, may_resume: bool) -> None:
        self._original = config
        self._context = context
        self._micro_batches = config.train.micro_batches  # chosen by `assemble` if it is not set
        self._rounds = rounds_micro_batches(config.train)
        self._new_run = follow_weights(config, context)
        self._chosen = self._new_run  # has the values of `KEPT` to build with
        self._construction: dict[str, Any] = {}  # changes of the `ConstructionOptions`
        self._saved_micro_batches = 0  # replaces the choice of `assemble`
        self._saved_transforms: InputTransforms | None = None
        self._active_transforms: dict[str, int] | None = None  # of the run to resume, for "auto"
        self._label_orders: list[tuple[int, ...]] = []  # of the run to resume
        self._statistics: InputSpec | None = None  # of the run to resume
        self._grids: StoredGrids | None = None  # of the run to resume
        self._conventions: Conventions | None = None  # of the run to resume
        self._has_built = False
        if may_resume:
            self._saved_micro_batches, choices = read_kept_settings(config, context)
            if choices:
                self._chosen = fill_unset(config, choices)

    def build(self, config: Config, observers: Observers) -> tuple[Config, Parts]:
        """Build the components, and return `config` with the settings that they use."""
        train = replace(
            config.train, micro_batches=self._micro_batches, round_micro_batches=self._rounds
        )
        kept = {name: read_setting(self._chosen, name) for name in KEPT}
        if config.optim.automatic:
            config = replace(config, optim=self._chosen.optim)
        with self._context.fail_together("applying the defaults"):
            config = apply_recommended(assign_settings(replace(config, train=train), kept))
        if self._active_transforms is not None:
            config = settle_transforms(config, self._active_transforms, self._original)
        saved = SavedChoices(
            self._saved_micro_batches,
            self._saved_transforms,
            self._label_orders,
            self._grids,
            self._statistics,
            self._conventions,
        )
        with constructing(**self._construction) if self._construction else nullcontext():
            parts = assemble(config, self._context, observers, saved)
        if not self._has_built:
            note_synchronized_batch_norm(config.model, parts.model, parts.strategy)
        self._has_built = True
        return parts.plan.config, parts

    def revise_for_new_run(self, parts: Parts) -> bool:
        """Drop the settings of the earlier run in the output directory."""
        self._saved_micro_batches = 0
        wanted, loss = self._new_run, parts.custom_loss
        if loss is not None and has_tiny_last_batch(wanted, loss, parts.feed.sampler):
            logger.info(
                "data.drop_last = true: the loss couples samples, and the last batch is small"
            )
            wanted = fill_unset(wanted, {"data.drop_last": True})
        return self._revise(parts, self._count_of_new_run(parts), wanted)

    def revise_conventions(self, parts: Parts, file: Path | None) -> bool:
        """Adopt the conventions of the run to resume, on which the scales of its labels depend."""
        self._conventions = read_conventions(self._original, self._context, file)
        return self._conventions not in (None, parts.task.spec.meaning)

    def revise_for_resume(self, parts: Parts, file: Path | None) -> bool:
        """Adopt the settings of the checkpoint `file`, or of the newest checkpoint or snapshot."""
        saved = follow_choices(self._original, self._context, file, in_memory=True)
        saved = follow_micro_batches(saved, self._context, file, in_memory=True)
        count = parts.plan.config.train.micro_batch_count
        if saved.train.sets_micro_batches:
            count = saved.train.micro_batch_count
        if count != self._count_of_new_run(parts):
            logger.info(f"train.micro_batches = {count}, as in the run to resume")
        self._micro_batches = count
        self._rounds = rounds_micro_batches(saved.train)
        spec = parts.task.spec
        fields = parts.data.train.manifest.fields
        rounded = read_other_rounding(self._original, spec, fields, self._context, file)
        self._statistics = rounded or self._statistics
        transforms = read_other_transforms(self._original, rounded or spec, self._context, file)
        self._saved_transforms = transforms or self._saved_transforms
        self._active_transforms = read_resumed_transforms(self._original, self._context, file)
        has_others = self._active_transforms not in (None, parts.task.spec.fitted.settings)
        is_outdated = self._revise(parts, count, saved)
        if len(parts.task.spec.target.shape) > 2:  # a run may have transposed its cubes
            self._label_orders = read_label_orders(self._original, self._context, file)
            is_outdated |= self._label_orders not in ([], list_label_orders(parts.task.spec))
        if grids := read_other_grids(self._original, parts.task.spec, self._context, file):
            self._grids = grids
            is_outdated = True
        return is_outdated or bool(transforms or rounded) or has_others

    def revise_for_memory(self, parts: Parts) -> bool:
        """Split the batch after all, if the one micro-batch that was chosen is too large."""
        if parts.unsplit_reason == BY_DEFAULT and parts.plan.workers >= self._split_count:
            return False  # the split would not make a pass smaller
        if not parts.unsplit_reason or fits_memory(parts):
            return False
        if parts.unsplit_reason not in (BY_DEFAULT, ON_GPUS):  # then a split changes the result
            raise ConfigError(
                "one micro-batch per rank does not fit into memory, and more would change the "
                f"result, because {parts.unsplit_reason}",
                setting="train.micro_batches",
                remedy="use more ranks or a smaller train.global_batch, or accept that change by "
                "setting train.micro_batches",
                agreed=True,
            )
        self._micro_batches = self._original.train.micro_batch_count
        self._rounds = self._original.train.round_micro_batches is not False
        logger.routed_warning(
            f"one micro-batch does not fit into memory, so train.micro_batches is "
            f"{self._micro_batches}, although {parts.unsplit_reason}; set it to avoid this warning"
        )
        return True

    def revise_for_error(self, parts: Parts, error: MpidlError) -> bool:
        """Keep frozen parameters in the flat state buffer, if external ones have caused `error`.

        External parameters are read-only and keep their dtype. A module may modify or unfreeze
        them, or rely on their conversion to float32, and it can do so at any step.
        """
        is_cause = isinstance(error, FrozenWeightsError) or error.setting == "sync.stage"
        is_agreed = error.agreed or self._context.size == 1
        if not (is_cause and is_agreed and parts.model.parameters.external):
            return False
        self._micro_batches = parts.plan.config.train.micro_batches
        if error.setting == "model.frozen":  # keep the layout of the checkpoint
            names = parts.model.parameters.external.values
            self._construction["flat"] = {name.partition(".")[2] for name in names}
            return True
        self._construction["conservative"] = True
        cause = error.what.partition("\n")[0]
        logger.routed_warning(
            f"{cause}\n  each rank now keeps all frozen parameters in float32, which "
            "needs more memory; any steps after the last checkpoint are repeated"
        )
        return True

    @property
    def _split_count(self) -> int:
        return self._micro_batches or self._original.train.micro_batch_count

    def _count_of_new_run(self, parts: Parts) -> int:
        return 1 if parts.unsplit_reason else self._split_count

    def _revise(self, parts: Parts, count: int, wanted: Config) -> bool:
        train = parts.plan.config.train
        is_outdated = (count, self._rounds) != (train.micro_batches, train.round_micro_batches)
        self._chosen = wanted
        built, needed = parts.plan.config, apply_recommended(wanted)
        is_outdated |= bool(self._original.optim.automatic) and built.optim != wanted.optim
        # An unset flag acts like a false one.
        return is_outdated or any(
            (read_setting(built, name) or None) != (read_setting(needed, name) or None)
            for name in KEPT
        )

    def log_notes(self, parts: Parts) -> None:
        """Log the notes on the settings."""
        _log_setting_notes(parts)
        for text in find_costs(parts, sets_micro_batches=self._original.train.sets_micro_batches):
            logger.info(text)


def _log_setting_notes(parts: Parts) -> None:
    """Log the settings that can never apply in the planned run, and unused tensor cores."""
    for text in parts.plan.find_unused(has_schedule=parts.has_schedule):
        logger.info(text)
    if precision := _find_faster_precision(parts):
        tf32 = precision == "bfloat16" and not parts.plan.config.backend.tf32
        logger.info(
            "float32 leaves the tensor cores of this GPU mostly idle; mixed precision uses them "
            f'(train.precision = "{precision}"){", as does backend.tf32 = true" if tf32 else ""}'
        )


def _find_faster_precision(parts: Parts) -> str:
    """Return a precision that would use the GPU's tensor cores and suits the strategy, or ""."""
    config, precision = parts.plan.config, parts.model.ops.fast_precision
    if not precision or config.train.precision != "float32" or parts.model.parameters.dtype != "f4":
        return ""
    run = dataclasses.replace(parts.strategy.run, precision=precision)
    features = describe_strategy(config.sync.chosen, config.sync.options, run)
    return "" if find_conflicts(features) else precision
