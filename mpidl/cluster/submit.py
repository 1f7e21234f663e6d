"""Validates a run, generates its job script and submits it."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from msgspec import structs

from mpidl.backend.select import backend_name
from mpidl.base.environment import BACKEND
from mpidl.base.files import read_toml
from mpidl.base.files.masking import hide_secrets
from mpidl.base.files.paths import expand_settings
from mpidl.base.log import logger
from mpidl.cluster.checks import (
    check_fault,
    check_gpus,
    check_limits,
    check_run,
    check_space,
    lacks_package,
)
from mpidl.cluster.environment import JobEnvironment, check_image_sees
from mpidl.cluster.launching import check_job_launcher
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
from mpidl.cluster.schedulers.base import NoAnswerError
from mpidl.cluster.script import JobKind, Script, rank_program, render, set_arguments
from mpidl.cluster.sizing import JobOptions, JobWorkload, choose_nodes, overrides, size_job
from mpidl.comm.fault.injection import parse
from mpidl.config import Config, load_config
from mpidl.config.features import RunFeatures
from mpidl.config.inputs import EXPANDED
from mpidl.config.load import build_config, check_inputs, override
from mpidl.errors import ConfigError, MpidlError, PlatformError
from mpidl.launch.identity import read_sources
from mpidl.launch.originals import StoredCode, store_code
from mpidl.launch.settings import RUNS
from mpidl.launch.supervisor.notes import JobNotes
from mpidl.storage.settings import check_job_lifetime, site_security

STATE = ".jobs"  # in the run directory, since the nodes may be unable to write to the home
NOTICE = 120  # seconds before the time limit in which the run saves
WRITE_RATE = 100e6  # bytes/s of a checkpoint, at least
LOOKUP_PAUSES = (0, 2, 8, 15)  # seconds before each look for a job whose submission had no answer
OUTLINE_SECTIONS = ("train", "backend", "fault", "security")
REFUSED = "correct what it names; 'mpidl submit ... --dry-run' shows the script"
# A variable, not a setting: checkpoints store the settings, and must stay usable on CPUs.
REQUIRE_GPUS = (
    "# The job requests GPUs: fail instead of computing on CPUs, unless the run selects 'numpy'.",
    f'[ "${{{BACKEND.name}:-auto}}" != auto ] || export {BACKEND.name}=cupy',
)


@dataclass(frozen=True)
class JobDraft:
    """The result of the checks that need a job's own packages, and so may run in its image.

    Attributes:
        arguments: Shell lines that set the arguments of the ranks' command.
        outputs: The output folder of a run, or of each of its tasks.
        run_dir: The --run-dir of a Python script.
        code: The paths of a Python script and of the user's files that it imports.
        results: Further paths that the job writes to.
    """

    kind: JobKind
    request: JobRequest
    arguments: list[str]
    outputs: tuple[str, ...] = ()
    run_dir: str = ""
    code: tuple[str, ...] = ()
    results: tuple[str, ...] = ()


@dataclass(frozen=True)
class PlannedJob:
    """A validated job that is ready to submit.

    Attributes:
        text: Script of the job.
        launcher: Name of the program that starts the ranks; empty if unknown.
        code: The paths of a Python script and of the user's files that it imports.
    """

    scheduler: Scheduler
    request: JobRequest
    submission: Submission
    text: str
    launcher: str = ""
    code: tuple[str, ...] = ()


def draft_run(wish: JobOptions, profile: ClusterProfile) -> JobDraft:
    """Validate a run and size its job.

    Raises:
        MpidlError: The job could not start, or would end at once.
    """
    if wish.arguments:
        remedy = f"--set changes a value, as in --set train.epochs=5 (not {wish.arguments[0]})"
        raise ConfigError(
            "only Python scripts take arguments after '--', but this is a TOML file", remedy=remedy
        )
    scheduler = find_scheduler(profile.cluster.scheduler)
    configs, work = _read_work(wish)
    request = plan_request(scheduler, wish, profile, work, configs)
    check_fault(configs)
    for config in configs:
        features = RunFeatures(config)
        features.check(features.foresee_encryption(request.total, request.all_nodes))
    on_gpus = request.gpus > 0 and work.can_use(request.gpu_vendor)
    runs = [*map(_in_task_folder, range(len(configs)), configs)] if wish.sweep else configs
    largest = 0
    if wish.has_software:
        on_gpus = check_gpus(request, configs)
        largest = max(
            check_run(config, request.training, on_gpus=on_gpus, reads_data=wish.reads_data)
            for config in runs
        )
    check_space(configs[0], largest, len(configs))
    faults = []
    if wish.simulate is not None:
        parse(wish.simulate, request.total)
        faults = ["--simulate", wish.simulate]
    margin = NOTICE + int(largest / WRITE_RATE)
    request = replace(request, notice=wish.notice or min(margin, request.seconds // 4))
    arguments = set_arguments(
        [wish.config, *_set(wish.overrides), *faults],
        [_set(overrides(task)) for task in wish.sweep],
    )
    if on_gpus and any(backend_name(config.backend.name) == "auto" for config in configs):
        arguments = [*REQUIRE_GPUS, *arguments]
    outputs = tuple(config.train.output for config in configs)
    return JobDraft("train", request, arguments, outputs)


def plan_request(
    scheduler: Scheduler,
    wish: JobOptions,
    profile: ClusterProfile,
    work: JobWorkload,
    configs: Sequence[Config] = (),
) -> JobRequest:
    """Return a job's resource request, checked against its partition's limits.

    Args:
        configs: The configurations of a training job, which may name its certificate.

    Raises:
        ConfigError: The request exceeds the limits.
    """
    name, limits = profile.partition(wish.partition)
    limits = scheduler.usable(limits, profile.cluster.options)
    limits = choose_nodes(wish, limits, work)
    request = size_job(wish, profile, name, limits, work)
    check_limits(request, name, limits)
    site = site_security()
    for security in [config.security.within(site) for config in configs] or [site]:
        check_job_lifetime(security, request.total, request.all_nodes, request.seconds * wish.chain)
    if wish.notice > request.seconds // 2:
        what = f"must be at most half of the time limit ({request.seconds} s), got {wish.notice}"
        raise ConfigError(what, option="--notice", remedy="lower it, or raise --time")
    return replace(request, notice=wish.notice or min(NOTICE, request.seconds // 4))


def new_submission(
    wish: JobOptions, scheduler: Scheduler, outputs: tuple[str, ...], run_dir: str = ""
) -> Submission:
    """Create the record of a job that is submitted from the working directory."""
    name = job_name(wish.config)
    parent = "" if wish.sweep else scheduler.parent_task()
    script = new_script_path(f"{name}-task-{parent}" if parent else name)
    if parent:  # the other tasks may submit the same command
        outputs = tuple(f"{_with_index(output, parent, wish)}/task-{parent}" for output in outputs)
        run_dir = run_dir.replace("%a", parent)
    run = outputs[0] if outputs else run_dir or f"{RUNS}/{script.stem}"
    if wish.sweep:  # programs expect only the folders of tasks in the folder of a sweep
        run += "/task-0"
    return Submission(
        name,
        scheduler.NAME,
        wish.config,
        outputs,
        len(wish.sweep),
        str(Path.cwd()),
        str(script),
        time.time(),
        hide_secrets(wish.arguments),
        str(Path(run, STATE, script.name).absolute()),
    )


def _with_index(output: str, index: str, wish: JobOptions) -> str:
    """Replace %a in an output folder that is from --set, as the job script does."""
    if any(output in assignment for assignment in wish.overrides):
        return output.replace("%a", index)
    return output


def write_job(
    wish: JobOptions, cluster: ClusterConfig, environment: JobEnvironment, draft: JobDraft
) -> PlannedJob:
    """Check that the job can start its ranks, and generate its script.

    Raises:
        ConfigError: The launcher or the image does not suit the job.
    """
    scheduler = find_scheduler(cluster.scheduler)
    if gap := scheduler.find_gap():
        logger.info(gap)
    program = rank_program(draft.kind)
    launcher = check_job_launcher(scheduler, cluster, environment, draft.request, program)
    submission = new_submission(wish, scheduler, draft.outputs, draft.run_dir)
    if environment.can_enter:
        check_image_sees(cluster, [submission.state, *{*draft.outputs, *draft.results}])
    request = replace(draft.request, given=tuple(wish.given))
    scheduler.warn_of_overrides(request)
    prologue = [f"cd {shlex.quote(submission.folder)} || exit"]
    if not wish.sweep and (parent := scheduler.parent_task()):
        prologue.append(f"parent_task={parent}; export MPIDL_TASK={parent}")
    script = Script(
        submission.script,
        [f"{submission.config!r}, by mpidl submit; the same script continues what has stopped"],
        cluster.setup,
        draft.arguments,
        cluster.launcher,
        draft.kind,
        sys.executable,
        shlex.quote(submission.state),
        container=cluster.container,
        expected_python=environment.expected_python,
        prologue=prologue,
    )
    text = render(scheduler, request, script)
    return PlannedJob(scheduler, request, submission, text, launcher, draft.code)


def _in_task_folder(task: int, config: Config) -> Config:
    """Return a configuration with the output folder that the job script gives a task."""
    output = str(Path(config.train.output, f"task-{task}"))
    return structs.replace(config, train=structs.replace(config.train, output=output))


def _set(texts: Sequence[str]) -> list[str]:
    """Convert "key=value" strings to `--set` arguments."""
    return [word for text in texts for word in ("--set", text)]


def _read_work(wish: JobOptions) -> tuple[list[Config], JobWorkload]:
    """Return each task's configuration, and the properties that size the job."""
    try:
        configs = _read_configs(wish, _read_config)
        return configs, JobWorkload.of(configs[0])
    except MpidlError as error:
        # Loading a configuration imports the user's code, which may exist only in the image.
        if wish.has_software or not (lacks_package(error) or error.setting == "model.weights"):
            raise
    configs = _read_configs(wish, _read_outline)
    return configs, replace(JobWorkload.of(configs[0]), is_module=None)


