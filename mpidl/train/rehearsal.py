"""Checks a job before submission by building its components in one process, without MPI.

`mpidl submit` uses this on the login node. It calls the job's own start-up code, so it raises the
errors that the job would raise. Only the communicators and the strategy are placeholders.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar, cast

from msgspec.structs import replace

from mpidl import checkpoint as ckpt
from mpidl.assembly.build import check_built_model, check_compression, fill_model
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import logger
from mpidl.checkpoint.file.format import META
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.snapshot.run_arrays import RunArrays
from mpidl.checkpoint.stores.file import FileStore
from mpidl.comm.binding import Cores
from mpidl.comm.context import Context
from mpidl.config import CheckpointConfig, Config, SyncConfig
from mpidl.config.recommended import apply_recommended
from mpidl.data.storage.locations import StageConfig
from mpidl.errors import CheckpointError, wrap
from mpidl.nn import FlatParameters, Model
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.ranks import Division
from mpidl.parallel.samples import RankInGroup
from mpidl.sync import RunInfo, Strategy, SynchronousStrategy
from mpidl.train.assemble import Parts, assemble_on, open_data
from mpidl.train.micro_batches import plan_micro_batches
from mpidl.train.new_run import check_directions, check_new_run
from mpidl.train.state.kept_choices import (
    SavedChoices,
    follow_checkpoint,
    read_conventions,
    using_resumed_base,
)
from mpidl.train.state.position import choose_best_metric
from mpidl.train.state.restorer import Restorer

T = TypeVar("T")
NOTHING: Any = None
MAX_WEIGHTS = 1 << 29  # parameters; a login node may lack the memory to load more


class FirstRankContext(Context):
    """A mock context for rank 0, whose collectives assume the same values on all ranks."""

    @classmethod
    def of(cls, size: int) -> FirstRankContext:
        return cls(NOTHING, 0, size, 0, 1, 0, 1, 1, Cores(1, 1), 0)

    @property
    def is_connected(self) -> bool:
        return False

    def barrier(self) -> None:
        pass

    def bcast_object(self, value: Any, kind: type[T], root: int = 0) -> T:
        return cast("T", value)

    def allgather_object(self, value: Any, kind: type[T]) -> list[T]:
        return [value] * self.size

    def raise_on_all(self, error: Exception | None, activity: str) -> None:
        if error is not None:
            raise wrap(error, activity)


class _PlannedDivision(Division):
    """The model-parallel layout of rank 0, without process groups."""

    def copy_tied_parameters(self, model: Model) -> Any:
        return None


class _PlannedStrategy(Strategy):
    """A placeholder with the properties of the configured strategy."""

    def __init__(
        self, config: SyncConfig, parameters: FlatParameters, context: Context, run: RunInfo
    ) -> None:
        check_compression(config, parameters)
        self.parameters = self.shard = parameters
        self.context, self.run, self.group = context, run, cast("Any", RankInGroup(0, 1))
        for name in ("averages_locally", "admits_unequal_shares", "reduces_micro_batches"):
            setattr(self, name, getattr(config.chosen, name))
        is_synchronous = issubclass(config.chosen, SynchronousStrategy)
        self.replicated = is_synchronous and not self.averages_locally
        if config.strategy == "zero":
            self.replicated = False
            parameters.storage.gathers_in_passes = cast("Any", config.options).stage == 3

    @classmethod
    def runs_in_lockstep(cls, options: Any) -> bool:
        return True

    def has_identical_parameters(self, synchronized: bool) -> bool:
        return self.replicated


def plan_mesh(config: Config, ranks: int) -> Mesh:
    """Return the parallel layout of a job.

    Raises:
        ConfigError: `[parallel]` does not match the number of ranks.
    """
    return Mesh.over(ranks, data=config.parallel.data, **config.parallel.sizes)


def _plan_division(config: Config, context: Context) -> Division | None:
    mesh = plan_mesh(config, context.size)
    if mesh.model == 1:
        return None
    sizes = mesh.model, mesh.pipeline, mesh.sequence, mesh.tensor, mesh.expert
    groups: list[Any] = [RankInGroup(0, size) for size in sizes]
    ranks = FirstRankContext.of(mesh.data), FirstRankContext.of(mesh.data * mesh.expert)
    return _PlannedDivision(context, config.parallel, mesh, mesh.coordinates(0), *ranks, *groups)


@contextmanager
def rehearse(config: Config, ranks: int, *, on_gpus: bool) -> Iterator[Parts]:
    """Run the start-up checks of a job of `ranks` ranks, and yield its components. Writes nothing.

    Args:
        on_gpus: Whether the ranks will have GPUs. The model is built for the CPU in any case.

    Raises:
        MpidlError: The error with which the job would fail.
    """
    context = FirstRankContext.of(ranks)
    with using_resumed_base(config, context, resumes=True):
        yield from _rehearse(config, context, on_gpus=on_gpus)


def _rehearse(config: Config, context: Context, *, on_gpus: bool) -> Iterator[Parts]:
    wanted = replace(config, parallel=config.parallel.over(context.size))
    wanted = apply_recommended(follow_checkpoint(wanted, context, resumes=True))
    wanted = plan_micro_batches(wanted, on_gpus=True) if on_gpus else wanted
    config = replace(wanted, stage=StageConfig(), data=replace(wanted.data, workers=0))
    if config.data.driver.startswith("mpio"):  # check that it applies, but read without it
        open_data(config, context)[0].close()
    precision = "float32" if on_gpus else config.train.precision
    train = replace(config.train, precision=precision)
    config = replace(config, train=train, data=replace(config.data, driver="posix"))
    data, has_step = open_data(config, context)
    try:
        division = _plan_division(config, context)
        connect: Any = _PlannedStrategy
        saved = SavedChoices(conventions=read_conventions(config, context, None))
        parts = assemble_on(
            config, data, division, NumpyOps(), (), connect, has_step=has_step, saved=saved
        )
        parts.model.parameters.storage.gathers_in_passes = False
        check_built_model(wanted, parts.model, parts.strategy.run.ranks, host_memory=not on_gpus)
        choose_best_metric(config.task.best, parts, context, is_open=bool(config.train.callbacks))
        _check_start(wanted, parts, context)
        yield parts
    finally:
        data.close()


def _check_start(config: Config, parts: Parts, context: Context) -> None:
    """Check the checkpoint that the job would resume from; without one, check `model.weights`."""
    folder = Path(config.train.output) / "checkpoints"
    for path in ckpt.list_checkpoints(folder):
        try:
            with open_checkpoint(path) as opened:
                meta, datasets = read_meta(opened, path), set(opened) - {META}
        except CheckpointError:  # the job skips a damaged checkpoint too
            continue
        arrays = RunArrays(parts.model, parts.step.optimizer, parts.strategy, context)
        files = FileStore(folder, context, CheckpointConfig(), parts.data.access, (), False)
        Restorer(config, context, parts, arrays, files).check(meta, datasets, str(path))
        return
    check_new_run(parts)
    check_directions(parts)
    if config.model.weights and parts.model.parameters.count > MAX_WEIGHTS:
        logger.info("model.weights is too large to be loaded and checked on this node")
    elif config.model.weights:
        fill_model(parts.model, config.model, parts.data.access, context)
