"""Predict step time and weak-scaling efficiency on a machine before you request an allocation."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from mpidl.base.log import logger
from mpidl.cli import plan_split
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, OptionGroup
from mpidl.cli.plan_split import SplitOptions
from mpidl.errors import ConfigError
from mpidl.options import NotNegativeNumber, Positive, Rate

if TYPE_CHECKING:
    from mpidl.report.performance.calibration import Calibration
    from mpidl.report.performance.machine import Machine
    from mpidl.report.performance.step import Step, Work

DDP_BUCKET_MIB = 25.0
ONE_RANK_PER_NODE = (
    "the ranks per node are not given: one is assumed, so that every message crosses the network "
    "and no link is shared; give --ranks-per-node, or --machine with what "
    "'mpidl bench network --output FILE' measured"
)
ON_CPUS = "the ranks are assumed to compute on CPUs; for GPUs, give --gpu-link-gb-s"


class MachineOptions(OptionGroup, frozen=True):
    """A machine description file, and options that override its values.

    Attributes:
        machine: Machine file from 'mpidl bench network --output' (default: 100 Gbit/s, 5 us).
        ranks_per_node: Number of ranks per node; overrides the machine file.
        latency_us: Latency between nodes in microseconds; overrides the machine file.
        bandwidth_gbit: Link bandwidth of a node in Gbit/s; overrides the machine file.
        oversubscription: Ratio of node links to uplinks of a switch; 1 for a full fat tree.
        gpu_link_gb_s: Plan for GPUs with NCCL, one per rank. The value is the bandwidth from a GPU
            to the others of its node in GB/s, one way: 12 for PCIe 3, 25 for PCIe 4, and for NVLink
            150 (V100), 300 (A100) or 450 (H100). 0 plans for CPUs.
        gflops: With --split: matmul speed of a rank in GFLOP/s (default: from the machine file,
            else measured on this machine).
    """

    machine: Path | None = None
    ranks_per_node: int | None = None
    latency_us: float | None = None
    bandwidth_gbit: float | None = None
    oversubscription: float | None = None
    gpu_link_gb_s: float | None = None
    gflops: float | None = None


def read_machine(args: MachineOptions, *, needs_gflops: bool) -> tuple[Machine, list[str]]:
    """Return the machine with the overrides applied, and notes on assumed values."""
    from mpidl.report.performance.machine import Machine

    known = {field.name: field.type for field in fields(Machine)}
    gbit = args.bandwidth_gbit
    overrides = {
        "ranks_per_node": args.ranks_per_node,
        "latency_us": args.latency_us,
        "bandwidth_gb_s": gbit / 8 if gbit is not None else None,
        "oversubscription": args.oversubscription,
        "gpu_link_gb_s": args.gpu_link_gb_s,
        "gflops": args.gflops,
    }
    try:
        given = json.loads(args.machine.read_text()) if args.machine else {}
        if unknown := set(given) - known.keys():
            raise ValueError(f"unknown key {sorted(unknown)[0]!r}")
        given |= {key: value for key, value in overrides.items() if value is not None}
        for key, value in given.items():
            if type(value) is not int and (known[key] == "int" or type(value) is not float):
                expected = "an integer" if known[key] == "int" else "a number"
                raise ValueError(f"{key} is {value!r}, but must be {expected}")
        notes = [] if "ranks_per_node" in given else [ONE_RANK_PER_NODE]
        if "gpu_link_gb_s" not in given:
            notes.append(ON_CPUS)
        if needs_gflops and "gflops" not in given:
            given["gflops"] = _measure_core()
            notes.append(
                f"the speed of a rank is not given: assuming the speed of one local core, "
                f"{given['gflops']:.0f} GFLOP/s; give --gflops"
            )
        return Machine(**given), notes
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError(
            f"cannot be used: {error}",
            file=args.machine or "",
            option="--machine",
            remedy="make it with 'mpidl bench network --output FILE'",
        ) from error


def _measure_core() -> float:
    """Measure the matmul speed of one local core in GFLOP/s."""
    from mpidl.comm.binding import limit_blas_threads
    from mpidl.report.performance.measure import measure_gflops

    limit_blas_threads(1)
    return measure_gflops()


MIB = 1 << 20
LARGEST = 1 << 20  # ranks


class PlanCommand(Command, frozen=True):
    """Options of `mpidl plan`.

    Attributes:
        ranks: Number of ranks, or a range FIRST..LAST that is stepped by doubling.
        gradient_mb: Total gradient size in MB (default: 102, as for ResNet-50).
        compute_ms: Measured time of a forward and backward pass on one rank, in ms.
        measured: Calibrate with a measured run: a run directory, or RANKS=MS with the time of a
            step in ms. Give one run on one node and one on two nodes, with the same batch size per
            rank. Replaces --compute-ms; a directory also supplies the model size and settings.
        bucket_mib: Size of a gradient bucket in MiB. Give 4 to plan for the buckets that
            `mpidl train` uses unless sync.bucket_mib is set.
        algorithm: All-reduce algorithm, as in sync.algorithm.
        zero_stage: ZeRO stage, as in sync.stage; 0 for the allreduce strategy.
        micro_batches: Micro-batches per step over all ranks, as in train.micro_batches.
        no_overlap: Do not overlap the all-reduce with the backward pass.
        spread: Standard deviation of a rank's compute time in percent, or the folder of a
            single-rank run to measure it from (default: 2 %). Each step waits for the slowest rank.
        input_mb: Input data that a rank reads per step, in MB.
        storage_gb_s: Total storage bandwidth for all ranks, in GB/s.
        unlike: Heterogeneous ranks as COUNTxMS groups, such as 8x250,4x750, where MS is the compute
            time for an equal share of the batch. Replaces --ranks and --compute-ms.
        plot: Write a plot to this file (.png, .pdf, .svg).
    """

    ACCESS = NOTHING

    ranks: str = "2..4096"
    machine: MachineOptions = MachineOptions()
    division: SplitOptions = SplitOptions()
    gradient_mb: Rate = 102.0
    compute_ms: Rate = 250.0
    measured: Annotated[tuple[str, ...], Flag(metavar="RUN|RANKS=MS")] = ()
    bucket_mib: Rate = DDP_BUCKET_MIB
    algorithm: str = "auto"
    zero_stage: Annotated[Literal[0, 1, 2, 3], Flag(read=int)] = 0
    micro_batches: Positive = 4
    no_overlap: bool = False
    spread: Annotated[str | None, Flag(metavar="PERCENT|RUN")] = None
    input_mb: NotNegativeNumber = 0.0
    storage_gb_s: Rate = 10.0
    unlike: Annotated[str | None, Flag(metavar="LIST", alias="--heterogeneous")] = None
    plot: Path | None = None

    def run(self) -> JsonObject:
        """Print the prediction. Needs no MPI launcher."""
        for option, value in (("--plot", self.plot), ("--measured", self.measured)):
            if value and (self.division.split or self.unlike):
                raise ConfigError(
                    "cannot be used with --split or --unlike",
                    option=option,
                    remedy=f"omit {option}",
                )
        machine, notes = read_machine(self.machine, needs_gflops=self.division.split)
        ranks = _read_ranks(self.ranks)
        if self.division.split or self.division.config:
            result = _plan_split(machine, self, ranks)
        elif self.unlike:
            result = _plan_heterogeneous(machine, _read_work(self), self.unlike, quiet=self.json)
        else:
            result = _plan_homogeneous(_calibrate(machine, self, notes), self, ranks)
        for note in notes:
            logger.notice(note)
        return result | {"notes": notes}


def _calibrate(machine: Machine, args: PlanCommand, notes: list[str]) -> Calibration:
    """Return the cost model, fitted to the runs in --measured. Records assumptions in `notes`."""
    from mpidl.report.performance.calibration import Calibration

    work, defaults = _read_work(args), _read_work(PlanCommand())
    if not args.measured:
        return Calibration(machine, work, {})
    from mpidl.cli import plan_runs

    if work.compute != defaults.compute:
        remedy = "omit it, or give the time of a step on one rank as --measured 1=MS"
        raise ConfigError("cannot be used with --measured", option="--compute-ms", remedy=remedy)
    runs = plan_runs.read_measured(args.measured)
    machine = plan_runs.adopt_machine(machine, runs, has_layout=ONE_RANK_PER_NODE not in notes)
    work = plan_runs.adopt_work(work, defaults, runs)
    _check_algorithm(work)
    knows_device = any(run.uses_gpus is not None for run in runs)
    notes[:] = [note for note in notes if note == ON_CPUS and not knows_device]
    if work.gradient_bytes == defaults.gradient_bytes:
        notes.append("the gradients are assumed to have 102 MB; give --gradient-mb")
    if runs[-1].ranks <= machine.ranks_per_node:
        notes.append("no measured run has several nodes, so the network is not calibrated")
    return Calibration(machine, work, {run.ranks: run.seconds for run in runs})


def _plan_homogeneous(
    model: Calibration, args: PlanCommand, ranks: tuple[int, int]
) -> dict[str, Any]:
    """Predict the step time of identical ranks for each rank count in the range."""
    from mpidl.report.performance.calibration import ACCURACY
    from mpidl.report.performance.step import rank_counts
    from mpidl.report.plot import check_plot, plot_plan

    if args.plot:
        check_plot(args.plot)
    work, steps = model.work, [model.predict(size) for size in rank_counts(*ranks)]
    ranges = [model.likely_range(step) for step in steps]
    if not args.json:
        _print_plan(model, steps, ranges)
        print(f"\n{ACCURACY}")
        if work.bucket_bytes == DDP_BUCKET_MIB * MIB:
            logger.info(
                f"this plan has buckets of {DDP_BUCKET_MIB:g} MiB, as in PyTorch's DDP; for those "
                "that mpidl train uses by default, give --bucket-mib 4"
            )
    if args.plot:
        title = f"{work.gradient_bytes / 1e6:g} MB of gradients, {1e3 * work.compute:.4g} ms"
        plot_plan(steps, args.plot, f"{title} of compute a step", ranges)
    rows = [
        asdict(step)
        | {
            "efficiency_range": [low, high],
            "seconds_range": [work.compute / high, work.compute / low],
        }
        for step, (low, high) in zip(steps, ranges, strict=True)
    ]
    return {
        "machine": model.machine.to_json(),
        "compute": work.compute,
        "steps": rows,
        "accuracy": " ".join(ACCURACY.split()),
    }


def _plan_split(machine: Machine, args: PlanCommand, ranks: tuple[int, int]) -> dict[str, Any]:
    """Compare the model-parallel layouts for the model of a run."""
    if ranks[0] != ranks[1]:
        what = f"--split requires one number of ranks, got {args.ranks}"
        raise ConfigError(what, option="--ranks", remedy="give one number: --split --ranks 8")
    return plan_split.run(
        args.division, machine, ranks[0], _read_spread(args.spread), quiet=args.json
    )


def _plan_heterogeneous(
    machine: Machine, work: Work, unlike: str, *, quiet: bool
) -> dict[str, Any]:
    """Compare splitting the batch equally with splitting it in proportion to each rank's speed."""
    from mpidl.report.performance.step import plan_unequal_step

    kinds = _read_kinds(unlike)
    prediction = plan_unequal_step(machine, kinds, work)
    if not quiet:
        for name, step in (
            ("equal shares", prediction.even),
            ("shares by speed", prediction.shared),
        ):
            print(f"{name:<16} {1e3 * step.seconds:>8.1f} ms a step on {step.ranks} ranks")
        for (count, seconds), share in zip(kinds, prediction.shares, strict=True):
            print(
                f"  {count} rank(s) of {1e3 * seconds:g} ms: {share:.0f} % of an equal share each"
            )
        gain = prediction.even.seconds / prediction.shared.seconds
        print(f'train.shares = "measured" makes the run {gain:.2f} times faster')
    return {
        "machine": machine.to_json(),
        "even": asdict(prediction.even),
        "shared": asdict(prediction.shared),
        "shares": prediction.shares,
    }