def _read_outline(wish: JobOptions, assignments: Sequence[str]) -> Config:
    """Load only the settings that the batch script depends on, none of which names code."""
    tree = read_toml(Path(wish.config))
    for assignment in assignments:
        override(tree, assignment)
    outline = {name: tree[name] for name in OUTLINE_SECTIONS if name in tree}
    if isinstance(train := outline.get("train"), dict):
        outline["train"] = {key: train[key] for key in ("output", "global_batch") if key in train}
    outline["data"] = {"train": "."}  # required, but never opened
    return build_config(expand_settings(outline, EXPANDED), wish.config)


def _read_configs(
    wish: JobOptions, read: Callable[[JobOptions, Sequence[str]], Config]
) -> list[Config]:
    """Load each task's configuration, replacing %a with its index as the job script does."""
    if not wish.sweep:
        return [read(wish, wish.overrides)]
    configs = []
    for task, settings in enumerate(wish.sweep):
        assignments = [
            text.replace("%a", str(task)) for text in (*wish.overrides, *overrides(settings))
        ]
        configs.append(read(wish, assignments))
    return configs


def _read_config(wish: JobOptions, texts: Sequence[str]) -> Config:
    """Load a configuration and check that its inputs exist."""
    config = load_config(wish.config, texts, note=logger.info)
    if wish.has_software:
        check_inputs(config, wish.config)
    return config


