"""Validates a run on the login node, so that a job does not queue for hours and then fail."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from mpidl.adapter.tracking.failures import may_need_gpu
from mpidl.assembly.build import build_for_data, check_built_model
from mpidl.assembly.custom.build import build_step_model, is_custom
from mpidl.assembly.custom.settings import check_settings, check_standard
from mpidl.assembly.datasets import check_supported, open_reader, open_split
from mpidl.assembly.inputs import choose_task
from mpidl.assembly.module_search import InterfaceSearch, may_be_due_to_made_up_values
from mpidl.assembly.unpaired import build_or_unpair
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.backend.select import backend_name
from mpidl.base.log import logger
from mpidl.cluster import sizing
from mpidl.cluster.schedulers import JobRequest
from mpidl.cluster.schedulers.base import Partition, clock
from mpidl.config import Config
from mpidl.config.plan import RunPlan
from mpidl.data import LaneSampler
from mpidl.data.aligned import align_manifest
from mpidl.data.custom.reader import CustomReader
from mpidl.data.schema.manifest import Manifest, load_manifest
from mpidl.data.staging.store import describe_original, parse_small
from mpidl.data.storage.locations import is_remote
from mpidl.data.storage.mixture import pool
from mpidl.errors import (
    ConfigError,
    DataError,
    DryRunError,
    MpidlError,
    SecurityError,
    is_out_of_memory,
)
from mpidl.nn import Model
from mpidl.storage import site_security
from mpidl.task import Task, regrid
from mpidl.task.spec import CUSTOM
from mpidl.train.micro_batches import plan_micro_batches
from mpidl.train.optimization.build import find_configuring_layer
from mpidl.train.rehearsal import plan_mesh, rehearse

FLOAT = 4  # bytes: parameters and optimizer state stay float32
MIB = 1 << 20


def check_run(
    config: Config,
    ranks: int,
    *,
    on_gpus: bool = False,
    reads_data: bool = True,
) -> int:
    """Run the start-up checks of a job of `ranks` training ranks.

    Args:
        on_gpus: Whether the ranks will have GPUs, which support every precision.
        reads_data: Whether this node may open the datasets.

    Returns:
        The estimated size of a checkpoint in bytes.

    Raises:
        MpidlError: The error with which the run would fail at start-up.
    """
    config = config.within(site_security())
    data = config.data
    check_output(config)
    check_supported(config)
    manifests = {place: _check_data(place) for place in data.stored}
    is_staged = bool(config.stage.folder) and any(map(is_remote, data.stored))
    check_stored = partial(
        _check_from_manifests, config, ranks, manifests, on_gpus=on_gpus, reads=reads_data
    )
    try:
        needs_scan = "train" in data.custom_splits and not is_custom(config)
        if not reads_data or is_staged or needs_scan:
            count = check_stored()
        else:
            with rehearse(config, ranks, on_gpus=on_gpus) as parts:
                for reader in (parts.data.train, *parts.data.held_out.values()):
                    if isinstance(reader, CustomReader):
                        _read_ends(reader, has_step=parts.task.spec.task == CUSTOM)
                count = parts.model.parameters.whole.count
                _log_plan(parts.plan, has_schedule=parts.has_schedule)
    except Exception as error:
        if is_out_of_memory(error):
            logger.info("the run is not fully checked: this node lacks the memory for its model")
            return 0
        if not isinstance(error, MpidlError):
            raise
        may_use_gpus = on_gpus and backend_name(config.backend.name) not in sizing.CPU_BACKENDS
        if may_use_gpus and (isinstance(error, DryRunError) or may_need_gpu(error)):
            logger.notice(
                "the run is not fully checked, because its code fails on this node's CPU; the job "
                f"fails too, unless the code only needs a GPU: {error.what}"
            )
            try:
                return check_stored(builds=False)
            except MpidlError as later:  # datasets and functions that return a model still run
                if not may_need_gpu(later):
                    raise
                return 0
        custom = [f"data.{split}" for split in data.custom_splits]
        if reads_data and (
            isinstance(error, SecurityError)
            or (isinstance(error, DataError) and error.setting in custom)
        ):
            remedy = f"{error.remedy}; if only compute nodes can read the data, add --no-read-data"
            raise error.replace(remedy=remedy) from error
        raise
    return FLOAT * count * (1 + config.optim.buffer_count)


def _build_without_samples(
    config: Config, manifest: Manifest, precision: str
) -> tuple[Task, Model | None]:
    """Build the task, and the model unless only real samples can show whether its module works."""
    tasks = []

    def choose(is_unpaired: bool) -> Task:
        tasks.append(choose_task(manifest, config, is_unpaired=is_unpaired))
        return tasks[-1]

    def build(task: Task) -> Model:
        search = InterfaceSearch(config)
        return build_for_data(config.model, task, NumpyOps(), precision, search=search)

    try:
        return build_or_unpair(config, choose, build)
    except ConfigError as error:
        if may_need_gpu(error) or not may_be_due_to_made_up_values(error):
            raise
        logger.notice(
            "the run is not fully checked, because no samples are read here; the job fails too, "
            f"unless the module only needs real samples: {error.what}"
        )
        return tasks[-1], None


def _check_from_manifests(
    config: Config,
    ranks: int,
    manifests: Mapping[str, Manifest],
    *,
    on_gpus: bool,
    reads: bool,
    builds: bool = True,
) -> int:
    """Check a run without reading stored samples; return its parameter count (0 if unknown).

    Args:
        reads: Whether to construct custom datasets and read two samples of each.
        builds: Whether to build the model.
    """
    has_step, data, sync = is_custom(config), config.data, config.sync
    config = replace(config, parallel=config.parallel.over(ranks), data=replace(data, workers=0))
    config = plan_micro_batches(config, on_gpus=on_gpus)
    mesh, model = plan_mesh(config, ranks), None
    precision = "float32" if on_gpus else config.train.precision
    samples = sum(manifests[place].samples for place in data.folders if place in manifests)
    for split in data.custom_splits if reads else ():
        reader = open_reader(config, open_split(config, split), collates=has_step)
        _read_ends(reader, has_step=has_step)
        samples = len(reader.dataset) if split == "train" else samples
    if has_step:
        check_settings(config)
        model = build_step_model(config.model, NumpyOps(), precision) if builds else None
    elif "train" in data.custom_splits:
        logger.info(
            f"the model is not checked: its sizes follow from reading all of {data.folders[0]}"
        )
    elif builds:
        if not data.by_position:
            grids = manifests[data.folders[0]].grids or None
            manifests = {place: align_manifest(each, grids) for place, each in manifests.items()}
        pooled = pool(data.folders, [manifests[place] for place in data.folders])
        task, model = _build_without_samples(config, pooled, precision)
        if model:
            check_standard(config, model)
        for place in manifests.keys() & data.held_out.values():
            shapes = {name: field.shape for name, field in manifests[place].fields.items()}
            regrid(task, shapes).check(manifests[place], place)
    if model is None:
        sync.chosen.check(sync.options, config.run_info(ranks=mesh.data, host_memory=not on_gpus))
    else:
        check_built_model(config, model, mesh.data, host_memory=not on_gpus)
    batch = config.train.global_batch
    samples = data.epoch_samples or samples
    plan = RunPlan.for_samples(config, samples, mesh.data * mesh.expert)
    LaneSampler(samples or batch, batch, 0, plan.workers)  # validates the batch
    if samples:
        _log_plan(plan, has_schedule=model is None or find_configuring_layer(model) is None)
    return 0 if model is None else model.parameters.count


def _log_plan(plan: RunPlan, *, has_schedule: bool) -> None:
    logger.info(plan.describe(has_schedule=has_schedule))
    for text in plan.find_unused(has_schedule=has_schedule):
        logger.info(text)


def _read_ends(reader: CustomReader, *, has_step: bool) -> None:
    """Read and collate the first and the last sample of a custom dataset."""
    dataset = reader.dataset
    (dataset.batch if has_step else dataset.read)([0, len(dataset) - 1])


def _check_data(place: str) -> Manifest:
    """Return the manifest of a local or remote dataset, checking that local shards exist."""
    if is_remote(place):
        return parse_small(place, describe_original(place).small)
    manifest = load_manifest(place)
    for shard in manifest.shards:
        if not Path(place, shard.file).is_file():
            raise DataError(
                "a file of the dataset is missing",
                file=Path(place, shard.file),
                remedy="copy it again from the original dataset",
            )
    return manifest


def lacks_package(error: BaseException | None) -> bool:
    """Return whether an error was caused by a failed import."""
    while error is not None and not isinstance(error, ImportError):
        error = error.__cause__ or error.__context__
    return error is not None


def check_output(config: Config) -> Path:
    """Check that the output folder is writable, and return it or its nearest existing parent."""
    output = Path(config.train.output).absolute()
    existing = next(path for path in (output, *output.parents) if path.exists())
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise ConfigError(
            "the output folder cannot be written",
            where=str(existing),
            file=existing,
            remedy="choose another train.output",
            setting="train.output",
        )
    return existing


def check_space(config: Config, checkpoint: int, runs: int) -> None:
    """Check that the output folder has disk space for the checkpoints.

    Args:
        checkpoint: Size of one checkpoint in bytes.
        runs: Number of tasks that write to the folder.
    """
    existing = check_output(config)
    # the newest ones, the best one, and the one that is being written
    needed = runs * checkpoint * (config.checkpoint.keep + 2)
    free = shutil.disk_usage(existing).free
    if needed > free:
        raise ConfigError(
            f"the checkpoints of {runs} run(s) need {needed / MIB:,.0f} MiB, and "
            f"{free / MIB:,.0f} MiB are free",
            where=str(existing),
            file=existing,
            remedy="free space there, choose another train.output, or lower checkpoint.keep",
            setting="train.output",
        )


def check_fault(configs: Sequence[Config]) -> None:
    """Check that the tasks of a job array have the same `[fault]` settings."""
    if any(config.fault != configs[0].fault for config in configs):
        remedy = "give all tasks the same section [fault], or submit them one by one"
        what = "all tasks of a job array must have the same [fault] settings"
        raise ConfigError(what, setting="fault", remedy=remedy)


def check_gpus(request: JobRequest, configs: Sequence[Config]) -> bool:
    """Return whether a job has GPUs on which `mpidl train` can compute.

    Raises:
        ConfigError: A task requires a GPU, and the job has none that its model can use.
    """
    vendor, tasks = request.gpu_vendor, [sizing.JobWorkload.of(config) for config in configs]
    backends = {backend_name(task.backend) for task in tasks}
    is_usable = all(task.can_use(vendor) for task in tasks)
    # Options of the site, such as --gres, may request GPUs too.
    has_none = request.cores and not request.gpus and not request.options
    unusable = f"only PyTorch modules run on {vendor} GPUs"
    if (has_none or not is_usable) and (required := backends - {"auto", *sizing.CPU_BACKENDS}):
        raise ConfigError(
            f"the {min(required)} backend needs GPUs, but "
            + ("the job has none" if is_usable else unusable),
            setting="backend.name",
            remedy="request suitable GPUs (--partition, --gpus-per-node, or the site's option in "
            'cluster.options), or set backend.name = "numpy"',
        )
    if request.gpus and not is_usable:
        logger.info(f"{unusable}: this job computes on the CPUs")
    elif request.gpus and backends - sizing.CPU_BACKENDS:
        for missing in {task.find_missing_package(vendor) for task in tasks} - {""}:
            logger.info(f"{missing}: the job fails unless cluster.setup provides it")
    return request.gpus > 0 and is_usable


def check_limits(request: JobRequest, name: str, partition: Partition) -> None:
    """Check a job request against the known limits of its partition.

    Args:
        name: Partition name; empty for the default partition.

    Raises:
        ConfigError: The scheduler would reject the job or never start it.
    """
    cores = request.ranks * max(1, request.cores)
    spare = (
        f", {request.all_nodes - request.nodes} of them for spare ranks" if request.spares else ""
    )
    reserved = f"; {partition.reserved} are reserved for the system" if partition.reserved else ""
    rows = (
        ("--nodes", request.all_nodes, partition.nodes, f"nodes{spare}"),
        ("--ranks-per-node", cores, partition.cores, f"cores a node{reserved}"),
        ("--gpus-per-node", request.gpus, partition.gpus, "GPUs a node"),
        ("--time", request.seconds, partition.seconds, "time"),
    )
    where = f"partition {name}" if name else "the default partition"
    if partition.kinds:
        where += f", of nodes with {partition.cores} cores and {partition.gpus} GPUs,"
    for option, wanted, limit, what in rows:
        known = limit or (option == "--gpus-per-node" and partition.cores)
        if wanted > limit and known:
            shown = [clock(value) if what == "time" else str(value) for value in (wanted, limit)]
            per_node = "--cores-per-rank or --ranks-per-node (cluster.ranks_per_node)"
            lower = per_node if option == "--ranks-per-node" else option
            raise ConfigError(
                f"the job asks for {shown[0]} ({what}), but {where} has {shown[1]}",
                option=option,
                remedy=f"lower {lower}, or choose another --partition "
                "('mpidl doctor --cluster' lists them)",
            )
