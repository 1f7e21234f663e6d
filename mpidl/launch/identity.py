"""The identity of a run: a record beside its checkpoints, of the command that has written them."""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

import msgspec

from mpidl.comm import launcher
from mpidl.errors import UNDECODABLE, ConfigError, as_unicode
from mpidl.files import write_atomically
from mpidl.files.decoding import decode_json
from mpidl.files.outages import (
    ignoring_all_but_outages,
    try_twice,
)
from mpidl.launch.supervisor.notes import JobNotes
from mpidl.log import logger
from mpidl.migrations.stamps import add_version, read_versioned
from mpidl.usercode.execution import find_module
from mpidl.usercode.imports import find_imports

NAME = ".mpidl-run.json"
SEVERAL = ".d"  # replaces the suffix, for a folder with the records of several runs
KEPT = 100  # entries of the checkpoint history
_BACKDATED = 2  # seconds, for file systems with coarse times
_command: RunCommand | None = None  # of this process


class RunCommand(msgspec.Struct, frozen=True):
    """What a job runs.

    Attributes:
        words: The script or module, and its arguments without those for restarts.
        task: The index in a job array, or "".
        code: The checksum of the script, and of each of the user's files that it imports.
    """

    words: tuple[str, ...] = ()
    task: str = ""
    code: dict[str, str] = {}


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


def _hash_code(code: Sequence[str]) -> dict[str, str]:
    checksums = {}
    for path in code:
        with suppress(OSError):
            checksums[as_unicode(path)] = hashlib.sha256(Path(path).read_bytes()).hexdigest()[:16]
    return checksums


def identify_process(words: Sequence[str], code: Sequence[str]) -> RunCommand:
    """Set and return the command of this process, given the paths of its code."""
    global _command
    _command = RunCommand(tuple(map(as_unicode, words)), launcher.array_task(), _hash_code(code))
    return _command


def note_submitted_code(notes: JobNotes, code: Sequence[str]) -> None:
    """Store the checksums of a script's code, for all tasks of the job that is submitted."""
    notes.write("code", msgspec.json.encode(_hash_code(code)).decode())


def report_queued_edits(notes: JobNotes, now: RunCommand) -> None:
    """Warn if the code was edited while its job waited in the queue."""
    text = JobNotes(notes.prefix.removesuffix(f".{now.task}")).read("code")
    with suppress(*UNDECODABLE):
        if edited := _list_edits(decode_json(text or "", dict[str, str]), now.code):
            logger.warning(f"the job runs code that was edited after its submission: {edited}")


def _list_edits(before: dict[str, str], now: dict[str, str]) -> str:
    return ", ".join(path for path in now if before.get(path, now[path]) != now[path])


def _current_command() -> RunCommand:
    if _command is not None:
        return _command
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    if script is None:  # a notebook, whose arguments differ each time
        return identify_process((), ())
    return identify_process(sys.argv, find_script_code(script, is_module=False))


def report_changes(before: RunCommand, now: RunCommand) -> None:
    """Warn if a run continues with another command, in another array task, or with edited code."""
    if not (before.words and now.words):
        return
    if not is_same_command(before, now):
        _warn_of(f"the command was '{shlex.join(before.words)}', and is '{shlex.join(now.words)}'")
    if before.task and now.task and before.task != now.task:
        _warn_of(f"it was task {before.task} of a job array, and is task {now.task}")
    if edited := _list_edits(before.code, now.code):
        _warn_of(f"edited code in {edited}")


def is_same_command(first: RunCommand, second: RunCommand) -> bool:
    """Return whether two jobs run a script of the same name with the same arguments."""
    return _normalize(first) == _normalize(second)


def adds_arguments(before: RunCommand, now: RunCommand) -> bool:
    """Return whether a script has got new arguments, and none of its earlier values has changed."""
    earlier, later = (_list_values(_normalize(command)) for command in (before, now))
    shared = earlier.keys() & later.keys()
    return len(later) > len(shared) and all(earlier[key] == later[key] for key in shared)


def _list_values(words: Sequence[str]) -> dict[tuple[str, int], str]:
    """Return each word of a command by the option that it follows, and its position after that.

    Both `--lr 1` and `--lr=1` give {("--lr", 0): "", ("--lr", 1): "1"}. Hydra's `lr=1` counts too.
    """
    values = {}
    option, position = "", 0
    for word in words:
        name, separator, value = word.partition("=")
        if separator or re.match(r"--?[^\W\d]", word):
            option, position = name, 0
            values[option, position] = ""
            if not separator:
                continue
        position += 1
        values[option, position] = value if separator else word
    return values


def _normalize(command: RunCommand) -> list[str]:
    return [*(Path(script).stem for script in command.words[:1]), *command.words[1:]]


@cache
def _warn_of(change: str) -> None:
    logger.warning(f"the run continues with a change: {change}")


def require_same_task(before: RunCommand, now: RunCommand, place: Path) -> None:
    """Raise ConfigError if a task of a sweep would train on the checkpoints of another task.

    In a user's own job array, tasks with equal arguments may be meant to continue each other.
    """
    is_sweep = not is_same_command(before, now) or bool(JobNotes.of_this_job().prefix)
    if is_sweep and before.task and now.task and before.task != now.task:
        raise ConfigError(
            f"task {now.task} of this job array cannot use the checkpoints of task {before.task} "
            f"({shlex.join(before.words)})",
            file=place,
            remedy="give each task its own folder: mpidl submit replaces %a in the script's "
            "arguments by the task's index",
        )


def check_identity(folder: Path, *, will_train: bool) -> None:
    """Compare this process with the record of a checkpoint folder. Call it on one rank.

    Raises:
        ConfigError: The process will train, and the folder belongs to another task of a sweep.
    """
    before = read_run_record(folder / NAME).command
    if will_train:
        require_same_task(before, _current_command(), folder)
        JobNotes.of_this_job().write("resumes", str(folder.absolute()))
    report_changes(before, _current_command())


def record_checkpoint(path: Path, step: int) -> None:
    """Add a complete checkpoint to the record of its folder. Call it on one rank."""
    record = path.with_name(NAME)
    name = os.path.normpath(path.absolute())
    history = [saved for saved in read_run_record(record).checkpoints if saved.path != name]
    history.append(SavedFile(name, step, history[-1].number + 1 if history else 1))
    write_run_record(record, RunRecord(_current_command(), tuple(history)))
    with suppress(OSError):
        path.chmod(path.stat().st_mode)  # its ctime, too, must not be older than the record's
