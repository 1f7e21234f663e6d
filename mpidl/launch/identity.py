"""The identity of a run: a record beside its checkpoints, of the command that has written them."""

from __future__ import annotations

import hashlib
import os
import shlex
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

import msgspec

from mpidl.base.environment import ACCEPT_RESTART, RESUME, job_id, restart_count
from mpidl.base.files import write_atomically
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.masking import hide_secrets
from mpidl.base.files.outages import (
    ignoring_all_but_outages,
    try_twice,
)
from mpidl.base.log import logger
from mpidl.base.usercode.execution import find_module
from mpidl.base.usercode.imports import find_imports
from mpidl.comm import launcher
from mpidl.errors import UNDECODABLE, ConfigError, as_unicode
from mpidl.launch.settings import ScriptLaunch
from mpidl.launch.supervisor.notes import JobNotes
from mpidl.migrations.stamps import add_version, read_versioned

NAME = ".mpidl-run.json"
SEVERAL = ".d"  # replaces the suffix, for a folder with the records of several runs
KEPT = 100  # entries of the checkpoint history
Sources = dict[str, bytes]  # the content of source files, by path
_BACKDATED = 2  # seconds, for file systems with coarse times
_RESUME_OPTION = "give mpidl --resume"
_command: RunCommand | None = None  # of this process
_launch: ScriptLaunch | None = None  # if `mpidl launch` has started this process
_recorded: set[str] = set()  # the folders to which this process has saved


class JobStart(msgspec.Struct, frozen=True):
    """Identifies one start of a job, so that a restart can be told from a new command.

    Attributes:
        supervisor: A name that all attempts of a submitted job, or of one launcher, share.
        job: The scheduler's id of the job.
        allocation: A text that changes when the scheduler starts that job again; "" if unknown.
    """

    supervisor: str = ""
    job: str = ""
    allocation: str = ""


class RunCommand(msgspec.Struct, frozen=True):
    """What a job runs.

    Attributes:
        words: The script or module, and its arguments without those for restarts. Secrets are
            replaced by hashes.
        task: The index in a job array, or "".
        code: The checksum of the script, and of each of the user's files that it imports.
        start: The job that runs it, if that is recorded.
    """

    words: tuple[str, ...] = ()
    task: str = ""
    code: dict[str, str] = {}
    start: JobStart | None = None

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "words", hide_secrets(self.words))


class SavedFile(msgspec.Struct, frozen=True):
    """A checkpoint of a run.

    Attributes:
        step: Number of optimizer steps before it, if known.
        number: One more than the number of the checkpoint that the training has continued from.
        has_optimizer: See `holds_optimizer`.
    """

    path: str
    step: int = 0
    number: int = 0
    has_optimizer: bool | None = None


class RunRecord(msgspec.Struct, frozen=True):
    """The command that has last written to a run, and the run's checkpoints, oldest first.

    Attributes:
        place: The `hash_name` of the record's real path, which differs in a copy of the folder.
        lock: If each run has its own folders, the lock that this run's jobs hold.
        folders: The folders to which it has written checkpoints.
    """

    command: RunCommand = RunCommand()
    checkpoints: tuple[SavedFile, ...] = ()
    place: str = ""
    lock: str = ""
    folders: tuple[str, ...] = ()


def hash_name(name: str) -> str:
    """Return a short checksum of a path."""
    return hashlib.sha256(os.fsencode(name)).hexdigest()[:16]


def read_run_record(path: Path) -> RunRecord:
    """Return a record with the absolute paths of its remaining checkpoints, or an empty one."""
    with ignoring_all_but_outages(OSError, ValueError, *UNDECODABLE):
        record = decode_json(try_twice(lambda: read_versioned(path)), RunRecord)
        existing = tuple(
            msgspec.structs.replace(saved, path=os.path.normpath(file))
            for saved in record.checkpoints
            if (file := path.absolute().parent / saved.path).exists()
        )
        command = record.command
        if record.place not in ("", hash_name(os.path.realpath(path))):
            command = msgspec.structs.replace(command, task="")  # a copy belongs to no task
        folders = (os.path.normpath(path.absolute().parent / name) for name in record.folders)
        if existing or record.lock:
            return RunRecord(command, existing, lock=record.lock, folders=tuple(folders))
    return RunRecord()


