"""Implements `mpidl plan RUN.toml --split`, which compares model-parallel layouts."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

from mpidl.cli.arguments import Overrides
from mpidl.cli.command import OptionGroup, Positional
from mpidl.errors import ConfigError
from mpidl.options import Positive, Rate

if TYPE_CHECKING:
    from mpidl.report.performance.machine import Machine
    from mpidl.report.performance.split import MeshPlan

GIB = 1 << 30
AXES = ("data", "expert", "pipeline", "sequence", "tensor")


class SplitOptions(OptionGroup, frozen=True):
    """Options of `mpidl plan --split`.

    Attributes:
        config: With --split: the run's TOML file.
        split: Compare the model-parallel layouts of a run on --ranks by time, memory and traffic.
        memory_gib: With --split: memory limit per rank, in GiB.
        overrides: With --split: override one setting of the run.
        rows: With --split: number of layouts to show.
    """

    config: Annotated[str | None, Positional()] = None
    split: bool = False
    memory_gib: Rate = math.inf
    overrides: Overrides = ()
    rows: Positive = 12


def run(
    args: SplitOptions, machine: Machine, ranks: int, spread: float, *, quiet: bool
) -> dict[str, Any]:
    """Compare the layouts. `spread` is the relative standard deviation of a rank's compute time."""
    from mpidl.cli.plan_job import read_job
    from mpidl.config import load_config
    from mpidl.report.performance.split import compare_meshes

    job, check = read_job(load_config(find_config(args), args.overrides), spread)
    plans = compare_meshes(job, machine, ranks, args.memory_gib * GIB, check)
    possible = [plan for plan in plans if not plan.refused]
    if not quiet:
        _print_plans(plans, possible, args.rows)
    return {
        "machine": machine.to_json(),
        "ways": [_to_json(plan) for plan in plans],
        "best": vars(possible[0].mesh) if possible else None,
    }


def find_config(args: SplitOptions) -> str:
    """Return the path of the run's TOML file, which must be given together with --split."""
    if args.config is None or not args.split:
        raise ConfigError(
            "--split and a run's TOML file must be given together",
            where="mpidl plan",
            option="--split",
            remedy="give both, as in: mpidl plan run.toml --split --ranks 8",
        )
    return args.config


def _to_json(plan: MeshPlan) -> dict[str, Any]:
    """Convert a layout to a dict. An infinite time becomes None, as JSON has no infinity."""
    return asdict(plan) | {"seconds": plan.seconds if math.isfinite(plan.seconds) else None}


def _print_plans(plans: list[MeshPlan], possible: list[MeshPlan], rows: int) -> None:
    """Print the feasible layouts, the reasons for the rejected ones, and the best layout."""
    if possible:
        axes = " ".join(f"{axis:>8}" for axis in AXES)
        print(f"{axes}  {'step':>10} {'idle':>5}  {'memory':>10}  a rank sends in a step")
    for plan in possible[:rows]:
        sizes = " ".join(f"{getattr(plan.mesh, axis):>8}" for axis in AXES)
        sent = ", ".join(f"{size(count)} ({axis})" for axis, count in plan.sent.items() if count)
        memory = size(plan.memory.total)
        step = f"{1e3 * plan.seconds:>7.1f} ms {100 * plan.bubble:>4.0f}%"
        print(f"{sizes}  {step}  {memory:>10}  {sent or 'nothing'}")
    if len(possible) > rows:
        print(f"{len(possible) - rows} slower layout(s) are not shown: see --rows")
    for reason, count in Counter(plan.refused for plan in plans if plan.refused).most_common(rows):
        print(f"{count} impossible: {reason}")
    if possible:
        _print_best(plans, possible[0])
    else:
        print("no layout fits: use more ranks, a smaller batch or activation checkpointing")


def size(count: float) -> str:
    """Format a byte count with a binary unit."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1000 or unit == "GiB":
            break
        count /= 1024
    return f"{count:.3g} {unit}"


def _print_best(plans: list[MeshPlan], best: MeshPlan) -> None:
    """Print the time and memory of the best layout, and its [parallel] settings."""
    parts = ", ".join(f"{1e3 * seconds:.1f} ms {name}" for name, seconds in best.parts.items())
    memory = best.memory
    print(f"\nthe fastest layout that fits: {parts};")
    print(
        f"  {size(memory.parameters)} of parameters and gradients, {size(memory.state)} of "
        f"optimizer state, {size(memory.activations)} of activations on a rank;"
    )
    print(f"  {_compare_with_replicas(plans, best)}\n\n[parallel]")
    for axis in AXES:
        if getattr(best.mesh, axis) > 1 or axis == "data":
            print(f"{axis} = {getattr(best.mesh, axis)}")


def _compare_with_replicas(plans: list[MeshPlan], best: MeshPlan) -> str:
    """Describe the gain of the best layout over pure data parallelism."""
    replicas = next(plan for plan in plans if plan.mesh.model == 1)
    if replicas is best:
        return "model parallelism would only add communication: the model fits on each rank"
    if replicas.refused:
        return f"pure data parallelism is impossible: {replicas.refused}"
    return f"{replicas.seconds / best.seconds:.2f} times as fast as pure data parallelism"
