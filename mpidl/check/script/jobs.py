"""Runs the user's command under `mpidl launch` in scratch directories, and collects its records."""

from __future__ import annotations

import glob
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import msgspec

import mpidl
from mpidl.base.environment import COMMIT_STEPS, SAVED, TRIAL, outside_job
from mpidl.base.log import logger
from mpidl.check.script.mirror import build_mirror, hide_files, name_family
from mpidl.check.script.records import (
    AnyRecord,
    RandomDraw,
    RandomPlan,
    ScriptStep,
    TrialEvent,
    TrialPlan,
    read_new_records,
)
from mpidl.errors import ConfigError
from mpidl.launch.checkpoints import choose_newest, fill_arguments
from mpidl.launch.ending import REDACTED, read_ending
from mpidl.launch.files.patterns import find_files

PLACEHOLDER = "{scratch}"
GRACE_SECONDS = 20.0  # for the other ranks to reach the last step, and for the launcher to exit
# With the variables of the user's job, Lightning would requeue it, and trackers would append to it.
_OMITTED = (
    *("SLURM_", "PBS_", "LSB_", "FLUX_", "PET_", SAVED.name),
    *("MLFLOW_", "WANDB_RUN_ID", "COMET_EXPERIMENT_KEY"),
)
_OFFLINE = {
    **dict.fromkeys(("WANDB_MODE", "COMET_MODE", "NEPTUNE_MODE", "SWANLAB_MODE"), "offline"),
    "COMET_START_ONLINE": "0",
    "CLEARML_OFFLINE_MODE": "1",
}
_FOLDERS = (
    *("WANDB_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR", "WANDB_CACHE_DIR"),
    *("COMET_OFFLINE_DIRECTORY", "CLEARML_CACHE_DIR", "TMPDIR"),
)
# A variable may name a general directory, as HF_HOME=$SCRATCH or MPLCONFIGDIR=/tmp does. Caches
# that are cheap to fill are therefore moved, and of the others only these parts may be written.
_MOVED_CACHES = ("TRITON_CACHE_DIR", "CUPY_CACHE_DIR", "NUMBA_CACHE_DIR", "MPLCONFIGDIR")
_CACHE_PARTS = {
    "XDG_CACHE_HOME": ("torch", "torch_extensions", "huggingface", "matplotlib", "fontconfig"),
    "HF_HOME": ("hub", "datasets", "modules", "xet", "assets", "metrics", "evaluate"),
    "TORCH_HOME": ("hub",),
    **dict.fromkeys(("HF_HUB_CACHE", "HF_DATASETS_CACHE"), ("",)),
    **dict.fromkeys(("TORCH_EXTENSIONS_DIR", "PYTHONPYCACHEPREFIX"), ("",)),
}
_CACHES = ("~/.cache", "~/.triton", "~/.nv", "~/.cupy", "~/.config/matplotlib", "/proc")
# The site's own `sitecustomize`, which this one hides, runs first: the import hooks of the trial
# must precede those that it installs.
_STARTUP = """\
import importlib.machinery, importlib.util, os, sys
sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
try:
    if spec := importlib.machinery.PathFinder.find_spec("sitecustomize"):
        sys.modules["sitecustomize"] = module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
finally:
    sys.path.append({package!r})
    from mpidl.check.script.startup import enter_trial
    sys.path.pop()
    enter_trial()
"""


@dataclass(frozen=True)
class ScriptCommand:
    """The user's command, and the options of its check.

    Attributes:
        words: The script, or "-m" and a module, followed by the arguments.
        checkpoints: Glob patterns of the checkpoint files; empty to recognize them by type.
        restart_args: The additional arguments of a restart.
        timeout: Seconds without a step after which a job counts as hanging.
        is_strict: An equivalent restart fails.
    """

    words: tuple[str, ...]
    ranks: int
    steps: int
    checkpoints: tuple[str, ...] = ()
    restart_args: str = ""
    timeout: float = 300.0
    is_strict: bool = False