def write_run_record(path: Path, record: RunRecord) -> None:
    """Store a record with relative paths, so that it can be moved along with the checkpoints."""

    def relative(name: str) -> str:
        return as_unicode(os.path.relpath(name, path.parent))

    checkpoints = record.checkpoints[-KEPT:]
    stored = msgspec.structs.replace(
        record,
        checkpoints=tuple(msgspec.structs.replace(s, path=relative(s.path)) for s in checkpoints),
        folders=tuple(map(relative, record.folders)),
        place=hash_name(os.path.realpath(path)),
    )
    visible = path.parent if record.lock else path
    with suppress(OSError):
        if record.lock:
            visible.mkdir(exist_ok=True)
        with write_atomically(path, durable=False) as partial:
            partial.write_bytes(msgspec.json.encode(add_version(stored)))
        # A script may take the newest entry of this folder for its checkpoint or its latest run.
        for saved in checkpoints[-1:]:
            entry = visible.parent / Path(os.path.relpath(saved.path, visible.parent)).parts[0]
            os.utime(visible, (time.time(), entry.stat().st_mtime - _BACKDATED))


def find_script_code(script: str, *, is_module: bool) -> tuple[str, ...]:
    """Return the paths of a script and its local imports, relative if they are below here."""
    module = script if is_module else ""
    entry: Path | None = Path(script)
    here = Path.cwd()
    if is_module:
        sys.path.insert(0, str(here))
        try:
            module += ".__main__" * bool(find_module(f"{module}.__main__", False))
            entry = find_module(module, False)
        finally:
            sys.path.remove(str(here))
    if entry is None or not entry.is_file():
        return ()
    imports = (file.path.absolute() for file in find_imports(entry.read_bytes(), entry, module))
    paths = (entry.absolute(), *imports)
    return tuple(str(p.relative_to(here) if p.is_relative_to(here) else p) for p in paths)


def read_sources(code: Sequence[str]) -> Sources:
    """Return the content of each file that can be read."""
    sources = {}
    for path in code:
        with suppress(OSError):
            sources[as_unicode(path)] = Path(path).read_bytes()
    return sources


def hash_code(sources: Sources) -> dict[str, str]:
    """Return the checksum of each file."""
    return {path: hashlib.sha256(content).hexdigest()[:16] for path, content in sources.items()}


def identify_process(
    words: Sequence[str], code: Sources, launch: ScriptLaunch | None = None
) -> RunCommand:
    """Set and return the command of this process."""
    global _command, _launch
    supervisor = JobNotes.of_this_job().prefix
    if launch is not None:
        supervisor = launch.notes or launch.job_name.partition("-")[0]
    start = JobStart(supervisor and hash_name(supervisor), job_id(), _identify_allocation())
    task = launcher.array_task()
    _command = RunCommand(tuple(map(as_unicode, words)), task, hash_code(code), start)
    _launch = launch
    return _command


def _identify_allocation() -> str:
    if "SLURM_JOB_ID" in os.environ:
        return str(restart_count())
    # PBS and LSF count no restarts, but they write the list of hosts for each start.
    for name in filter(None, map(os.environ.get, ("PBS_NODEFILE", "LSB_DJOB_HOSTFILE"))):
        with suppress(OSError):
            return str(Path(name).stat().st_mtime_ns)
    return ""


def is_restart(before: RunCommand, now: RunCommand) -> bool:
    """Return whether a job starts again. A later command within one allocation is no restart."""
    earlier, later = before.start, now.start
    if earlier is None or later is None:  # a record without `start`
        return bool(before.words) and restart_count() > 0
    if later.supervisor and later.supervisor == earlier.supervisor:
        return True
    is_same_job = bool(later.job) and (later.job, now.task) == (earlier.job, before.task)
    return is_same_job and (later.allocation != earlier.allocation or not later.allocation)


def _list_edits(before: dict[str, str], now: dict[str, str]) -> str:
    return ", ".join(path for path in now if before.get(path, now[path]) != now[path])


def _current_command() -> RunCommand:
    if _command is not None:
        return _command
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    if script is None:  # a notebook, whose arguments differ each time
        return identify_process((), {})
    return identify_process(sys.argv, read_sources(find_script_code(script, is_module=False)))


