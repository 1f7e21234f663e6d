"""The settings of a launch, and the command that passes them to a rank."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from urllib.parse import quote, unquote

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.errors import UNDECODABLE, PlatformError

RUNS = "mpidl-runs"  # contains the default run directories
PLACEHOLDER = "{checkpoint}"
SHUTDOWN_SECONDS = 30.0  # from SIGTERM until the ranks are killed, as with torchrun


def has_python_header(path: str) -> bool:
    """Return whether a file begins like an executable Python script."""
    with open(path, "rb") as file:
        first = file.readline(4096)
        # If the interpreter's path is long, pip starts it from a shell command in a string.
        is_wrapped = file.readline(4096).startswith(b"'''exec'")
    return first.startswith(b"#!") and (b"python" in first or is_wrapped)


class LogSettings(msgspec.Struct, frozen=True):
    """Where the output of the ranks goes. `mpidl.cli.launch.LogOptions` describes the fields."""

    log_dir: str = ""
    redirects: str = ""
    tee: str = ""
    local_ranks_filter: str = ""


class ScriptLaunch(msgspec.Struct, frozen=True, omit_defaults=True):
    """A script and how to run it. `mpidl.cli.launch.LaunchCommand` describes the options.

    Attributes:
        script: Path of the script, or the name of a module.
        nodes: The required number of nodes; 0 for any.
        per_node: The required number of ranks on each node; 0 for any.
        notes: Path prefix of the status files of a job of `mpidl submit`, or "".
        is_python: Whether the script is Python. Another program is started, but not observed.
        is_standalone: Whether to ignore an inherited MASTER_ADDR and MASTER_PORT.
        run_id: The value of --rdzv-id.
        layout: The number of ranks on each node, if `mpidl launch` starts the ranks itself.
        job_name: With `layout`, a name that only the ranks of this attempt share.
        lifeline: With `layout`, the address of this node's launcher.
        rank: The rank of this process; None if mpirun or srun assigns it.
        is_run_named: Whether the user has chosen `run_dir`.
    """

    script: str
    arguments: tuple[str, ...] = ()
    is_module: bool = False
    run_dir: str = ""
    nodes: int = 0
    per_node: int = 0
    master_addr: str = ""
    master_port: int = 0
    max_restarts: int = 0
    hang_timeout: float = 0.0
    checkpoints: tuple[str, ...] = ()
    restart_args: str = ""
    notes: str = ""
    resume: bool = False
    overwrite: bool = False
    logs: LogSettings = LogSettings()
    is_python: bool = True
    is_standalone: bool = False
    run_id: str = ""
    role: str = "default"
    layout: tuple[int, ...] = ()
    job_name: str = ""
    lifeline: str = ""
    rank: int | None = None
    is_run_named: bool = False

    @property
    def is_plain_job(self) -> bool:
        """Whether this job of `mpidl submit` has no option for restarts or hangs."""
        return bool(self.notes) and not (self.checkpoints or self.restart_args or self.hang_timeout)

    def rank_command(self) -> list[str]:
        """Return the command of a rank. One encoded word hides all arguments from mpirun."""
        word = quote(json.dumps(msgspec.to_builtins(self), separators=(",", ":")), safe="/,")
        return [sys.executable, "-u", str(Path(__file__).with_name("__main__.py")), word]

    @classmethod
    def decode(cls, word: str) -> ScriptLaunch:
        """Return the settings in the last word of `rank_command`, or raise PlatformError."""
        try:
            return decode_tree(json.loads(unquote(word)), cls)
        except (ValueError, *UNDECODABLE) as error:
            raise PlatformError(
                f"cannot read the settings in the command of this rank: {error}",
                remedy="use the same version of mpidl on all nodes",
            ) from error

    def create_run_dir(self) -> Path:
        """Create the run directory, under a new name if none is given, and return its path."""
        if self.run_dir:
            Path(self.run_dir).mkdir(parents=True, exist_ok=True)
            return Path(self.run_dir).absolute()
        name = self.script if self.is_module else Path(self.script).stem
        stem, number = f"{name}-{time.strftime('%Y%m%d-%H%M%S')}", 1
        while True:
            folder = Path(RUNS, stem if number == 1 else f"{stem}-{number}").absolute()
            Path(RUNS).mkdir(exist_ok=True)
            try:
                folder.mkdir()
            except FileExistsError:
                number += 1
            else:
                return folder