@dataclass
class JobRecords:
    """What one job has recorded.

    Attributes:
        steps: The steps of each rank.
        events: Their paths are relative to the working directory, except that of a blocked write.
        checkpoints: The files of the checkpoints, by the number of steps before them.
        is_killed: The check has killed the job at its last step.
        status: The exit status of the launcher.
        failure: The job's error message, unless it exited with status 0 or was killed.
        restart_args: The additional arguments with which the job was restarted.
    """

    steps: dict[int, list[ScriptStep]] = field(default_factory=dict)
    draws: list[RandomDraw] = field(default_factory=list)
    events: list[TrialEvent] = field(default_factory=list)
    checkpoints: dict[int, list[str]] = field(default_factory=dict)
    is_killed: bool = False
    status: int = 0
    failure: str = ""
    restart_args: str = ""

    @property
    def root(self) -> list[ScriptStep]:
        """Return the steps of rank 0."""
        return self.steps.get(0, [])

    def add(self, record: AnyRecord) -> None:
        """Store a record."""
        if isinstance(record, ScriptStep):
            self.steps.setdefault(record.rank, []).append(record)
        elif isinstance(record, RandomDraw):
            self.draws.append(record)
        else:
            self.events.append(record)

    def select(self, *actions: str) -> list[TrialEvent]:
        """Return the events of these kinds."""
        return [event for event in self.events if event.action in actions]


