"""The machine that `mpidl plan` is about: a file, and options that change it."""

from __future__ import annotations

import json
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING

from mpidl.cli.command import OptionGroup
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpidl.performance.machine import Machine

ONE_RANK_PER_NODE = (
    "the ranks per node are not given: one is assumed, so that every message crosses the network "
    "and no link is shared; give --ranks-per-node, or --machine with what "
    "'mpidl bench network --output FILE' measured"
)


class MachineOptions(OptionGroup, frozen=True):
    """A machine: a file, and figures in place of those in it.

    Attributes:
        machine: What 'mpidl bench network --output' wrote (default: 100 Gbit/s, 5 us).
        ranks_per_node: Number of ranks of a node, in place of the machine's.
        latency_us: Latency between nodes, in microseconds, in place of the machine's.
        bandwidth_gbit: Bandwidth of a node's link, in 10^9 bits a second, in place of the
            machine's.
        oversubscription: Links to a switch by links between switches, 1 in a full fat tree.
        gflops: With --split: products of matrices of a rank, 10^9 operations a second (without a
            machine: measured here).
    """

    machine: Path | None = None
    ranks_per_node: int | None = None
    latency_us: float | None = None
    bandwidth_gbit: float | None = None
    oversubscription: float | None = None
    gflops: float | None = None


def read_machine(args: MachineOptions, *, needs_gflops: bool) -> tuple[Machine, list[str]]:
    """The machine file with the command line's changes, and notes on what was assumed."""
    from mpidl.performance.machine import Machine

    known = {field.name: field.type for field in fields(Machine)}
    gbit = args.bandwidth_gbit
    overrides = {
        "ranks_per_node": args.ranks_per_node,
        "latency_us": args.latency_us,
        "bandwidth_gb_s": gbit / 8 if gbit is not None else None,
        "oversubscription": args.oversubscription,
        "gflops": args.gflops,
    }
    try:
        given = json.loads(args.machine.read_text()) if args.machine else {}
        if unknown := set(given) - known.keys():
            raise ValueError(f"unknown key {sorted(unknown)[0]!r}")
        given |= {key: value for key, value in overrides.items() if value is not None}
        for key, value in given.items():
            if type(value) is not int and (known[key] == "int" or type(value) is not float):
                whole = "whole " if known[key] == "int" else ""
                raise ValueError(f"{key} is {value!r}, but must be a {whole}number")
        notes = [] if "ranks_per_node" in given else [ONE_RANK_PER_NODE]
        if needs_gflops and "gflops" not in given:
            given["gflops"] = _measure_core()
            notes.append(
                f"the speed of a rank is not given: that of one core here is taken, "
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
    """Speed of one core of this machine, in 10^9 operations a second."""
    from mpidl.comm.binding import limit_blas_threads
    from mpidl.performance.measure import measure_gflops

    limit_blas_threads(1)
    return measure_gflops()
