"""Train with several strategies on the same data; compare loss over time, samples and bytes.

Run it under mpirun.
"""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Annotated

from mpidl.base.files import write_file
from mpidl.base.log import print_line, print_messages
from mpidl.cli.arguments import Overrides, RunFile
from mpidl.cli.command import Command, Duty, Flag, JsonObject
from mpidl.comm.context import init
from mpidl.errors import ConfigError, PlatformError
from mpidl.sync import STRATEGIES


class CompareCommand(Command, frozen=True):
    """Options of `mpidl compare`.

    Attributes:
        strategies: For example "allreduce,local_sgd,gossip", or with options "allreduce
            gossip:graph=ring,period=2".
        out: Folder for runs, table and plot.
        slow: Also train with one rank slowed down by FACTOR, to measure the effect of a straggler.
    """

    ACCESS = Duty(ranks=True)

    config: RunFile
    strategies: Annotated[str, Flag(known=STRATEGIES)]
    overrides: Overrides = ()
    out: Path = Path("runs/compare")
    slow: Annotated[str | None, Flag(metavar="RANK:FACTOR")] = None

    def run(self) -> JsonObject:
        """Train with each strategy and write the comparison. Collective."""
        from mpidl.report.plot import plot_comparison
        from mpidl.train.compare import compare_strategies, split_specs, table

        context = init()
        with context.fail_together("reading the command line"):
            specs, slow = split_specs(self.strategies), _slow(self.slow, context.size)
        with print_messages(enabled=context.is_root):
            outcomes = compare_strategies(
                self.config, self.overrides, specs, self.out, context, slow=slow
            )
        rows = [outcome.record() for outcome in outcomes]

        def write() -> None:
            text = table(outcomes)
            write_file(self.out / "comparison.md", f"{text}\n".encode())
            write_file(self.out / "comparison.json", f"{json.dumps(rows, indent=1)}\n".encode())
            try:
                title = f"{context.size} ranks, {self.config}"
                plot_comparison(rows, self.out / "comparison.png", title)
            except PlatformError as error:
                print_line(f"note: {error}")
            if not self.json:
                print(text)

        context.on_root(write, f"writing to {self.out}")
        return {
            "outcomes": [{k: v for k, v in row.items() if k != "records"} for row in rows],
            "out": str(self.out),
        }


def _slow(text: str | None, size: int) -> tuple[int, float] | None:
    """Parse RANK:FACTOR."""
    if text is None:
        return None
    rank, _, factor = text.partition(":")
    try:
        straggler = int(rank), float(factor or 5)
    except ValueError:
        straggler = -1, 0.0
    if not 0 <= straggler[0] < size or not 1 <= straggler[1] < math.inf:
        raise ConfigError(
            f"expected RANK:FACTOR, got {text!r}",
            option="--slow",
            remedy=f"write a rank below {size} and a factor, like 1:5",
        )
    return straggler