def _read_kinds(text: str) -> list[tuple[int, float]]:
    """Parse "8x250,4x750" into (ranks, seconds) pairs: [(8, 0.25), (4, 0.75)]."""
    matches = [re.fullmatch(r"(\d{1,6})x(\d+(?:\.\d+)?)", part.strip()) for part in text.split(",")]
    groups = [(int(match[1]), float(match[2]) / 1e3) for match in matches if match]
    if len(groups) < len(matches) or not all(count and seconds for count, seconds in groups):
        remedy = "write groups of ranks x milliseconds, such as 8x250,4x750"
        raise ConfigError(
            f"expected a list of rank counts and compute times (COUNTxMS), got {text!r}",
            option="--unlike",
            remedy=remedy,
        )
    return groups


def _read_ranks(text: str) -> tuple[int, int]:
    """Parse "64" or "2..4096" into the first and last rank count."""
    first, _, last = text.partition("..")
    last = last or first
    if not (first.isdigit() and last.isdigit() and 1 <= int(first) <= int(last) <= LARGEST):
        remedy = f"write 64, or 2..4096; at most {LARGEST:,}"
        raise ConfigError(
            f"expected N or FIRST..LAST, got {text!r}", option="--ranks", remedy=remedy
        )
    return int(first), int(last)


