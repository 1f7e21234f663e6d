"""Check on a few steps that a job gives exact results; launch it with mpirun, like the job.

Compares the job with plain PyTorch and with one rank, stops and resumes it, reloads its checkpoint
and evaluates it. The exit status is 1 if a check fails or is inconclusive. The run directory is
not touched.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec

from mpidl.cli.arguments import Overrides, RunFile
from mpidl.cli.command import Command, Duty, Flag, JsonObject
from mpidl.comm.context import init
from mpidl.log import logger, print_messages


class CheckCommand(Command, frozen=True):
    """Options of `mpidl check`.

    Attributes:
        steps: Number of training steps to compare.
        scratch: Directory for temporary checkpoints, shared by all ranks (default: the parent of
            train.output).
    """

    ACCESS = Duty(("config",), ranks=True)

    config: RunFile
    overrides: Overrides = ()
    steps: Annotated[int, msgspec.Meta(ge=2, le=1000)] = 4
    scratch: Annotated[Path | None, Flag(metavar="DIR")] = None

    def run(self) -> JsonObject:
        """Run the checks and print their table. Collective."""
        from mpidl.check.findings import format_table
        from mpidl.check.job import check_job
        from mpidl.config import load_on_root

        context = init()
        with print_messages(enabled=context.is_root):
            config, context = load_on_root(context, self.config, self.overrides, note=logger.info)
            report = check_job(config, context, steps=self.steps, scratch=self.scratch)
        if context.is_root and not self.json:
            print(f"{config.model.name}: {report.steps} step(s) on {context.size} rank(s)\n")
            print(format_table(report.rows), flush=True)
        return {
            "checks": {row.name: msgspec.to_builtins(row.finding) for row in report.rows},
            "failed": [row.name for row in report.rows if row.finding.status == "failed"],
            "inconclusive": [row.name for row in report.rows if row.finding.inconclusive],
            "ranks": context.size,
            "steps": report.steps,
            "status": int(not report.has_passed),
        }
