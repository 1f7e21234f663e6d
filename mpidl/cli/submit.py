"""Submit a run to the batch system (SLURM, PBS, LSF, Flux), checked on the login node first.

The job saves before its time limit and runs again from there until the run is done. A Python script
is submitted with its own arguments behind two dashes: mpidl submit train.py --nodes 4 -- --epochs 5
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from mpidl.cli.arguments import Faults, Overrides, RunFile, check_alone, whole
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject
from mpidl.errors import ConfigError
from mpidl.log import route_notes

if TYPE_CHECKING:
    from mpidl.cluster.sizing import JobOptions
    from mpidl.cluster.submit import PlannedJob


COUNT = whole(1, 1 << 20)


class SubmitCommand(Command, frozen=True):
    """Options of `mpidl submit`.

    Attributes:
        config: The run configuration, a TOML file (docs/reference/settings.md); or a Python script.
        nodes: Number of nodes.
        ranks_per_node: Number of ranks of a node (default: one a GPU, or for 4 cores).
        cores_per_rank: Number of cores of a rank (default: all cores of a node, divided).
        gpus_per_node: Number of GPUs of a node (default: all).
        time: Time limit of a job; or its minutes.
        partition: Partition or queue (default: that of cluster.toml).
        account: Whom the time is charged to.
        array: Submit a task for each set of settings.
        chain: Submit N jobs one after the other, where jobs may not run again.
        after: Start after this job has ended.
        cluster: A cluster.toml, in place of that of MPIDL_CLUSTER.
        dry_run: Check everything, and print the script only.
        read_data: Construct custom datasets on this node, and read two samples of each.
    """

    DUTY = NOTHING
    STARTS_PROGRAMS = True
    config: RunFile
    overrides: Overrides = ()
    nodes: Annotated[int, Flag(read=COUNT)] = 1
    ranks_per_node: Annotated[int, Flag(read=COUNT)] = 0
    cores_per_rank: Annotated[int, Flag(read=COUNT)] = 0
    gpus_per_node: Annotated[int | None, Flag(read=whole(0, 64), metavar="N")] = None
    time: Annotated[str, Flag(metavar="HH:MM:SS")] = ""
    partition: str = ""
    account: str = ""
    array: Annotated[Path | None, Flag(metavar="SWEEP.toml")] = None
    chain: Annotated[int, Flag(read=COUNT, metavar="N")] = 1
    after: Annotated[str, Flag(metavar="JOB")] = ""
    simulate: Faults = None
    cluster: Annotated[Path | None, Flag(metavar="FILE")] = None
    dry_run: bool = False
    read_data: bool = True

    def run(self) -> JsonObject:
        """Submit; needs no MPI."""
        from mpidl.cluster import jobs
        from mpidl.cluster.profile import load_profile
        from mpidl.cluster.program import is_program, plan_program
        from mpidl.cluster.submit import plan_job, submit

        check_alone("mpidl submit")
        wish = _read_wish(self)
        notes: dict[str, None] = {}  # tasks of a sweep have the same ones
        make = plan_program if is_program(wish.config) else plan_job
        with route_notes(notes.setdefault):
            plan = make(wish, load_profile(self.cluster))
        for text in notes:
            print(f"note: {text}", file=sys.stderr)
        print(describe(plan), file=sys.stderr)
        output = next(iter(plan.submission.outputs), "")  # a Python script chooses its own
        found = {"script": plan.submission.script, "output": output}
        if self.dry_run:
            if not self.json:
                print(plan.text, end="")
            return found | {"text": plan.text, "jobs": []}
        jobs.check_alone(plan.submission, wish.after)
        if plan.submission.is_program and (twin := jobs.find_twin(plan.submission)):
            print(f"note: job {twin} runs the same script in the same folder now", file=sys.stderr)
        numbers = submit(plan, wish)
        print(
            f"submitted: job {', '.join(numbers)}; what becomes of it: mpidl jobs", file=sys.stderr
        )
        return found | {"jobs": numbers}

    @classmethod
    def explain_unknown(cls, given: argparse.Namespace) -> str:
        """See `Command`."""
        from mpidl.cluster.program import is_program

        script = str(given.config)
        if not is_program(script):
            return ""
        return f"arguments of {script} itself come after --: mpidl submit {script} -- ARGUMENTS"


def _read_wish(args: SubmitCommand) -> JobOptions:
    from mpidl.cluster.schedulers.base import parse_clock
    from mpidl.cluster.sizing import JobOptions, load_sweep

    seconds = parse_clock(args.time)
    if args.time and not seconds:
        remedy = "write 90 (minutes), 01:30:00 or 2-00:00:00"
        raise ConfigError(f"{args.time!r} is not a time", option="--time", remedy=remedy)
    return JobOptions(
        args.config,
        args.overrides,
        load_sweep(args.array) if args.array else (),
        args.nodes,
        args.ranks_per_node,
        args.cores_per_rank,
        args.gpus_per_node,
        seconds,
        args.partition,
        args.account,
        args.chain,
        args.after,
        args.simulate,
        args.passed or (),
        args.read_data,
    )


def describe(plan: PlannedJob) -> str:
    """What the job asks for, in one line."""
    from mpidl.cluster.schedulers.base import clock

    request, tasks = plan.request, plan.submission.tasks
    spares = f", {request.all_nodes - request.nodes} more for {request.spares} spare rank(s)"
    return (
        f"{plan.scheduler.NAME}: {f'{tasks} tasks, each on ' if tasks else ''}"
        f"{request.nodes} node(s) with {request.ranks} rank(s) of "
        f"{request.cores or 'the default number of'} core(s) and {request.gpus} GPU(s)"
        f"{spares if request.spares else ''}, "
        f"{clock(request.seconds)}; saves {request.notice} s before that"
    )
