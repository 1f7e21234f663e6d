"""Check on a few steps that a job, or your own training script, gives exact results.

A TOML job is launched with mpirun, and compared with plain PyTorch and with one rank; it is also
stopped, resumed, reloaded and evaluated. A script is run several times in scratch directories:
twice, stopped and restarted, and on one rank. Options come before the script, and its arguments
after it. The exit status is 1 if a check fails or is inconclusive. Your run is not touched.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from mpidl.base.files.outages import failing_quickly
from mpidl.base.log import logger, print_messages
from mpidl.cli.arguments import Overrides, whole
from mpidl.cli.command import Command, Duty, Flag, JsonObject, OptionGroup, Positional
from mpidl.cli.launch import (
    TORCHRUN,
    RestartOptions,
    locate_script,
    read_rank_count,
    split_torchrun_options,
)
from mpidl.comm import launcher
from mpidl.comm.context import init
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpidl.check.findings import CheckReport


class ScriptOptions(OptionGroup, frozen=True):
    """Options that apply only to a script.

    Attributes:
        module: Run the script as a module, like python -m.
        nproc_per_node: Number of ranks, all on this machine (default: 2). Pass 1 for a script that
            starts its own ranks.
        timeout: Give up if the script takes no optimizer step for this many seconds.
        strict: Also fail an equivalent restart, which only draws fresh random numbers.
    """

    TITLE = "for a script"

    module: Annotated[bool, Flag("-m", alias="--module")] = False
    nproc_per_node: Annotated[
        int, Flag(read=read_rank_count, metavar="N", alias="--nproc_per_node")
    ] = 0
    timeout: Annotated[int, Flag(read=whole(1), metavar="SECONDS")] = 300
    strict: bool = False
    restart: RestartOptions = RestartOptions()


class CheckCommand(Command, frozen=True):
    """Options of `mpidl check`.

    Attributes:
        config: The run configuration, a TOML file (docs/reference/settings.md); or a Python script,
            followed by its arguments.
        steps: Number of training steps to compare (default: 4, or 40 for a script).
        scratch: Directory for temporary checkpoints, shared by all ranks (default: the parent of
            train.output, or TMPDIR for a script).
    """

    ACCESS = Duty(("config",), ranks=True)
    STARTS_PROGRAMS = True

    config: Annotated[str, Positional(metavar="CONFIG_OR_SCRIPT")]
    overrides: Overrides = ()
    steps: Annotated[int, msgspec.Meta(ge=2, le=1000)] | None = None
    scratch: Annotated[Path | None, Flag(metavar="DIR")] = None
    script: ScriptOptions = ScriptOptions()

    @classmethod
    def split_arguments(
        cls, words: Sequence[str], takes_value: Callable[[str], bool]
    ) -> tuple[list[str], Sequence[str]]:
        """Split after a script. The options of a TOML job may also follow its file."""
        options, rest = split_torchrun_options(words, takes_value)
        if rest and ("--module" in options or _is_script(rest[0])):
            # The trials run on this machine and keep no logs, whatever torchrun's options say.
            unused = set(TORCHRUN) - {"--module", "--nproc-per-node"}
            options = [option for option in options if option.partition("=")[0] not in unused]
            script = rest[0] if "--module" in options else locate_script(rest[0])
            return [*options, script], rest[2:] if rest[1:2] == ["--"] else rest[1:]
        return list(words), ()

    @classmethod
    def take(cls, given: Mapping[str, Any]) -> Any:
        """Return the command for a TOML job or for a script."""
        if cls is CheckCommand and (given["module"] or _is_script(given["config"])):
            return _ScriptCheck.take(given)
        command = super().take(given)
        if cls is CheckCommand and command.script != ScriptOptions():
            what = "the options for a script cannot be used with a TOML file"
            raise ConfigError(what, file=command.config, remedy="remove them")
        return command

    def run(self) -> JsonObject:
        """Run the checks and print their table. Collective."""
        from mpidl.check.findings import format_table
        from mpidl.check.job import check_job
        from mpidl.config import load_on_root
        from mpidl.config.early_import import import_torch_together

        context = init()
        import_torch_together(context, self.config, self.overrides)
        with print_messages(enabled=context.is_root), failing_quickly():
            config, context = load_on_root(context, self.config, self.overrides, note=logger.info)
            report = check_job(config, context, steps=self.steps or 4, scratch=self.scratch)
        if context.is_root and not self.json:
            print(f"{config.model.name}: {report.steps} step(s) on {context.size} rank(s)\n")
            print(format_table(report.rows), flush=True)
        return self._conclude(report, context.size)

    def _conclude(self, report: CheckReport, ranks: int) -> JsonObject:
        return {
            "checks": {row.name: msgspec.to_builtins(row.finding) for row in report.rows},
            "failed": [row.name for row in report.rows if row.finding.status == "failed"],
            "inconclusive": [row.name for row in report.rows if row.finding.inconclusive],
            "ranks": ranks,
            "steps": report.steps,
            "status": int(not report.has_passed),
        }


class _ScriptCheck(CheckCommand, frozen=True):
    """`mpidl check train.py`, which starts its own jobs and so must not initialize MPI."""

    ACCESS = Duty(("config",))

    def run(self) -> JsonObject:
        """Run the trials and print the table. Under a launcher, rank 0 does this alone."""
        from mpidl.check.findings import GrowingTable
        from mpidl.check.script.jobs import ScriptCommand
        from mpidl.check.script.session import check_script
        from mpidl.cluster.program import check_program

        options, restart = self.script, self.script.restart
        if launcher.rank():
            return {}
        if launcher.size() > 1:
            with suppress(OSError):  # the trials' ranks would share the core of this one
                os.sched_setaffinity(0, range(os.cpu_count() or 1))
        if self.overrides:
            what, remedy = "applies only to a TOML file", "put the script's arguments after it"
            raise ConfigError(what, option="--set", remedy=remedy)
        # The trials recognize checkpoints without patterns.
        RestartOptions(restart.checkpoints or ("*",), restart.restart_args).check_restart()
        words = ["-m", self.config]
        if not options.module:
            check_program(self.config)
            path = Path(self.config).absolute()  # a script of this directory runs as its copy
            is_local = path.is_relative_to(Path.cwd())
            words = [str(path.relative_to(Path.cwd()) if is_local else path)]
        command = ScriptCommand(
            (*words, *self.passed),
            options.nproc_per_node or max(launcher.local_size(), 2),
            self.steps or 40,
            restart.checkpoints,
            restart.restart_args,
            options.timeout,
            options.strict,
        )
        with closing(GrowingTable(self.config)) as table:
            show = (lambda report, ranks: None) if self.json else table.add
            return self._conclude(*check_script(command, self.scratch, show))


def _is_script(path: str) -> bool:
    from mpidl.cluster.program import is_program

    return not path.endswith(".toml") and is_program(locate_script(path))
