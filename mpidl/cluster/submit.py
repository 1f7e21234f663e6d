"""Turns a run into a job: its script, checked before it waits in the queue."""

from __future__ import annotations

import shlex
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from mpidl.backend.select import backend_name
from mpidl.cluster.checks import check_fault, check_limits, check_run, check_space
from mpidl.cluster.profile import ClusterConfig, ClusterProfile
from mpidl.cluster.records import (
    Submission,
    add_number,
    forget,
    job_name,
    new_script_path,
    save_script,
)
from mpidl.cluster.schedulers import JobRequest, Scheduler, find_scheduler
from mpidl.cluster.schedulers.base import ask
from mpidl.cluster.script import Script, check_mpirun, render, set_arguments
from mpidl.cluster.sizing import JobOptions, JobWorkload, choose_nodes, size_job
from mpidl.cluster.sweep import overrides
from mpidl.config import Config, load_config
from mpidl.config.load import check_inputs
from mpidl.environment import BACKEND
from mpidl.errors import ConfigError, PlatformError
from mpidl.fault.injection import parse
from mpidl.log import logger

NOTICE = 120  # seconds before the time limit in which the run saves
WRITE_RATE = 100e6  # bytes/s of a checkpoint, at least
REFUSED = "correct what it names; 'mpidl submit ... --dry-run' shows the script"
# A variable, not a setting: checkpoints store the settings, and must stay usable on CPUs.
REQUIRE_GPUS = (
    "# The job requests GPUs: fail instead of computing on CPUs, unless the run selects 'numpy'.",
    f'[ "${{{BACKEND.name}:-auto}}" != auto ] || export {BACKEND.name}=cupy',
)


@dataclass(frozen=True)
class PlannedJob:
    """A job that can be submitted.

    Attributes:
        text: Script of the job.
    """

    scheduler: Scheduler
    request: JobRequest
    submission: Submission
    text: str


