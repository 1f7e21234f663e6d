"""`mpidl plan RUN.toml --split`: the ways to divide a model among ranks, compared."""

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
    from mpidl.performance.machine import Machine
    from mpidl.performance.split import MeshPlan

GIB = 1 << 30
AXES = ("data", "expert", "pipeline", "sequence", "tensor")


class SplitOptions(OptionGroup, frozen=True):
    """What `--split` compares.

    Attributes:
        config: The run that is divided, with --split.
        split: Compare the ways to divide the model of a run among --ranks: time, memory, messages.
        memory_gib: What a rank may use, with --split.
        overrides: Override one value of the run, with --split.
        rows: Number of ways that are shown.
    """

    config: Annotated[str | None, Positional()] = None
    split: bool = False
    memory_gib: Rate = math.inf
    overrides: Overrides = ()
    rows: Positive = 12


def run(
    args: SplitOptions, machine: Machine, ranks: int, spread: float, *, quiet: bool
) -> dict[str, Any]:
    """Compare; needs no MPI launcher.

    Args:
        spread: See `Work`.
    """
    from mpidl.cli.plan_job import read_job
    from mpidl.config import load_config
    from mpidl.performance.split import compare_meshes

    job, check = read_job(load_config(find_config(args), args.overrides), spread)
    ways = compare_meshes(job, machine, ranks, args.memory_gib * GIB, check)
    possible = [way for way in ways if not way.refused]
    if not quiet:
        _print_ways(ways, possible, args.rows)
    return {
        "machine": machine.to_json(),
        "ways": [_to_json(way) for way in ways],
        "best": vars(possible[0].mesh) if possible else None,
    }


def find_config(args: SplitOptions) -> str:
    """The configuration of the run.

    Raises:
        ConfigError: There is no configuration, or no --split.
    """
    if args.config is None or not args.split:
        raise ConfigError(
            "--split and the configuration of a run belong together",
            where="mpidl plan",
            option="--split",
            remedy="give both, as in: mpidl plan run.toml --split --ranks 8",
        )
    return args.config


def _to_json(way: MeshPlan) -> dict[str, Any]:
    """JSON has no infinity."""
    return asdict(way) | {"seconds": way.seconds if math.isfinite(way.seconds) else None}


def _print_ways(ways: list[MeshPlan], possible: list[MeshPlan], rows: int) -> None:
    """The table, what is impossible, and the best way."""
    if possible:
        axes = " ".join(f"{axis:>8}" for axis in AXES)
        print(f"{axes}  {'step':>10} {'idle':>5}  {'memory':>10}  a rank sends in a step")
    for way in possible[:rows]:
        sizes = " ".join(f"{getattr(way.mesh, axis):>8}" for axis in AXES)
        sent = ", ".join(f"{size(count)} ({axis})" for axis, count in way.sent.items() if count)
        memory = size(way.memory.total)
        step = f"{1e3 * way.seconds:>7.1f} ms {100 * way.bubble:>4.0f}%"
        print(f"{sizes}  {step}  {memory:>10}  {sent or 'nothing'}")
    if len(possible) > rows:
        print(f"{len(possible) - rows} slower way(s) are not shown: see --rows")
    for reason, count in Counter(way.refused for way in ways if way.refused).most_common(rows):
        print(f"{count} impossible: {reason}")
    if possible:
        _print_best(ways, possible[0])
    else:
        print("no way is possible: use more ranks, a smaller batch or recomputation of activations")


def size(count: float) -> str:
    """Bytes in the unit that suits them."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1000 or unit == "GiB":
            break
        count /= 1024
    return f"{count:.3g} {unit}"


def _print_best(ways: list[MeshPlan], best: MeshPlan) -> None:
    """Why it is the best, and what to write into the run."""
    parts = ", ".join(f"{1e3 * seconds:.1f} ms {name}" for name, seconds in best.parts.items())
    memory = best.memory
    print(f"\nthe fastest way that fits: {parts};")
    print(
        f"  {size(memory.parameters)} of parameters and gradients, {size(memory.state)} of "
        f"optimizer state, {size(memory.activations)} of activations on a rank;"
    )
    print(f"  {_compare_with_replicas(ways, best)}\n\n[parallel]")
    for axis in AXES:
        if getattr(best.mesh, axis) > 1 or axis == "data":
            print(f"{axis} = {getattr(best.mesh, axis)}")


def _compare_with_replicas(ways: list[MeshPlan], best: MeshPlan) -> str:
    """What dividing the model gives over dividing the data alone."""
    replicas = next(way for way in ways if way.mesh.model == 1)
    if replicas is best:
        return "dividing the model would only add messages: it fits on each rank"
    if replicas.refused:
        return f"whole models on all ranks are impossible: {replicas.refused}"
    return f"{replicas.seconds / best.seconds:.2f} times as fast as whole models on all ranks"
