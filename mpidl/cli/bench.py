"""Benchmark all-reduce algorithms or the network (both under mpirun), or load-test a server."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta

from mpidl.base.files import check_folder, write_file
from mpidl.cli import bench_serve
from mpidl.cli.arguments import check_several
from mpidl.cli.bench_serve import LoadOptions
from mpidl.cli.command import NOTHING, Command, JsonObject, Positional
from mpidl.comm.context import Context, init
from mpidl.errors import ConfigError
from mpidl.options import LARGEST, Rate

if TYPE_CHECKING:
    from mpidl.collectives import Group


class BenchCommand(Command, frozen=True):
    """Options of `mpidl bench`.

    Attributes:
        what: What to benchmark.
        smallest: Size of the smallest message, in bytes.
        largest_mib: Size of the largest message, in MiB.
        factor: Factor between successive sizes.
        algorithms: Names of algorithms, separated by commas (default: auto and all that can run).
            Here "native" is the bare call of MPI, without the checks of `all_reduce`.
        seconds: Measurement time for each message size or load level.
        plot: For collectives and serve: write a plot to this file.
        output: For network: write the machine description for 'mpidl plan' to this file.
    """

    ACCESS = NOTHING

    what: Annotated[Literal["collectives", "network", "serve"], Positional()]
    smallest: Annotated[int, Meta(ge=4, le=LARGEST)] = 4
    largest_mib: Rate = 256
    factor: Annotated[int, Meta(ge=2, le=LARGEST)] = 4
    algorithms: str | None = None
    seconds: Annotated[float, Meta(gt=0, le=86400)] = 1.0
    plot: Path | None = None
    output: Path | None = None
    load: LoadOptions = LoadOptions()

    def run(self) -> JsonObject:
        """Run the benchmark. Collective, except for `serve`."""
        if self.what == "serve":
            return bench_serve.run(self.load, self.seconds, self.plot, quiet=self.json)
        from mpidl.collectives.group import get_complete_group

        context = init()
        with context.fail_together("measuring"):
            _check(self, context.size)
        group = get_complete_group(context.comm)
        measure = _network if self.what == "network" else _collectives
        return measure(self, context, group)


def _check(args: BenchCommand, size: int) -> None:
    if args.load.target:
        raise ConfigError(
            f"{args.what} takes no server address, got {args.load.target[:100]!r}",
            where="mpidl bench",
            remedy="remove the address, or use 'mpidl bench serve'",
        )
    check_several("mpidl bench", size)


def _network(args: BenchCommand, context: Context, group: Group) -> dict[str, Any]:
    from mpidl.report.performance.measure import measure_machine

    if args.output:
        context.on_root(partial(check_folder, args.output), "checking --output")
    machine = measure_machine(group).to_json()
    text = json.dumps(machine, indent=1)
    if args.output:
        content = f"{text}\n".encode()
        context.on_root(partial(write_file, args.output, content), f"writing {args.output}")
    if context.is_root and not args.json:
        print(text)
        if group.node_count == 1:
            print(
                "one node only: latency_us and bandwidth_gb_s (between nodes) are defaults, "
                "not measured"
            )
    return machine


def _collectives(args: BenchCommand, context: Context, group: Group) -> dict[str, Any]:
    from mpidl.report.performance import bench
    from mpidl.report.plot import check_plot, plot_collectives

    if args.plot:
        context.on_root(partial(check_plot, args.plot), "checking --plot")
    names = [name for name in (args.algorithms or "").split(",") if name]
    with context.fail_together("choosing algorithms"):
        bench.check_names(names, "--algorithms")
    results = bench.compare(
        group,
        bench.make_contenders(group, names),
        bench.message_sizes(args.smallest, int(args.largest_mib * (1 << 20)), args.factor),
        seconds=args.seconds,
        say=print if context.is_root and not args.json else lambda line: None,
    )
    if args.plot:
        title = f"all-reduce, {group.size} ranks on {group.node_count} node(s)"
        draw = partial(plot_collectives, results, args.plot, title)
        context.on_root(draw, f"writing {args.plot}")
    return {"ranks": group.size, "nodes": group.node_count, "results": results}