def plan_job(wish: JobOptions, profile: ClusterProfile) -> PlannedJob:
    """Check a run and write the script of its job.

    Raises:
        MpidlError: The job could not start, or would end at once.
    """
    if wish.arguments:
        remedy = f"--set changes a value, as in --set train.epochs=5 (not {wish.arguments[0]})"
        raise ConfigError("only Python scripts take arguments after --", remedy=remedy)
    scheduler = find_scheduler(profile.cluster.scheduler)
    configs = _read_configs(wish)
    request = plan_request(scheduler, wish, profile, JobWorkload.of(configs[0]))
    launcher = profile.cluster.launcher or scheduler.launch(request)
    check_fault(configs, launcher)
    check_mpirun(launcher, profile.cluster.setup)
    on_gpus = request.gpus > 0
    largest = max(
        check_run(config, request.training, on_gpus=on_gpus, reads_data=wish.reads_data)
        for config in configs
    )
    check_space(configs[0], largest, len(configs))
    faults = []
    if wish.simulate is not None:
        parse(wish.simulate, request.total)
        faults = ["--simulate", wish.simulate]
    margin = NOTICE + int(largest / WRITE_RATE)
    request = replace(request, notice=min(margin, request.seconds // 4))
    arguments = set_arguments(
        [wish.config, *_set(wish.overrides), *faults],
        [_set(overrides(own)) for own in wish.sweep],
    )
    if on_gpus and any(backend_name(config.backend.name) == "auto" for config in configs):
        arguments = [*REQUIRE_GPUS, *arguments]
    outputs = tuple(config.train.output for config in configs)
    submission = new_submission(wish, scheduler, outputs)
    return write_job(scheduler, request, submission, arguments, profile.cluster)


def plan_request(
    scheduler: Scheduler, wish: JobOptions, profile: ClusterProfile, work: JobWorkload
) -> JobRequest:
    """What a job asks for, within the limits of its partition.

    Raises:
        ConfigError: The partition has less.
    """
    if gap := scheduler.find_gap():
        logger.info(gap)
    name, limits = profile.partition(wish.partition)
    limits = scheduler.usable(limits, profile.cluster.options)
    limits = choose_nodes(wish, limits, work)
    request = size_job(wish, profile, name, limits, work)
    check_limits(request, name, limits)
    return replace(request, notice=min(NOTICE, request.seconds // 4))


def new_submission(wish: JobOptions, scheduler: Scheduler, outputs: tuple[str, ...]) -> Submission:
    """The record of a job that is submitted from the working directory."""
    name = job_name(wish.config)
    return Submission(
        name,
        scheduler.NAME,
        wish.config,
        outputs,
        len(wish.sweep),
        str(Path.cwd()),
        str(new_script_path(name)),
        time.time(),
        tuple(wish.arguments),
    )


def write_job(
    scheduler: Scheduler,
    request: JobRequest,
    submission: Submission,
    arguments: Sequence[str],
    cluster: ClusterConfig,
) -> PlannedJob:
    """A job with its script; `arguments` are lines of it, as of `Script`."""
    script = Script(
        submission.script,
        [f"{submission.config!r}, by mpidl submit; the same script continues what has stopped"],
        [f"cd {shlex.quote(submission.folder)} || exit", *cluster.setup],
        arguments,
        cluster.launcher,
        "program.sh" if submission.is_program else "train.sh",
    )
    return PlannedJob(scheduler, request, submission, render(scheduler, request, script))


def _set(texts: Sequence[str]) -> list[str]:
    """Settings as arguments of `mpidl train`."""
    return [word for text in texts for word in ("--set", text)]


def _read_configs(wish: JobOptions) -> list[Config]:
    """The configuration of each task, with its number in place of %a as in the script."""
    if not wish.sweep:
        return [_read_config(wish.config, wish.overrides)]
    found = []
    for task, own in enumerate(wish.sweep):
        texts = [text.replace("%a", str(task)) for text in (*wish.overrides, *overrides(own))]
        found.append(_read_config(wish.config, texts))
    return found


def _read_config(path: str, texts: Sequence[str]) -> Config:
    """A configuration whose inputs are there."""
    config = load_config(path, texts, note=logger.info)
    check_inputs(config, path)
    return config


def submit(plan: PlannedJob, wish: JobOptions) -> list[str]:
    """Submit a job, or the jobs of a chain.

    Returns:
        Their numbers.

    Raises:
        PlatformError: The batch system refuses; nothing is left behind if it refuses the first.
    """
    save_script(plan.submission, plan.text)
    numbers: list[str] = []
    before: list[str] = []
    try:
        for _ in range(wish.chain):
            before = _submit_once(plan, before, wish.after)
            numbers += before
    except PlatformError:
        if not numbers:
            forget(plan.submission)
        raise
    return numbers


def _submit_once(plan: PlannedJob, before: Sequence[str], after: str) -> list[str]:
    """One job; where there are no job arrays, one for each task, after its own one in `before`."""
    scheduler, script = plan.scheduler, plan.submission.script
    tasks = range(plan.submission.tasks)
    groups: list[Sequence[int]] = [[task] for task in tasks] or [()]
    if scheduler.ARRAYS:
        groups = [tasks]
    numbers = []
    for group, previous in zip(groups, before or [after] * len(groups), strict=True):
        task = "" if scheduler.ARRAYS or not group else str(group[0])
        numbers.append(submit_script(scheduler, script, group, previous, task))
    return numbers


def submit_script(
    scheduler: Scheduler,
    script: str,
    tasks: Sequence[int],
    after: str = "",
    task: str = "",
    folder: Path | None = None,
) -> str:
    """Submit a script and note the number of its job, which is returned.

    Args:
        tasks: Numbers of the tasks of an array; none: it is no array.
        after: A job that must have ended before.
        task: The only task that the job is for, if it is for one of several.
        folder: Folder of its log file; None: the working directory.

    Raises:
        PlatformError: The batch system refuses.
    """
    command = scheduler.submit(script, tasks, after)
    output = ask(command, script if scheduler.READS else "", folder, remedy=REFUSED)
    number = scheduler.job_number(output)
    if not number:
        what = f"{command[0]} gives no job number: {output.strip() or 'it says nothing'}"
        raise PlatformError(what, remedy="look for the job with the batch system's own commands")
    add_number(script, number, task)
    return number
