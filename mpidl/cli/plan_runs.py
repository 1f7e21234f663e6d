"""Reads the measured runs that calibrate `mpidl plan`: run directories, or times as RANKS=MS."""

from __future__ import annotations

import re
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.errors import ConfigError
from mpidl.options import MebiBytes, Positive
from mpidl.parallel.mesh import Mesh
from mpidl.report.facts import RunFacts, read_facts, training_speeds
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.step import Work
from mpidl.sync.synchronous.buckets import bucket_bytes

OPTION = "--measured"
FEWEST_INTERVALS = 3  # between logged steps; the median then ignores the slow first interval
# The option that corresponds to each field of `Work` that a run directory determines
OPTIONS = {
    "gradient_bytes": "--gradient-mb",
    "bucket_bytes": "--bucket-mib",
    "overlap": "--no-overlap",
    "algorithm": "--algorithm",
    "zero_stage": "--zero-stage",
    "micro_batches": "--micro-batches",
}


@dataclass(frozen=True)
class MeasuredRun:
    """A run given with --measured. For a value RANKS=MS, only the first three attributes are set.

    Attributes:
        name: The value as it was given.
        seconds: Time of a step.
        node_sizes: Number of ranks on each node.
        properties: The values that all runs must share, by their name in messages.
        work: Values for the fields of `Work` that are listed in `OPTIONS`.
        uses_gpus: Whether the run computed on GPUs; None if unknown.
    """

    name: str
    ranks: int
    seconds: float
    node_sizes: tuple[int, ...] = ()
    properties: dict[str, Any] = field(default_factory=dict)
    work: dict[str, Any] = field(default_factory=dict)
    uses_gpus: bool | None = None


class _Settings(msgspec.Struct):
    """The settings of a run that the cost model depends on, with the values that it supports."""

    global_batch: Positive = msgspec.field(name="train.global_batch")
    micro_batches: Positive = msgspec.field(name="train.micro_batches")
    strategy: Literal["allreduce", "zero"] = msgspec.field(name="sync.strategy")
    stage: Literal[1, 2, 3] = msgspec.field(name="sync.stage", default=2)
    algorithm: str = msgspec.field(name="sync.algorithm", default="auto")
    overlap: str = msgspec.field(name="sync.overlap", default="auto")
    bucket_mib: MebiBytes = msgspec.field(name="sync.bucket_mib", default=0.0)
    compression: Literal["none"] = msgspec.field(name="sync.compression.name", default="none")


def read_measured(values: Sequence[str]) -> list[MeasuredRun]:
    """Read the values of --measured, and check that they form a weak-scaling series."""
    runs = sorted(map(_read_value, values), key=lambda run: run.ranks)
    for ranks, count in Counter(run.ranks for run in runs).items():
        if count > 1:
            raise _error(
                f"{count} runs have the same number of ranks, {ranks}",
                "give one run for each rank count",
            )
    expected: dict[str, Any] = {}
    for run in runs:
        for name, value in run.properties.items():
            if expected.setdefault(name, value) != value:
                raise _error(
                    f"the {name} must be the same in all runs, but is {value} in {run.name} and "
                    f"{expected[name]} in a smaller run",
                    "scale train.global_batch with the number of ranks, and change nothing else",
                )
    return runs


def adopt_machine(machine: Machine, runs: Sequence[MeasuredRun], *, has_layout: bool) -> Machine:
    """Check that a machine description matches the measured runs, and return it.

    Args:
        has_layout: Whether the user has given the ranks per node. If false, the returned machine
            takes that number from the runs.
    """
    if not has_layout:
        sizes = [size for run in runs for size in run.node_sizes]
        if not sizes:
            raise _error(
                "step times given as RANKS=MS require the number of ranks per node",
                "give --ranks-per-node",
            )
        machine = replace(machine, ranks_per_node=max(sizes))
    for run in runs:
        if run.node_sizes and len(run.node_sizes) != machine.count_nodes(run.ranks):
            raise _error(
                f"{run.name} has {run.ranks} rank(s) on {len(run.node_sizes)} node(s), which does "
                f"not match {machine.ranks_per_node} rank(s) per node",
                "measure on full nodes, or correct --ranks-per-node",
            )
        if run.uses_gpus is not None and run.uses_gpus != bool(machine.gpu_link_gb_s):
            raise ConfigError(
                f"{run.name} ran on {'GPUs' if run.uses_gpus else 'CPUs'}, but the planned machine "
                f"uses {'CPUs' if run.uses_gpus else 'GPUs'}",
                option="--gpu-link-gb-s",
                remedy="give the link speed between the GPUs of a node if the runs use GPUs, "
                "and 0 if they use CPUs",
            )
    return machine


