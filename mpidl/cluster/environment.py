"""Checks on the login node in which Python environment or image a job will run."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import mpidl
from mpidl.base.environment import current_image
from mpidl.base.log import logger
from mpidl.cluster.image import ImageFacts
from mpidl.cluster.profile import ClusterConfig
from mpidl.cluster.schedulers import Scheduler
from mpidl.cluster.schedulers.base import INSTALL_OUTSIDE, answer
from mpidl.cluster.shell import (
    JobShell,
    RankProgram,
    find_embedded_container,
    find_launcher_program,
    inspect_job_shell,
    is_complete_command,
    write_container,
    write_setup,
)
from mpidl.errors import ConfigError, PlatformError

SETTING = "cluster.container"
PAGE = "docs/reference/containers.md"
EXAMPLE = 'write a command such as "apptainer exec --nv pytorch.sif", or options of srun'
_IMAGE_FILE = re.compile(r"(?:--[\w-]+=)?([^:=,#~]+\.(?:sif|simg|sqsh|sqfs|toml))")
_MISSING_IMAGE = re.compile(r"(?i)could not open image|image.*(no such file|not found|not known)")


@dataclass(frozen=True)
class JobEnvironment:
    """The environment of a job, as far as the login node can tell.

    Attributes:
        shell: What the job's shell finds; None if it does not finish here.
        python: A description of the ranks' interpreter, for the user; empty if unknown.
        expected_python: The interpreter that the job must have if a line of its setup fails.
        can_enter: Whether this node can run commands in the job's image.
        warnings: Likely mistakes that do not keep the job from starting.
    """

    shell: JobShell | None = None
    python: str = ""
    expected_python: str = ""
    can_enter: bool = False
    warnings: tuple[str, ...] = ()


def check_job_environment(
    scheduler: Scheduler, cluster: ClusterConfig, program: RankProgram = "mpidl"
) -> JobEnvironment:
    """Run a job's setup here, and inspect its image if it has one.

    Raises:
        ConfigError: The job would fail before it starts its ranks.
    """
    if cluster.container:
        _check_container_setting(scheduler, cluster)
    try:
        shell = inspect_job_shell(scheduler, cluster, program)
    except PlatformError as error:
        logger.info(f"the environment and the launcher of the job are not checked: {error.what}")
        return JobEnvironment()
    warnings = []
    if shell.failures:
        warnings.append(_describe_failures(shell))
    if cluster.container:
        return _check_image(shell, warnings)
    if find_embedded_container(cluster.launcher):
        return JobEnvironment(shell, "from the image in cluster.launcher", warnings=(*warnings,))
    if current_image():
        warnings.append(f"jobs start outside this container; if they lack mpidl, {INSTALL_OUTSIDE}")
    expected = shell.python
    if not is_active_python(shell.python):
        warnings.append(
            f"the job's Python is {shell.python or 'missing'}, but the active one is "
            f"{sys.executable}. To use the active one, activate it in cluster.setup (cluster.toml)"
        )
        if "activate" in shell.failures:  # that Python is only what the failure has left
            expected = sys.executable
    return JobEnvironment(shell, shell.python, expected, warnings=(*warnings,))


def is_active_python(path: str) -> bool:
    """Return whether an interpreter belongs to the environment of this process."""
    # The interpreters of different environments are links to the same file.
    return bool(path) and Path(path).parent.resolve() == Path(sys.executable).parent.resolve()


def _describe_failures(shell: JobShell) -> str:
    text = f"cluster.setup fails on this node at {', '.join(shell.failures.splitlines())}"
    before = shell.messages.partition("mpidl: warning:")[0].strip().splitlines()
    return ": ".join([text, *before[-1:]])


def _check_container_setting(scheduler: Scheduler, cluster: ClusterConfig) -> None:
    """Raise ConfigError unless `cluster.container` is a list of words that suits the launcher."""
    container = cluster.container.strip()
    if not container or not is_complete_command(f"words=({container})"):
        what = f"must be the words of one shell command, got {cluster.container!r}"
        raise ConfigError(what, setting=SETTING, remedy=EXAMPLE)
    if container.startswith("-"):
        program = find_launcher_program(cluster.launcher) or scheduler.LAUNCHER
        if Path(program).name != "srun":
            what = "begins with an option of srun, but srun does not start the ranks of this job"
            raise ConfigError(what, setting=SETTING, remedy=EXAMPLE.partition(", or")[0])
        if re.search(r"(^|\s)--(environment|container(-image|-mounts|-name)?)\s", container):
            remedy = "join each option and its value, as in --container-image=pytorch.sqsh"
            raise ConfigError("an option of srun must be one word", setting=SETTING, remedy=remedy)
    elif _IMAGE_FILE.fullmatch(container.split()[0].lstrip("~")):
        what = f"must begin with the command that enters the image, got {container!r}"
        raise ConfigError(what, setting=SETTING, remedy=EXAMPLE)
    if embedded := find_embedded_container(cluster.launcher):
        what = f"cannot be combined with the container in cluster.launcher: {embedded}"
        raise ConfigError(what, setting=SETTING, remedy="remove cluster.launcher")


def _check_image(shell: JobShell, warnings: list[str]) -> JobEnvironment:
    facts = ImageFacts.parse(shell.image)
    _reject_problem(facts)
    if not facts.python:
        logger.info(
            f"the image and the code that runs in it are not checked, since {_explain_skip(shell)}"
        )
        return JobEnvironment(shell, "from the image", warnings=(*warnings,))
    if facts.version != mpidl.__version__:
        warnings.append(
            f"the image has mpidl {facts.version}, but this node has {mpidl.__version__}. "
            "Install the same version in both"
        )
    python = f"{facts.python} in the image"
    return JobEnvironment(shell, python, can_enter=True, warnings=(*warnings,))


def _explain_skip(shell: JobShell) -> str:
    """Return why this node cannot enter an image, or raise ConfigError if no node could."""
    words = shell.container.splitlines() or [""]
    remedy = "correct the image's path, which must be on a file system that all nodes share"
    for match in filter(None, map(_IMAGE_FILE.fullmatch, words)):
        if not Path(match[1]).exists():
            raise ConfigError(f"{match[1]} does not exist", setting=SETTING, remedy=remedy)
    if words[0].startswith("-"):
        return "only srun can enter it"
    if not shell.image:
        return f"{words[0]} is not on this node's PATH after cluster.setup"
    lines = shell.image.splitlines()
    reason = next((line for line in lines if re.search("(?i)fatal|error", line)), lines[-1])
    if _MISSING_IMAGE.search(reason):
        raise ConfigError(f"the image cannot be opened: {reason}", setting=SETTING, remedy=remedy)
    return f"this node cannot enter it ({reason})"


def _reject_problem(facts: ImageFacts) -> None:
    if not facts.problem:
        return
    remedy = f"install mpidl {mpidl.__version__} for the image's Python ({PAGE})"
    if facts.python:
        remedy = "mount it at the same path, as with Apptainer's -B FOLDER"
    raise ConfigError(facts.problem, setting=SETTING, remedy=remedy)


def _write_image_shell(cluster: ClusterConfig, command: str) -> list[str]:
    """Return a command that runs a shell line after the setup, whose output was shown before."""
    prepare = [*write_setup(cluster.setup), *write_container(cluster.container)]
    return ["bash", "-c", "\n".join(["{", *prepare, "} &>/dev/null </dev/null", command])]


def check_image_sees(cluster: ClusterConfig, paths: Sequence[str]) -> None:
    """Raise ConfigError unless the image shares these folders, or their parents, with this node."""
    # check_job_environment has tested the working directory.
    others = [path for path in paths if not Path(path).resolve().is_relative_to(Path.cwd())]
    if others:
        done = answer(_write_image_shell(cluster, f"inspect_image {shlex.join(others)}"))
        _reject_problem(ImageFacts.parse(done.stdout))


def run_in_image(cluster: ClusterConfig, arguments: Sequence[str]) -> int:
    """Run the image's Python, with its output on standard error. Return its exit status."""
    command = f'"${{enter[@]}}" python {shlex.join(arguments)} >&2'
    return subprocess.run(_write_image_shell(cluster, command), check=False).returncode