def _read_work(args: PlanCommand) -> Work:
    """Build the per-rank workload from the options."""
    from mpidl.report.performance.step import Work

    work = Work(
        gradient_bytes=int(args.gradient_mb * 1e6),
        compute=args.compute_ms / 1e3,
        bucket_bytes=max(1, int(args.bucket_mib * MIB)),
        overlap=not args.no_overlap,
        spread=_read_spread(args.spread),
        input_bytes=args.input_mb * 1e6,
        storage_gb_s=args.storage_gb_s,
        algorithm=args.algorithm,
        zero_stage=args.zero_stage,
        micro_batches=args.micro_batches,
        rounds_up=args.micro_batches != Work.micro_batches,
    )
    _check_algorithm(work)
    return work


def _check_algorithm(work: Work) -> None:
    from mpidl.collectives.algorithms import ALL_REDUCE

    known = ("auto",) if work.zero_stage else ("auto", *ALL_REDUCE)
    if work.algorithm not in known:
        strategy = "ZeRO" if work.zero_stage else "the all-reduce"
        raise ConfigError(
            f"{strategy} has no algorithm {work.algorithm!r}",
            option="--algorithm",
            remedy=f"use one of: {', '.join(known)}",
        )


def _read_spread(text: str | None) -> float:
    """Return the relative standard deviation of compute times, from a percentage or a run."""
    from mpidl.report.metrics import read_metrics
    from mpidl.report.performance.step import USUAL, measured_spread

    if text is None:
        return USUAL
    if re.fullmatch(r"\d{1,3}(\.\d+)?", text):
        return float(text) / 100
    try:
        records = read_metrics(Path(text) / "metrics.jsonl")
    except OSError as error:
        remedy = "give a percentage such as 2, or the folder of a run"
        what = f"cannot read {text!r}: {error.strerror}"
        raise ConfigError(what, option="--spread", remedy=remedy) from error
    return measured_spread(records)