def adopt_work(work: Work, defaults: Work, runs: Sequence[MeasuredRun]) -> Work:
    """Return the workload with the runs' settings, and reject options that contradict them.

    Args:
        work: The workload according to the options.
        defaults: The workload if no option is given.
    """
    settings = {name: value for run in runs for name, value in run.work.items()}
    for name, value in settings.items():
        if getattr(work, name) not in (value, getattr(defaults, name)):
            raise ConfigError(
                "cannot differ from the setting that the runs in --measured have used",
                option=OPTIONS[name],
                remedy="omit the option, or measure runs with that setting",
            )
    return replace(work, **settings)


def _error(what: str, remedy: str) -> ConfigError:
    return ConfigError(what, option=OPTION, remedy=remedy)


def _read_value(text: str) -> MeasuredRun:
    figure = re.fullmatch(r"([1-9]\d{0,5})=(\d{1,9}(?:\.\d+)?)", text)
    if figure and float(figure[2]):
        return MeasuredRun(text, int(figure[1]), float(figure[2]) / 1e3)
    if not Path(text).is_dir():
        remedy = "write the ranks and the milliseconds per step, such as 8=262.5"
        raise _error(f"expected RANKS=MS or a run directory, got {text!r}", remedy)
    return _read_directory(read_facts(Path(text)))


def _read_directory(facts: RunFacts) -> MeasuredRun:
    """Return the median step time, ranks per node and settings of a run's latest job."""
    settings, ranks, meta = _read_settings(facts), len(facts.ranks), facts.meta
    if not ranks or facts.ranks[-1].number != ranks - 1 or (meta and meta.ranks != ranks):
        remedy = "let the run finish, or give its step time as RANKS=MS"
        raise _error(f"the flight records in {facts.folder} do not show all its ranks", remedy)
    work: dict[str, Any] = {
        "bucket_bytes": bucket_bytes(settings.bucket_mib),
        "overlap": settings.overlap != "off",
        "algorithm": settings.algorithm,
        "zero_stage": settings.stage if settings.strategy == "zero" else 0,
        "micro_batches": settings.micro_batches,
    }
    if facts.parameters:
        work["gradient_bytes"] = 4 * facts.parameters
    properties = {f"value for {OPTIONS[name]}": value for name, value in work.items()}
    device = meta.origins[-1].environment.get("device") if meta and meta.origins else None
    return MeasuredRun(
        name=str(facts.folder),
        ranks=ranks,
        seconds=settings.global_batch / _median_speed(facts),
        node_sizes=tuple(Counter(rank.node for rank in facts.ranks).values()),
        properties={"batch size per rank": settings.global_batch / ranks, **properties},
        work=work,
        uses_gpus=device.startswith("GPU") if device else None,
    )


def _read_settings(facts: RunFacts) -> _Settings:
    remedy = 'use runs with sync.strategy "allreduce" or "zero", without compression or [parallel]'
    axes = (f"parallel.{axis}" for axis in vars(Mesh()) if axis != "data")
    if split := [name for name in axes if facts.settings.get(name, 1) != 1]:
        raise _error(f"{facts.folder} uses model parallelism ({split[0]})", remedy)
    try:
        return decode_tree(facts.settings, _Settings)
    except msgspec.ValidationError as error:
        raise _error(f"cannot model the settings of {facts.folder}: {error}", remedy) from error


def _median_speed(facts: RunFacts) -> float:
    """Return the median samples per second of the latest job; earlier jobs may differ in size."""
    kinds = [record["kind"] for record in facts.records]
    starts = [index for index, kind in enumerate(kinds) if kind in ("resume", "recovery")]
    speeds = training_speeds(facts.records[max(starts, default=0) :])
    if len(speeds) < FEWEST_INTERVALS:
        raise _error(
            f"expected at least {FEWEST_INTERVALS} intervals between logged steps in "
            f"{facts.folder}, got {len(speeds)}",
            "run more steps, or lower train.log_every",
        )
    return statistics.median(speed.value for speed in speeds)