def submit(plan: PlannedJob, wish: JobOptions) -> list[str]:
    """Submit a job or a chain of jobs, and return their IDs.

    Raises:
        PlatformError: The scheduler rejects a job. If it rejects the first, the record is deleted.
    """
    save_script(plan.submission, plan.text)
    if plan.code:
        notes = plan.submission.notes("")
        notes.create_folder()
        store_code(notes.path("code"), StoredCode(read_sources(plan.code)))
    numbers: list[str] = []
    before: list[str] = []
    try:
        for _ in range(wish.chain):
            before = _submit_once(plan, before, wish.after)
            numbers += before
    except PlatformError:
        if not (plan.submission.numbers() or plan.submission.is_unconfirmed):
            forget(plan.submission)
        raise
    return numbers


def _submit_once(plan: PlannedJob, before: Sequence[str], after: str) -> list[str]:
    """Submit the next job of a dependency chain, or one job per task if arrays are unsupported."""
    scheduler = plan.scheduler
    tasks = range(plan.submission.tasks)
    groups: list[Sequence[int]] = [[task] for task in tasks] or [()]
    if scheduler.ARRAYS:
        groups = [tasks]
    numbers = []
    for group, previous in zip(groups, before or [after] * len(groups), strict=True):
        task = "" if scheduler.ARRAYS or not group else str(group[0])
        numbers.append(submit_script(scheduler, plan.submission, group, previous, task))
    return numbers


def submit_script(
    scheduler: Scheduler,
    submission: Submission,
    tasks: Sequence[int],
    after: str = "",
    task: str = "",
    folder: Path | None = None,
) -> str:
    """Submit a script, record the job ID and return it.

    Args:
        tasks: Array indices; empty if the job is not an array.
        after: ID of a job that must end first.
        task: Array index to record, if the job covers only one of several tasks.
        folder: Folder for the log file; None for the working directory.

    Raises:
        NoAnswerError: It is unknown whether the job exists. Later commands look for it.
        PlatformError: The scheduler rejects the job.
    """
    notes = JobNotes(submission.script)
    was_unconfirmed = notes.read("unconfirmed") is not None
    notes.write("unconfirmed")  # first, since the user may interrupt a slow request
    try:
        output = scheduler.send(submission.script, tasks, after, folder, remedy=REFUSED)
    except NoAnswerError as error:
        number = _await_job(scheduler, submission, error)
    except PlatformError:
        if not was_unconfirmed:
            notes.remove("unconfirmed")
        raise
    else:
        number = scheduler.job_number(output)
        if not number:
            what = f"{scheduler.COMMAND} gives no job number: {output.strip() or 'it says nothing'}"
            raise PlatformError(
                what, remedy="look for the job with the batch system's own commands"
            )
        add_number(submission.script, number, task)
    if not was_unconfirmed:
        notes.remove("unconfirmed")
    return number


def _await_job(scheduler: Scheduler, submission: Submission, error: NoAnswerError) -> str:
    """Return the job of an unanswered request. It may still succeed, so it is not repeated."""
    logger.notice(f"{error.what}; looking for the job")
    for pause in LOOKUP_PAUSES:
        time.sleep(pause)
        with suppress(PlatformError):
            if jobs := submission.adopt_jobs(scheduler):
                return jobs[-1]
    remedy = "the job may still appear; if it is not in the queue later, repeat this command"
    raise error.replace(remedy=remedy)
