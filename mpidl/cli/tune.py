"""Measure the fastest all-reduce algorithm for each message size, and save it for 'auto'."""

from __future__ import annotations

from pathlib import Path

from mpidl.cli.arguments import check_several
from mpidl.cli.command import NOTHING, Command, JsonObject
from mpidl.comm.context import init
from mpidl.options import Rate


class TuneCommand(Command, frozen=True):
    """Options of `mpidl tune`.

    Attributes:
        output: File to write the tuning table to (default: MPIDL_TUNE, or
            ~/.config/mpidl/tune.json).
        largest_mib: Size of the largest message, in MiB.
    """

    ACCESS = NOTHING

    output: Path | None = None
    largest_mib: Rate = 64

    def run(self) -> JsonObject:
        """Time the algorithms and save the table. Collective."""
        from mpidl.collectives.dispatch import layout_key, table_path
        from mpidl.collectives.group import get_complete_group
        from mpidl.report.performance import tune

        context = init()
        with context.fail_together("tuning"):
            check_several("mpidl tune", context.size)
        group = get_complete_group(context.comm)
        path = self.output or table_path()
        rows = tune.measure_sizes(group, int(self.largest_mib * (1 << 20)))
        table = tune.fastest_by_size(rows)
        layout = layout_key(group.nodes)
        machine = {"ranks": group.size, "nodes": group.node_count}
        context.on_root(lambda: tune.save_table(path, layout, table, machine), f"writing {path}")
        if context.is_root and not self.json:
            for nbytes, times in rows:
                ranking = sorted(times, key=times.__getitem__)
                print(
                    f"{nbytes:>12} B ", *(f" {name} {1e6 * times[name]:.1f} us" for name in ranking)
                )
            choices = ", ".join(f"{name} from {nbytes} B" for nbytes, name in table)
            print(f"{layout} (ranks x nodes): {choices}; written to {path}")
        return {"layout": layout, "table": table, "path": str(path)}