def list_changes(before: RunCommand, now: RunCommand) -> list[str]:
    """Describe how the arguments and the code differ between two commands."""
    changes = []
    if before.words and now.words:
        if not is_same_command(before, now):
            earlier, later = shlex.join(before.words), shlex.join(now.words)
            changes.append(f"the command was '{earlier}', and is '{later}'")
        if edited := _list_edits(before.code, now.code):
            changes.append(f"edited code in {edited}")
    return changes


def report_changes(before: RunCommand, now: RunCommand) -> None:
    """Warn if a run continues with another command, or with edited code."""
    for change in list_changes(before, now):
        _warn_of(change)


def require_same_experiment(
    before: RunCommand, now: RunCommand, place: Path, start_over: str, resume: str = _RESUME_OPTION
) -> None:
    """Raise ConfigError if other arguments or code would continue a run, except in a restart.

    Args:
        start_over: The remedy for a new experiment.
        resume: The remedy for a longer run.
    """
    if (changes := list_changes(before, now)) and not is_restart(before, now):
        raise ConfigError(
            f"may belong to another experiment: {'; '.join(changes)}",
            file=place,
            remedy=f"{resume} to continue that run. To start over, {start_over}",
        )


def is_same_command(first: RunCommand, second: RunCommand) -> bool:
    """Return whether two jobs run a script of the same name with the same arguments."""
    return _normalize(first) == _normalize(second)


def _normalize(command: RunCommand) -> list[str]:
    return [*(Path(script).stem for script in command.words[:1]), *command.words[1:]]


@cache
def _warn_of(change: str) -> None:
    logger.warning(f"the run continues with a change: {change}")


def require_same_task(before: RunCommand, now: RunCommand, place: Path) -> None:
    """Raise ConfigError if a task of a job array would train on the checkpoints of another task."""
    if before.task and now.task and before.task != now.task:
        remedy = (
            "give each task its own folder: mpidl submit replaces %a in the script's arguments by "
            "the task's index"
        )
        if not JobNotes.of_this_job().prefix:
            remedy += f". If the tasks continue each other, export MPIDL_TASK={before.task} in all"
        raise ConfigError(
            f"task {now.task} of this job array cannot use the checkpoints of task {before.task} "
            f"({shlex.join(before.words)})",
            file=place,
            remedy=remedy,
        )


def check_identity(folder: Path, *, will_train: bool, accepts: bool = False) -> None:
    """Compare this process with the record of a checkpoint folder. Call it on one rank.

    Raises:
        ConfigError: The process will train, and the folder belongs to another task of a job array,
            or, unless it `accepts` that, to a command with other arguments.
    """
    before = read_run_record(folder / NAME).command
    now = _current_command()
    if will_train:
        require_same_task(before, now, folder)
        is_accepted = "1" in (RESUME.value, ACCEPT_RESTART.value) or (_launch and _launch.resume)
        # Early releases did not record the start, so a restart could be taken for a new command.
        is_unknown = before.start is None and _launch is None
        if not (accepts or is_accepted or is_unknown or is_same_command(before, now)):
            resume = f"set {RESUME.name}=1" if _launch is None else _RESUME_OPTION
            start_over = "delete this folder or choose another"
            require_same_experiment(before, now, folder, start_over, resume)
        JobNotes.of_this_job().write("resumes", str(folder.absolute()))
    report_changes(before, now)


def is_folder_restart(folder: Path) -> bool:
    """Return whether an earlier start of this job has written the checkpoints of a folder."""
    if os.path.realpath(folder) in _recorded:
        return False
    return is_restart(read_run_record(folder / NAME).command, _current_command())


def is_script_changed(folder: Path) -> bool:
    """Return whether the checkpoints of a folder were written with other code or arguments."""
    return bool(list_changes(read_run_record(folder / NAME).command, _current_command()))


def record_checkpoint(path: Path, step: int) -> None:
    """Add a complete checkpoint to the record of its folder. Call it on one rank."""
    record = path.with_name(NAME)
    _recorded.add(os.path.realpath(path.parent))
    name = os.path.normpath(path.absolute())
    history = [saved for saved in read_run_record(record).checkpoints if saved.path != name]
    history.append(SavedFile(name, step, history[-1].number + 1 if history else 1))
    write_run_record(record, RunRecord(_current_command(), tuple(history)))
    with suppress(OSError):
        path.chmod(path.stat().st_mode)  # its ctime, too, must not be older than the record's
