"""All-reduce compared with the MPI library and with PyTorch's gloo, interleaved in one run.

mpirun -n 2 python scripts/bench/collectives/all_reduce.py --plot all-reduce.png
"""

from __future__ import annotations

import argparse
from pathlib import Path

from contenders import make_contenders

import mpidl  # noqa: F401  (MPI before anything else)
from mpidl.collectives.group import get_complete_group
from mpidl.comm.context import init
from mpidl.report.performance import bench
from mpidl.report.plot import plot_collectives
from mpidl.report.table import markdown_table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--largest-mib", type=float, default=256)
    parser.add_argument("--seconds", type=float, default=1.0, help="for each size")
    parser.add_argument("--all", action="store_true", help="every algorithm, and more sizes")
    parser.add_argument("--plot", type=Path)
    args = parser.parse_args()
    context = init()
    group = get_complete_group(context.comm)
    import gloo

    gloo.connect(group)
    contenders = make_contenders(group, () if args.all else ("auto", "ring", "native"))
    rows = bench.compare(
        group,
        contenders | {"gloo": gloo.all_reduce},
        bench.message_sizes(4, int(args.largest_mib * (1 << 20)), 4 if args.all else 16),
        seconds=args.seconds,
        say=print if context.is_root else lambda line: None,
    )
    if context.is_root:
        print(markdown_table(by_size(rows)))
    if args.plot and context.is_root:
        args.plot.parent.mkdir(parents=True, exist_ok=True)
        plot_collectives(rows, args.plot, f"all-reduce, {group.size} ranks")


def by_size(rows: list[bench.Row]) -> list[dict[str, object]]:
    """A row for each size: median microseconds of each contender, on the slowest rank."""
    table: dict[int, dict[str, object]] = {}
    for row in rows:
        size = table.setdefault(row["bytes"], {"bytes": row["bytes"]})
        size[row["algorithm"]] = row["median_us"]
    return list(table.values())


if __name__ == "__main__":
    main()
