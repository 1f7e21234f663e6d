"""The sections of a run's configuration. `load` checks how they combine."""

from __future__ import annotations

import math
from typing import Any

from mpidl.comm.fault import FaultConfig
from mpidl.config.privacy import PrivacyConfig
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
from mpidl.data.augment import AugmentConfig
from mpidl.data.storage.locations import StageConfig
from mpidl.options import Place, Section
from mpidl.parallel.section import ParallelConfig
from mpidl.storage import SecurityConfig
from mpidl.sync import RunInfo
from mpidl.task import AUTO
from mpidl.task.log_scale import LOG
from mpidl.task.transforms import TRANSFORM_KEYS


class RunSections(Section, frozen=True):
    """The sections of a `Config`, and what follows from them without further checks."""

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

    @property
    def transform_settings(self) -> dict[str, int]:
        """Return the active settings that request fitted transforms, except for "auto"."""
        values = {
            f"{section}.{key}": getattr(getattr(self, section), key)
            for section, key in TRANSFORM_KEYS
        }
        active = {name: value for name, value in values.items() if value and value != AUTO}
        return {name: 1 if name == LOG else int(value) for name, value in active.items()}

    @property
    def automatic_transforms(self) -> list[str]:
        """Return the dotted names of the fitted transforms that are "auto"."""
        return [
            f"{section}.{key}"
            for section, key in TRANSFORM_KEYS
            if getattr(getattr(self, section), key) == AUTO
        ]

    def run_info(self, **known: Any) -> RunInfo:
        """Return the properties of the run that a synchronization strategy needs to know.

        Args:
            known: Further fields of `RunInfo` that are known only at run time.
        """
        optimizer = self.optim.chosen
        return RunInfo(
            micro_batches=self.train.micro_batch_count,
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
            has_trainer=True,
            **known,
        )