class ScriptTrial:
    """A scratch directory in which the command runs once, and may be restarted.

    Args:
        folder: A directory that does not exist yet.
        temporary: A directory with a short path, since programs create sockets in TMPDIR.
        hidden: Glob patterns of the user's files that the command must not see.
    """

    def __init__(
        self, command: ScriptCommand, folder: Path, temporary: Path, hidden: Sequence[str]
    ) -> None:
        self._command, self._folder, self._temporary = command, folder, temporary
        self._mirror, self._jobs = folder / "files", 0
        (folder / "startup").mkdir(parents=True)
        (temporary / folder.name).mkdir()
        startup = _STARTUP.format(package=str(Path(mpidl.__file__).parents[1]))
        (folder / "startup" / "sitecustomize.py").write_text(startup)
        self._work = build_mirror(Path.cwd(), self._mirror)
        patterns = [self._relative(self._fill(pattern)) for pattern in command.checkpoints]
        self._patterns = patterns
        hide_files(self._mirror, self._work, [*hidden, *patterns])

    def _fill(self, word: str) -> str:
        return word.replace(PLACEHOLDER, str(self._work))

    def _relative(self, path: str) -> str:
        return os.path.relpath(self._work / path, self._work)

    def restart(
        self,
        earlier: JobRecords,
        purpose: str,
        last_step: int,
        seed: int,
        random: RandomPlan | None = None,
    ) -> JobRecords:
        """Run the command again with its restart arguments, after the job `earlier`.

        Args:
            random: Repeat the previous restart, from the same files, with this plan.
        """
        stopped = self._folder / "stopped"
        if random is None:
            with suppress(shutil.Error):  # sockets and pipes cannot be copied
                shutil.copytree(self._mirror, stopped, symlinks=True)
        else:
            self._mirror.rename(self._folder / "restarted")
            stopped.rename(self._mirror)
        written = [path for paths in earlier.checkpoints.values() for path in paths]
        used = [event.path for event in earlier.select("read", "write", "other write")]
        # A script may look for the highest number only when it is restarted.
        families = set(map(name_family, written))
        of_user = [name for family in families for name in glob.glob(family)]  # noqa: PTH207
        hide_files(self._mirror, self._work, map(glob.escape, of_user), used)
        # As under `mpidl submit`, a pattern may match a directory, which is then the checkpoint.
        patterns = self._patterns or map(glob.escape, written)
        files = find_files(f"{glob.escape(str(self._work))}/{pattern}" for pattern in patterns)
        newest = choose_newest(files)
        extra = fill_arguments(self._command.restart_args, newest)
        job = self.run(purpose, last_step, seed, extra=extra, random=random)
        job.restart_args = shlex.join(word.replace(f"{self._work}/", "") for word in extra)
        return job

    def run(
        self,
        purpose: str,
        last_step: int,
        seed: int,
        *,
        stop: tuple[int, int] = (0, 0),
        extra: Sequence[str] = (),
        random: RandomPlan | None = None,
    ) -> JobRecords:
        """Run the command until it exits or has taken `last_step` steps.

        Args:
            stop: The step after which the ranks get a signal, and that signal.

        Raises:
            ConfigError: The command has tried to write outside its scratch directory.
        """
        logger.notice(f"{purpose} ...")
        self._jobs += 1
        folder = self._folder / f"job-{self._jobs}"
        (records := folder / "records").mkdir(parents=True)
        places = [str(self._temporary), str(folder), *find_caches()]
        places.append(f"{Path(sys.prefix).parent}.use")  # the lock of `mpidl stage-env`
        writable = list(map(os.path.realpath, places))
        plan = TrialPlan(
            str(self._mirror),
            str(records),
            writable,
            last_step,
            *stop,
            seed,
            random or RandomPlan(),
        )
        launch = [sys.executable, "-P", "-m", "mpidl", "launch", "--run-dir", str(folder / "run")]
        launch += ["--nproc-per-node", str(self._command.ranks)]
        launch += ["--resume"]  # the arguments of a restart differ, and the folder is a copy
        job = JobRecords()
        with (folder / "output").open("wb") as output:
            process = subprocess.Popen(
                [*launch, *map(self._fill, (*self._command.words, *extra))],
                cwd=self._work,
                env=self._environment(plan),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            self._follow(process, job, records)
        finally:
            _end_job(process, [event.pid for event in job.select("halt")], records)
        if blocked := job.select("blocked"):
            raise _outside_error(blocked[0])
        job.status = process.returncode
        if job.status and not job.is_killed and not job.failure:
            job.failure = self._describe_failure(folder, job.status)
        self._find_checkpoints(job)
        return job

    def _environment(self, plan: TrialPlan) -> dict[str, str]:
        inherited = outside_job(*_OMITTED)
        paths = filter(None, (str(self._folder / "startup"), inherited.get("PYTHONPATH")))
        moved = ["TORCHINDUCTOR_CACHE_DIR", *filter(inherited.get, _MOVED_CACHES)]
        disabled = {name for name in _OFFLINE if inherited.get(name, "").lower() == "disabled"}
        return {
            **({"PYTHONHASHSEED": "1"} if plan.seed else {}),
            **inherited,
            **{name: str(self._temporary / name.lower()) for name in moved},
            **{name: mode for name, mode in _OFFLINE.items() if name not in disabled},
            **dict.fromkeys(_FOLDERS, str(self._temporary / self._folder.name)),
            "PWD": str(self._work),
            "PYTHONPATH": os.pathsep.join(paths),
            COMMIT_STEPS.name: str(max(2, self._command.steps // 10)),
            TRIAL.name: msgspec.json.encode(plan).decode(),
        }

    def _follow(self, process: subprocess.Popen[bytes], job: JobRecords, records: Path) -> None:
        """Collect records until the job exits, has reached its last step, or hangs."""
        offsets: dict[Path, int] = {}
        progress = time.monotonic()
        while True:
            has_exited = process.poll() is not None
            for record in read_new_records(records, offsets):
                job.add(record)
                progress = time.monotonic() if isinstance(record, ScriptStep) else progress
            if job.select("unconfined"):
                _warn_of_unconfined_writes()
            idle, halted = time.monotonic() - progress, len(job.select("halt"))
            if has_exited or job.select("blocked"):
                return
            size = max([self._command.ranks, *(step.size for step in job.root[:1])])
            if halted >= size or (halted and idle > GRACE_SECONDS):
                job.is_killed = True
                return
            if idle > self._command.timeout:
                job.failure = f"no optimizer step within {self._command.timeout:g} s (--timeout)"
                return
            time.sleep(0.05)

    def _describe_failure(self, folder: Path, status: int) -> str:
        output = (folder / "output").read_text(errors="replace")
        if (ending := read_ending(folder / "run")) and REDACTED not in ending.text:
            text = f"rank {ending.rank}: {ending.text}"
            if "\nSystemExit" in text:  # the script has printed its reason before that report
                printed = output.partition("mpidl: error")[0].rstrip("=\n").splitlines()
                text = "\n".join([text, "the end of the script's output:", *printed[-20:]])
        else:
            text = "\n".join([f"exit status {status}", *output.splitlines()[-20:]])
        return text.replace(str(self._work), str(Path.cwd())).strip()

    def _find_checkpoints(self, job: JobRecords) -> None:
        job.events = [
            msgspec.structs.replace(event, path=self._relative(event.path)) for event in job.events
        ]
        for event in job.select("write", "other write"):
            names = [event.path, *map(str, Path(event.path).parents)]
            is_named = any(fnmatch(name, pattern) for name in names for pattern in self._patterns)
            if event.step and (is_named if self._patterns else event.action == "write"):
                job.checkpoints.setdefault(event.step, []).append(event.path)


@cache
def _warn_of_unconfined_writes() -> None:
    logger.warning(
        "the kernel's Landlock is not available, so native code and other programs in a trial can "
        "change your real files\n  what to do: if the script writes that way, as with NetCDF or "
        f"SQLite, stop the check, and put {PLACEHOLDER} into the paths of its outputs"
    )


def find_caches() -> list[str]:
    """Return the user's cache directories, to which trials may write."""
    caches = [Path(name).expanduser() for name in _CACHES]
    if settings := os.environ.get("XDG_CONFIG_HOME"):
        caches.append(Path(settings, "matplotlib"))
    for name, parts in _CACHE_PARTS.items():
        if value := os.environ.get(name):
            root = Path(value).expanduser()
            is_whole = "cache" in root.name.lower() or not root.exists()
            caches += [root] if is_whole else [root / part for part in parts]
    return [str(path) for path in caches if not Path.cwd().is_relative_to(path.resolve())]


@contextmanager
def providing_caches() -> Iterator[None]:
    """Create the missing caches, which a confined trial could not; then remove the unused ones."""
    folders = {folder for name in find_caches() for folder in (Path(name), *Path(name).parents)}
    created = []
    for folder in sorted(folders):
        with suppress(OSError):
            folder.mkdir()
            created.append(folder)
    try:
        yield
    finally:
        for folder in reversed(created):
            with suppress(OSError):
                folder.rmdir()


def _end_job(process: subprocess.Popen[bytes], ranks: list[int], records: Path) -> None:
    """Kill the ranks, let the launcher remove its shared memory, and kill what is left."""
    for pid in set(ranks) & set(_find_processes(records)):
        _kill(pid)
    if not ranks and process.poll() is None:
        process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(GRACE_SECONDS if ranks else 3)
    for pid in _find_processes(records):
        _kill(pid)
    process.kill()
    process.wait()


def _find_processes(records: Path) -> list[int]:
    """Return the processes that have inherited the plan of the job with these records."""
    marker, pids = msgspec.json.encode(str(records)), []
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if path.stat().st_uid == os.getuid() and marker in (path / "environ").read_bytes():
                pids.append(int(path.name))
    return pids


def _kill(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _outside_error(event: TrialEvent) -> ConfigError:
    return ConfigError(
        f"the trial was stopped before it changed {event.path}, which is outside its scratch "
        "directory",
        where=event.place,
        file=event.path,
        remedy=f"in the arguments, give this output a relative path or the placeholder "
        f"{PLACEHOLDER}, as in --out {PLACEHOLDER}/out. If a library stores its settings there on "
        "first use, import it once before the check",
    )
