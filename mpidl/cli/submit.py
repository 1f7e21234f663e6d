"""Check a run on the login node and submit it to the batch system (SLURM, PBS, LSF, Flux).

The job saves a checkpoint before its time limit and is requeued until training is done. To submit a
Python script, put its arguments after two dashes: mpidl submit train.py --nodes 4 -- --epochs 5
A script with its own checkpoint code is requeued too if --checkpoints names its files. To submit
predict, generate, evaluate or serve, write it after submit: mpidl submit serve models.toml
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from msgspec import structs

from mpidl.base.log import WarningText, logger, route_notes
from mpidl.cli.arguments import ContainerCommand, Faults, Overrides, check_alone, whole
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, Positional
from mpidl.cli.launch import (
    ExistingCheckpoints,
    HangTimeout,
    LogOptions,
    RestartOptions,
    locate_script,
)
from mpidl.cluster.records import BATCH_COMMANDS, SERVE
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpidl.cluster.environment import JobEnvironment
    from mpidl.cluster.profile import ClusterProfile
    from mpidl.cluster.script import JobKind
    from mpidl.cluster.sizing import JobOptions
    from mpidl.cluster.submit import PlannedJob


COUNT = whole(1, 1 << 20)


def _read_option(text: str) -> str:
    if not (text.startswith("-") and text.isprintable()):
        raise argparse.ArgumentTypeError(f"expected an option such as --mem=64G, got {text!r}")
    return text


class SubmitCommand(Command, frozen=True):
    """Options of `mpidl submit`.

    Attributes:
        config: The run configuration, a TOML file (docs/reference/settings.md); a Python script or
            a command on PATH; or predict, generate, evaluate or serve, with its arguments.
        module: Run the script as a module, like python -m.
        nodes: Number of nodes.
        ranks_per_node: Ranks per node (default: one per GPU, or at most one per 4 cores).
        cores_per_rank: Cores per rank (default: the node's cores divided by its ranks).
        gpus_per_node: GPUs per node (default: all).
        time: Time limit of each job, as HH:MM:SS or in minutes.
        notice: Seconds before the time limit at which the job gets SIGUSR1 (default: 120, more
            for a large model, and at most a quarter of the limit).
        partition: Partition or queue (default: from cluster.toml).
        account: Account to charge.
        scheduler_option: An option of sbatch, qsub, bsub or flux batch, such as --mem=64G or
            --qos=long; may be given several times.
        array: Submit a job array with one task for each configuration in this sweep file.
        chain: Submit a chain of N dependent jobs, for sites that do not allow requeuing.
        after: Start after this job has ended.
        cluster: The cluster.toml to use instead of MPIDL_CLUSTER.
        container: Run the ranks in a container image, as in "apptainer exec --nv pytorch.sif"
            (default: cluster.container).
        dry_run: Run all checks and print the batch script without submitting it.
        read_data: Open the datasets on this node, so that all of the job's start-up checks can run.
        run_dir: The run directory of a script, for top, why and report (default: a new one in
            mpidl-runs).
    """

    ACCESS = NOTHING
    STARTS_PROGRAMS = True
    config: Annotated[str, Positional(metavar="CONFIG_OR_SCRIPT")]
    module: Annotated[bool, Flag("-m", alias="--module")] = False
    overrides: Overrides = ()
    nodes: Annotated[int, Flag(read=COUNT)] = 1
    ranks_per_node: Annotated[int, Flag(read=COUNT)] = 0
    cores_per_rank: Annotated[int, Flag(read=COUNT)] = 0
    gpus_per_node: Annotated[int | None, Flag(read=whole(0, 64), metavar="N")] = None
    time: Annotated[str, Flag(metavar="HH:MM:SS")] = ""
    notice: Annotated[int, Flag(read=whole(1, 65535), metavar="SECONDS")] = 0
    partition: str = ""
    account: str = ""
    scheduler_option: Annotated[tuple[str, ...], Flag(read=_read_option, metavar="OPTION")] = ()
    array: Annotated[Path | None, Flag(metavar="SWEEP.toml")] = None
    chain: Annotated[int, Flag(read=COUNT, metavar="N")] = 1
    after: Annotated[str, Flag(metavar="JOB")] = ""
    simulate: Faults = None
    cluster: Annotated[Path | None, Flag(metavar="FILE")] = None
    container: ContainerCommand = None
    dry_run: bool = False
    read_data: bool = True
    run_dir: Annotated[str, Flag(metavar="DIR")] = ""
    hang_timeout: HangTimeout = 0.0
    restart: RestartOptions = RestartOptions()
    existing: ExistingCheckpoints = ExistingCheckpoints()
    logs: LogOptions = LogOptions()

    def run(self) -> JsonObject:
        """Check and submit the job. Needs no MPI."""
        from mpidl.cluster import jobs
        from mpidl.cluster.submit import submit

        check_alone("mpidl submit")
        options = _job_options(self)
        notes: dict[str, None] = {}  # tasks of a sweep have the same ones
        with route_notes(notes.setdefault):
            plan, environment = _plan_submission(self, options)
        for text in notes:
            label = "warning" if isinstance(text, WarningText) else "note"
            print(text if text.startswith("plan: ") else f"{label}: {text}", file=sys.stderr)
        if environment.python:
            print(f"python: {environment.python}", file=sys.stderr)
        print(f"{describe(plan)}; {_describe_limit(self, plan)}", file=sys.stderr)
        output = next(iter(plan.submission.outputs), "")  # a Python script chooses its own
        result = {"script": plan.submission.script, "output": output}
        if self.dry_run:
            if not self.json:
                print(plan.text, end="")
            return result | {"text": plan.text, "jobs": []}
        jobs.check_alone(plan.submission, options.after)
        if plan.submission.is_program and (twin := jobs.find_twin(plan.submission)):
            print(f"note: job {twin} runs the same script in the same folder now", file=sys.stderr)
        numbers = submit(plan, options)
        print(
            f"submitted: job {', '.join(numbers)}; check its status with: mpidl jobs",
            file=sys.stderr,
        )
        return result | {"jobs": numbers}

    @classmethod
    def split_arguments(
        cls, words: Sequence[str], takes_value: Callable[[str], bool]
    ) -> tuple[list[str], Sequence[str]]:
        """Also pass on all arguments of a batch job that are not options of this command."""
        own, passed = super().split_arguments(words, takes_value)
        flags = ("--dry-run", "--no-read-data", "--json", "-h", "--help")

        def is_own(word: str) -> bool:
            return word in flags or takes_value(word.partition("=")[0])

        others = [word for word in (*own, *passed) if not is_own(word)]
        if not others or others[0] not in BATCH_COMMANDS or {"-m", "--module"} & set(own):
            is_script = others and not others[0].endswith(".toml")
            return [*(_read_pet_layout() if is_script else ()), *own], passed
        return [others[0], *filter(is_own, (*own, *passed))], others[1:]

    @classmethod
    def explain_unknown(cls, given: argparse.Namespace) -> str:
        from mpidl.cluster.program import is_program

        script = str(given.config)
        if not (given.module or is_program(locate_script(script))):
            return ""
        return (
            f"arguments of {script} itself come after --: mpidl submit {script} -- ARGUMENTS; "
            "those of the batch system need --scheduler-option"
        )


def _read_pet_layout() -> list[str]:
    """Return the options that torchrun's variables for the numbers of nodes and ranks stand for."""
    options = {"--nodes": "PET_NNODES", "--ranks-per-node": "PET_NPROC_PER_NODE"}
    values = {option: os.environ.get(name, "") for option, name in options.items()}
    return [f"{option}={value}" for option, value in values.items() if value.isdecimal()]


def _plan_submission(args: SubmitCommand, options: JobOptions) -> tuple[PlannedJob, JobEnvironment]:
    """Check the job's environment, then its work in that environment, and then its launcher."""
    from mpidl.cli.submit_checks import DraftOrder, draft_job
    from mpidl.cluster.environment import check_job_environment
    from mpidl.cluster.schedulers import find_scheduler
    from mpidl.cluster.script import rank_program
    from mpidl.cluster.submit import write_job

    kind = _find_kind(args, options.config)
    profile = _load_profile(args)
    scheduler = find_scheduler(profile.cluster.scheduler)
    environment = check_job_environment(scheduler, profile.cluster, rank_program(kind))
    for text in environment.warnings:  # at once, since they may explain an error below
        logger.warning(text)
    draft = draft_job(DraftOrder(kind, options, profile, _launch_options(args)), environment)
    plan = write_job(options, profile.cluster, environment, draft)
    if kind == "program":
        _check_existing(args, options)
    return plan, environment


def _find_kind(args: SubmitCommand, config: str) -> JobKind:
    """Return the kind of job, or raise ConfigError if the options belong to another kind."""
    from mpidl.cluster.program import is_program

    if args.module or (config not in BATCH_COMMANDS and is_program(config)):
        args.existing.require_patterns(args.restart.checkpoints)
        return "program"
    if options := _launch_options(args):
        what = "this option is for Python scripts only"
        raise ConfigError(what, option=options[0].partition("=")[0], remedy="remove it")
    if config == SERVE:
        return "serve"
    if config in BATCH_COMMANDS:
        return "batch"
    return "train"


def _load_profile(args: SubmitCommand) -> ClusterProfile:
    """Return the cluster's profile, with this command's container and scheduler options."""
    from mpidl.cluster.profile import load_profile
    from mpidl.cluster.schedulers import find_scheduler

    profile = load_profile(args.cluster, args.scheduler_option).with_container(args.container)
    cluster = structs.replace(
        profile.cluster,
        scheduler=find_scheduler(profile.cluster.scheduler).NAME,  # an image cannot detect it
        options=(*profile.cluster.options, *args.scheduler_option),
    )
    return structs.replace(profile, cluster=cluster)


def _check_existing(args: SubmitCommand, options: JobOptions) -> None:
    """Raise the job's error about checkpoints of another run now, before it waits in a queue."""
    from mpidl.cluster.program import words_of
    from mpidl.launch.files.runs import find_earlier_run, require_same_run
    from mpidl.launch.identity import RunCommand, find_script_code, hash_code, read_sources
    from mpidl.launch.settings import ScriptLaunch

    if args.after or (args.run_dir and Path(args.run_dir).exists()):  # only the job can tell
        return
    code = hash_code(read_sources(find_script_code(options.config, is_module=args.module)))
    for task, settings in enumerate(options.sweep or [{}]):
        index = str(task) if options.sweep else "%a"
        launch = ScriptLaunch(
            options.config,
            tuple(word.replace("%a", index) for word in (*args.passed, *words_of(settings))),
            checkpoints=tuple(word.replace("%a", index) for word in args.restart.checkpoints),
            restart_args=args.restart.restart_args,
            resume=args.existing.resume,
            overwrite=args.existing.overwrite,
            is_run_named=bool(args.run_dir),
        )
        command = RunCommand((launch.script, *launch.arguments), code=code)
        earlier = find_earlier_run(launch, command)
        if checkpoints := earlier.checkpoints:
            require_same_run(launch, earlier.command, command, checkpoints[-1].path)
            logger.info(f"the job continues the run that has written {checkpoints[-1].path}")


def _launch_options(args: SubmitCommand) -> list[str]:
    """Return the options that the job passes on to `mpidl launch`."""
    args.restart.check_restart()
    if args.array and not all("%a" in pattern for pattern in args.restart.checkpoints):
        raise ConfigError(
            "the tasks of an array would take each other's checkpoints for their own",
            option="--checkpoints",
            remedy="put %a, the task's index, in the pattern and in the script's output path",
        )
    values = [
        *(("--checkpoints", pattern) for pattern in args.restart.checkpoints),
        ("--restart-args", args.restart.restart_args),
        ("--hang-timeout", args.hang_timeout),
        ("--run-dir", args.run_dir),
        ("--module", args.module),
    ]
    for name, value in (structs.asdict(args.existing) | structs.asdict(args.logs)).items():
        values.append((f"--{name.replace('_', '-')}", value))
    return [name if value is True else f"{name}={value}" for name, value in values if value]


def _job_options(args: SubmitCommand) -> JobOptions:
    from mpidl.cluster.schedulers.base import parse_clock
    from mpidl.cluster.sizing import JobOptions, load_sweep

    seconds = parse_clock(args.time)
    if args.time and not seconds:
        remedy = "write 90 (minutes), 01:30:00 or 2-00:00:00"
        raise ConfigError(f"{args.time!r} is not a time", option="--time", remedy=remedy)
    is_name = args.module or args.config in BATCH_COMMANDS
    return JobOptions(
        args.config if is_name else locate_script(args.config),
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
        args.notice,
        given=_list_given(args),
    )


def _list_given(args: SubmitCommand) -> list[str]:
    """Return the typed options that the scheduler's variables must not override."""
    options = {
        "--account": args.account,
        "--partition": args.partition,
        "--time": args.time,
        "--signal": args.notice,
        "--cpus-per-task": args.cores_per_rank,
        "--gpus-per-node": args.gpus_per_node is not None,
    }
    return [name for name, value in options.items() if value] + list(args.scheduler_option)


def _describe_limit(args: SubmitCommand, plan: PlannedJob) -> str:
    """Describe what happens at the time limit."""
    notice = plan.request.notice
    if args.config == SERVE and not args.module:
        return f"finishes its requests {notice} s before that, and is requeued until you cancel it"
    if not plan.submission.is_program or (args.config in BATCH_COMMANDS and not args.module):
        return f"saves {notice} s before that"
    if args.restart.checkpoints or args.restart.restart_args:
        return f"signaled {notice} s before that, and requeued from its last checkpoint"
    return (
        f"signaled {notice} s before that, and requeued if it uses State, fleet's checkpoints or "
        "mpidl's callback for Lightning or transformers, commits samples, or resumes by itself "
        "from one fixed file; other scripts need --checkpoints"
    )


def describe(plan: PlannedJob) -> str:
    """Describe the job's resource request in one line."""
    from mpidl.cluster.schedulers.base import clock

    request, tasks = plan.request, plan.submission.tasks
    spares = f", {request.all_nodes - request.nodes} more for {request.spares} spare rank(s)"
    return (
        f"{plan.scheduler.NAME}: {f'{tasks} tasks, each on ' if tasks else ''}"
        f"{request.nodes} node(s) with {request.ranks} rank(s) of "
        f"{request.cores or 'the default number of'} core(s) and {request.gpus} GPU(s)"
        f"{spares if request.spares else ''}, "
        f"{f'started by {plan.launcher}, ' if plan.launcher else ''}"
        f"{clock(request.seconds)}"
    )