def _print_plan(model: Calibration, steps: list[Step], ranges: list[tuple[float, float]]) -> None:
    """Print the predicted steps, the algorithm comparison and the last row's calculation."""
    machine, work = model.machine, model.work
    link = f"{8 * machine.bandwidth_gb_s:g} Gbit/s and {machine.latency_us:g} us between nodes"
    inside = f"CPUs that reduce {machine.reduce_gb_s:g} GB/s"
    if machine.gpu_link_gb_s:
        inside = f"GPUs linked at {machine.gpu_link_gb_s:g} GB/s"
    print(f"machine: {machine.ranks_per_node} rank(s) a node, {link}, {inside}")
    width = max(len(name) for name in ("algorithm", *(step.algorithm for step in steps)))
    titles = f"{'slowest':>9} {'exchange':>9} {'exposed':>9} {'step (ms)':>18} {'efficiency':>11}"
    print(f"{'ranks':>7} {'nodes':>6}  {'algorithm':<{width}} {titles}")
    for step, (low, high) in zip(steps, ranges, strict=True):
        seconds = (step.slowest, step.communication, step.exposed)
        times = " ".join(f"{1e3 * value:>9.2f}" for value in seconds)
        total = _format_range(1e3 * work.compute / high, 1e3 * work.compute / low, 1)
        efficiency = _format_range(100 * low, 100 * high, 0)
        row = f"{step.ranks:>7} {step.nodes:>6}  {step.algorithm:<{width}} {times}"
        print(f"{row} {total:>18} {efficiency:>9} %")
    names = sorted({name for step in steps for name in step.algorithms})
    if len(names) > 1:
        print("\none bucket's all-reduce in ms; * marks the algorithm that the run uses")
        print(f"{'ranks':>7} " + " ".join(f"{name:>11}" for name in names))
        for step in steps:
            cells = (_cell(step, name).rjust(max(11, len(name))) for name in names)
            print(f"{step.ranks:>7} " + " ".join(cells))
    _print_calculation(work, steps[-1])


def _format_range(low: float, high: float, decimals: int) -> str:
    """Return "LOW-HIGH", or one number if both round to it."""
    return "-".join(dict.fromkeys(f"{value:.{decimals}f}" for value in (low, high)))


def _cell(step: Step, name: str) -> str:
    if name not in step.algorithms:
        return ""
    return f"{1e3 * step.algorithms[name]:.3f} {'*' if name == step.algorithm else ' '}"


def _print_calculation(work: Work, step: Step) -> None:
    """Print how the predicted step time for one number of ranks is calculated."""
    compute, slowest, total = (1e3 * value for value in (work.compute, step.slowest, step.seconds))
    reduction = f"ZeRO stage {work.zero_stage} reduce-scatter" if work.zero_stage else "all-reduce"
    lines = [
        f"{compute:.2f} ms of compute on average are {slowest:.2f} ms on the slowest rank",
        f"the {reduction} of each of {step.buckets} bucket(s) of {step.bucket_bytes / 1e6:.1f} MB "
        f"takes {1e3 * step.bucket_seconds:.2f} ms ({step.algorithm})",
        f"a rank sends {step.sent_bytes / 1e6:.1f} MB in {1e3 * step.communication:.2f} ms, "
        f"of which the backward pass does not hide {1e3 * step.exposed:.2f} ms",
        f"reading input takes {1e3 * step.starved:.2f} ms more" if step.starved else "",
        f"the measured runs add {1e3 * step.unexplained:+.2f} ms" if step.unexplained else "",
        f"step {total:.2f} ms, efficiency {compute:.2f} / {total:.2f} = "
        f"{100 * step.efficiency:.1f} %",
    ]
    print(f"\ncentral estimate for {step.ranks} ranks:\n  " + ";\n  ".join(filter(None, lines)))
