"""Run an unchanged training script, in place of torchrun, and record it for top, why and report.

Start it once per node with --nproc-per-node, as torchrun, or once per rank with mpirun or srun.
Options come before the script; everything after the script is passed to it. As with torchrun, a
variable such as PET_NPROC_PER_NODE is the default of its option.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec

from mpidl.base.files import meant
from mpidl.base.log import logger
from mpidl.cli.arguments import whole
from mpidl.cli.command import NOTHING, Command, Flag, JsonObject, OptionGroup, Positional
from mpidl.comm import launcher
from mpidl.errors import ConfigError
from mpidl.launch.settings import (
    RUNS,
    SHUTDOWN_SECONDS,
    LogSettings,
    ScriptLaunch,
    has_python_header,
)
from mpidl.options import NotNegativeNumber

# Options of torchrun: those without a value, those that have no effect here, and the others
SWITCHES = ("--standalone", "--run-path", "--module", "--no-python", "--virtual-local-rank")
IGNORED = ("--run-path", "--rdzv-conf", "--monitor-interval", "--start-method")
SUPPORTED = (
    *("--nnodes", "--nproc-per-node", "--node-rank", "--master-addr", "--master-port", "--role"),
    *("--rdzv-backend", "--rdzv-endpoint", "--rdzv-id", "--local-addr", "--max-restarts"),
    *("--log-dir", "--redirects", "--tee", "--local-ranks-filter", "--shutdown-timeout"),
)
_OUTPUT = "use --log-dir with --tee or --redirects"
# Options of torchrun that are not supported, and what replaces them
REPLACED = {
    "--logs-specs": _OUTPUT,
    "--duplicate-stdout-filters": _OUTPUT,
    "--duplicate-stderr-filters": _OUTPUT,
    "--numa-binding": "use mpirun --bind-to numa, or srun --cpu-bind=ldoms",
    "--virtual-local-rank": "select the GPU in the script: torch.cuda.set_device(LOCAL_RANK)",
    "--signals-to-handle": "SIGUSR1, SIGTERM, SIGHUP and SIGINT always reach the script",
    "--event-log-handler": "read metrics.jsonl in the run directory, or use mpidl why",
}
TORCHRUN = sorted({*SWITCHES, *IGNORED, *SUPPORTED, *REPLACED})
# As in --node_rank=$SLURM_NODEID outside a job
_UNSET = ("--node-rank=", "--shutdown-timeout=", "--rdzv-backend=", "--role=")
_SHORT = {"-r": "--redirects", "-t": "--tee", "-m": "--module"}


def split_torchrun_options(
    words: Sequence[str], takes_value: Callable[[str], bool]
) -> tuple[list[str], list[str]]:
    """Return the options before a script, each as one word, and the script with its arguments.

    Options of torchrun get their full names, and follow the defaults from PET_ variables.

    Raises:
        ConfigError: An option of torchrun is not supported.
    """
    options = []
    for name in TORCHRUN:
        value = os.environ.get(f"PET_{name[2:].upper().replace('-', '_')}")
        if value and not (name in SWITCHES and value == "0"):
            options.append(name if name in SWITCHES else f"{name}={value}")
    rest = list(words)
    while rest and rest[0].startswith("-") and rest[0] != "--":
        name, equals, value = rest.pop(0).partition("=")
        name = _SHORT.get(name, name.replace("_", "-"))
        completions = [option for option in TORCHRUN if option.startswith(name)]
        name = completions[0] if len(completions) == 1 else name
        has_value = name not in SWITCHES if name in TORCHRUN else takes_value(name)
        if has_value and rest and not equals:
            options.append(f"{name}={rest.pop(0)}")
        else:
            options.append(name + equals + value)
    for name in (option.partition("=")[0] for option in options):
        if name in REPLACED:
            what = "this option of torchrun is not supported"
            raise ConfigError(what, option=name, remedy=REPLACED[name], agreed=True)
    options = [option for option in options if option.partition("=")[0] not in IGNORED]
    options = [option for option in options if option not in _UNSET]
    return options, rest[1:] if rest[:1] == ["--"] else rest


def locate_script(name: str) -> str:
    """Return the path of the command `name` on PATH, unless `name` is a file or no command."""
    return name if Path(name).is_file() else shutil.which(name) or name


class RestartOptions(OptionGroup, frozen=True):
    """How to restart a script that has its own checkpoint code.

    Attributes:
        checkpoints: The files or directories in which the script saves its checkpoints, as a quoted
            glob pattern such as 'out/*.pt'; may be given several times.
        restart_args: Further arguments of the script once it has written a checkpoint, as one
            quoted string such as '--resume {checkpoint}'; {checkpoint} is the newest of the files.
    """

    checkpoints: Annotated[tuple[str, ...], Flag(metavar="PATTERN")] = ()
    restart_args: Annotated[str, Flag(metavar="ARGS")] = ""

    def check_restart(self) -> None:
        """Raise ConfigError if the arguments for restarts cannot be used."""
        try:
            shlex.split(self.restart_args)
        except ValueError as error:
            what, remedy = f"cannot be split into words: {error}", "quote them as in a shell"
            raise ConfigError(what, option="--restart-args", remedy=remedy, agreed=True) from error
        if "{checkpoint}" in self.restart_args and not self.checkpoints:
            what, remedy = "{checkpoint} needs the checkpoint files", "add --checkpoints PATTERN"
            raise ConfigError(what, option="--restart-args", remedy=remedy, agreed=True)


class ExistingCheckpoints(OptionGroup, frozen=True):
    """What a job does with the checkpoints of another command, or of an unknown one.

    Attributes:
        resume: Continue from the existing checkpoints, even if the arguments or the code have
            changed, or if mpidl has no record of them.
        overwrite: Start without --restart-args, although files of --checkpoints exist.
    """

    AT_MOST_ONE = ("resume", "overwrite")

    resume: bool = False
    overwrite: bool = False

    def require_patterns(self, patterns: Sequence[str]) -> None:
        """Raise ConfigError if --overwrite is given without the files that it applies to."""
        if self.overwrite and not patterns:
            raise ConfigError(
                "this option applies only to the files of --checkpoints",
                option="--overwrite",
                remedy="add --checkpoints PATTERN, or remove it. State and the callbacks always "
                "resume; give them another folder to start over",
                agreed=True,
            )


def _matching(pattern: str, expected: str) -> Callable[[str], str]:
    def read(text: str) -> str:
        if text and not re.fullmatch(pattern, text):
            raise argparse.ArgumentTypeError(f"expected {expected}, got {text!r}")
        return text

    return read


_STREAMS = _matching(r"[0-3]|\d{1,6}:[0-3](,\d{1,6}:[0-3])*", "0 to 3, or a list such as 0:1,1:3")
_RANKS = _matching(r"\d{1,6}(, ?\d{1,6})*", "local ranks such as 0,1")
_C10D_PORT = 29400
_ENDPOINT = r"(\[[0-9a-fA-F:.]+\]|[\w.-]+)(?::(\d{1,5}))?"


class LogOptions(OptionGroup, frozen=True):
    """The log files of a script's ranks, as with torchrun.

    Attributes:
        log_dir: Directory for the logs of the ranks (default: logs in the run directory).
        redirects: Write stdout (1), stderr (2) or both (3) to a log per rank; 0:1,1:3 selects by
            local rank.
        tee: Like --redirects, but also print the lines, with the local rank.
        local_ranks_filter: Print the output of only these local ranks, such as 0,1.
    """

    log_dir: Annotated[str, Flag(metavar="DIR")] = ""
    redirects: Annotated[str, Flag(read=_STREAMS, metavar="STREAMS")] = ""
    tee: Annotated[str, Flag(read=_STREAMS, metavar="STREAMS")] = ""
    local_ranks_filter: Annotated[str, Flag(read=_RANKS, metavar="RANKS")] = ""


HangTimeout = Annotated[
    NotNegativeNumber,
    Flag(
        metavar="SECONDS",
        text="end the script with exit status 76 if it takes no optimizer step for this long; it "
        "must exceed the start-up and the longest evaluation (default: only print the stacks)",
    ),
]


def read_rank_count(text: str) -> int:
    """Parse --nproc-per-node as torchrun does."""
    if text not in ("auto", "cpu", "gpu", "xpu"):
        return whole(1, 1 << 16)(text)
    from mpidl.base.accelerator.gpus import accelerator_kind, device_module
    from mpidl.comm.binding import allowed_cores

    if kind := "" if text == "cpu" else accelerator_kind():
        return int(device_module(kind).device_count())
    if text in ("gpu", "xpu"):
        raise argparse.ArgumentTypeError("PyTorch finds no GPU")
    return len(allowed_cores())


def _is_free(port: int) -> bool:
    with suppress(OSError), socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("", port))
        return True
    logger.warning(f"--master-port {port} is in use, so a free port replaces it")
    return False


def _read_nodes(text: str) -> int:
    least, _, most = text.partition(":")
    if most not in ("", least):
        raise argparse.ArgumentTypeError(
            "the number of nodes is fixed; mpidl submit --checkpoints restarts after a lost node"
        )
    return whole(1, 1 << 20)(least)


class LaunchCommand(Command, frozen=True):
    """Options of `mpidl launch`.

    Attributes:
        script: The Python script or a command on PATH, followed by its arguments.
        module: Run SCRIPT as a module, like python -m.
        no_python: Allow a program that is not Python. It is not observed.
        nproc_per_node: Number of ranks on this node: a number, gpu, cpu or auto. If mpirun or srun
            has started each rank, it is only checked.
        nnodes: Number of nodes.
        node_rank: Index of this node (default: from srun or mpirun, else 0).
        rdzv_backend: With c10d, the nodes are numbered automatically.
        rdzv_endpoint: Address of node 0; with c10d, of any node.
        rdzv_id: Name of the job, for TORCHELASTIC_RUN_ID.
        standalone: Use a free port, whatever MASTER_PORT is.
        local_addr: Address of this node, if the others cannot use its host name.
        role: Value of ROLE_NAME, and prefix of the lines of --tee.
        shutdown_timeout: Kill the ranks this long after SIGTERM. Without this option, a script that
            handles the signal gets 10 minutes.
        master_addr: Address of rank 0 (default: MASTER_ADDR, else its host name).
        master_port: Port for the script's store (default: MASTER_PORT, else a free one).
        max_restarts: Start the ranks again after a failure, at most this often.
        run_dir: The run directory, which all nodes must share. A directory that was used before
            makes this a restart (default: a new one in mpidl-runs).
        job_notes: For the job scripts of mpidl submit: the path prefix of the status files.
    """

    ACCESS = NOTHING
    STARTS_PROGRAMS = True

    script: Annotated[str, Positional(metavar="SCRIPT")]
    module: Annotated[bool, Flag("-m", alias="--module")] = False
    no_python: bool = False
    nproc_per_node: Annotated[int, Flag(read=read_rank_count, metavar="N")] = 0
    nnodes: Annotated[int, Flag(read=_read_nodes, metavar="N")] = 0
    node_rank: Annotated[int | None, Flag(read=whole(0), metavar="N")] = None
    rdzv_backend: Annotated[str, Flag(metavar="NAME")] = "static"
    rdzv_endpoint: Annotated[
        str, Flag(read=_matching(_ENDPOINT, "HOST or HOST:PORT"), metavar="HOST:PORT")
    ] = ""
    rdzv_id: Annotated[str, Flag(metavar="NAME")] = ""
    standalone: bool = False
    local_addr: Annotated[str, Flag(metavar="HOST")] = ""
    role: Annotated[str, Flag(metavar="NAME")] = "default"
    shutdown_timeout: Annotated[NotNegativeNumber, Flag(metavar="SECONDS")] = SHUTDOWN_SECONDS
    master_addr: Annotated[str, Flag(metavar="HOST")] = ""
    master_port: Annotated[int, Flag(read=whole(0, 65535), metavar="PORT")] = 0
    max_restarts: Annotated[int, Flag(read=whole(0), metavar="N")] = 0
    run_dir: Annotated[str, Flag(metavar="DIR")] = ""
    hang_timeout: HangTimeout = 0.0
    restart: RestartOptions = RestartOptions()
    existing: ExistingCheckpoints = ExistingCheckpoints()
    logs: LogOptions = LogOptions()
    job_notes: Annotated[str, Flag(metavar="PATH")] = ""

    @classmethod
    def split_arguments(
        cls, words: Sequence[str], takes_value: Callable[[str], bool]
    ) -> tuple[list[str], Sequence[str]]:
        """Split after the script, and drop or explain the options that only torchrun has."""
        options, rest = split_torchrun_options(words, takes_value)
        return [*options, *rest[:1]], rest[1:]

    def run(self) -> JsonObject:
        """Become a rank if a launcher has started each rank, or else start the ranks."""
        self.restart.check_restart()
        self.existing.require_patterns(self.restart.checkpoints)
        settings = self._settings()
        started = launcher.read_count(launcher.COUNT_VARIABLES, 0)
        if not self._is_rank(started):
            return self._start_ranks(settings, started)
        for option, value in ("--max-restarts", self.max_restarts), ("--json", self.json):
            if value and not launcher.rank():
                logger.warning(
                    f"{option} has no effect if mpirun or srun starts each rank; start one "
                    "launcher per node, or use mpidl submit"
                )
        if self.nnodes == started > 1 and not self.job_notes:
            settings = self._address_first_rank(settings)
        # A new interpreter has not loaded NumPy, whose threads depend on the script's environment.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        command = settings.rank_command()
        os.execv(command[0], command)

    def _is_rank(self, started: int) -> bool:
        """Return whether this process is a rank, if mpirun or srun has `started` so many."""
        if self.job_notes:
            return True
        if started <= 1:
            needs_launcher = self.nproc_per_node > 1 or self.nnodes > 1 or self.max_restarts
            return bool(started) and not needs_launcher
        if self.nproc_per_node > 1:
            return self.nnodes != started and launcher.local_size() > 1
        # With one rank per node both readings agree. A rank keeps MPI, and a launcher can restart.
        has_rendezvous = self.rdzv_endpoint or self.node_rank is not None
        return not (self.max_restarts and has_rendezvous and self.nnodes == started)

    def _apply_endpoint(self, settings: ScriptLaunch) -> ScriptLaunch:
        """Return the settings with the address of rank 0 that the rendezvous options imply."""
        match = re.fullmatch(_ENDPOINT, self.rdzv_endpoint)
        if match is None or self.standalone:
            return settings
        if self.rdzv_backend != "static":  # the endpoint need not be node 0, and its port is in use
            has_store = settings.nodes > 1 and self.master_port == int(match[2] or _C10D_PORT)
            port = self.master_port if not has_store and _is_free(self.master_port) else 0
            return msgspec.structs.replace(
                settings, master_addr=self.local_addr, master_port=port, is_standalone=True
            )
        return msgspec.structs.replace(
            settings, master_addr=match[1].strip("[]"), master_port=int(match[2] or 0)
        )

    def _address_first_rank(self, settings: ScriptLaunch) -> ScriptLaunch:
        """Apply the rendezvous options if mpirun or srun has started one rank on each node."""
        if self.rdzv_endpoint and self.rdzv_backend != "static":
            address = self.local_addr or self.master_addr
            return msgspec.structs.replace(settings, master_addr=address)
        settings = self._apply_endpoint(settings)
        if not self.node_rank or launcher.rank():
            return settings
        # The given address belongs to another node, on which no store would listen.
        logger.warning(
            f"mpirun or srun has started rank 0 with --node-rank {self.node_rank}; the ranks keep "
            "their MPI order, and MASTER_ADDR is this node"
        )
        return msgspec.structs.replace(settings, master_addr=self.local_addr, is_standalone=True)

    def _start_ranks(self, settings: ScriptLaunch, started: int) -> JsonObject:
        from mpidl.launch.supervisor.local import run_locally
        from mpidl.launch.supervisor.nodes import NodeRendezvous

        nodes = self.nnodes or (1 if self.standalone else max(started, 1))
        settings = msgspec.structs.replace(settings, nodes=nodes)
        is_static = self.rdzv_backend == "static" or not self.rdzv_endpoint
        node_rank = self.node_rank if is_static else None  # torchrun ignores it otherwise
        if nodes == 1:
            node_rank = 0
        elif node_rank is None and started == nodes:
            node_rank = launcher.rank()
        elif node_rank is None and is_static:
            if not (self.rdzv_endpoint or self.master_addr):
                raise ConfigError(
                    f"expected {nodes} nodes, but no option connects this launcher to the others",
                    option="--nnodes",
                    remedy="start it on each node with srun, or add --node-rank and --master-addr",
                )
            node_rank = 0
        endpoint = self.rdzv_endpoint or f"{self.master_addr}:{self.master_port}"
        rendezvous = NodeRendezvous(node_rank, endpoint)
        # A value from the command line is another object, even if it equals the default.
        timeout = None if self.shutdown_timeout is SHUTDOWN_SECONDS else self.shutdown_timeout
        status, run = run_locally(self._apply_endpoint(settings), rendezvous, timeout)
        return {"status": status, "run": str(run)}

    def _is_run_named(self) -> bool:
        """Return whether --run-dir is from the user, and not the default of a batch script."""
        default = RUNS, Path(self.job_notes).name.partition(".")[0]
        return bool(self.run_dir) and Path(self.run_dir).parts[:2] != default

    def _settings(self) -> ScriptLaunch:
        script = self.script if self.module else locate_script(self.script)
        if not self.module and not Path(script).is_file():
            remedy = meant(Path(script)) or "pass a Python script, a command on PATH, or -m MODULE"
            raise ConfigError("there is no such file", file=script, remedy=remedy, agreed=True)
        is_command = not self.module and (self.no_python or script != self.script)
        is_python = not is_command or has_python_header(script)
        if not (is_python or self.no_python):
            remedy = "pass the Python script that it runs, or add --no-python"
            raise ConfigError("is not a Python script", file=script, remedy=remedy, agreed=True)
        return ScriptLaunch(
            script if is_python else str(Path(script).absolute()),
            self.passed,
            self.module,
            self.run_dir,
            0 if self.job_notes else self.nnodes,  # a job may have inherited PET_ variables
            0 if self.job_notes else self.nproc_per_node,
            self.master_addr,
            self.master_port,
            self.max_restarts,
            self.hang_timeout,
            self.restart.checkpoints,
            self.restart.restart_args,
            self.job_notes,
            resume=self.existing.resume,
            overwrite=self.existing.overwrite,
            logs=LogSettings(**msgspec.structs.asdict(self.logs)),
            is_python=is_python,
            is_standalone=self.standalone,
            run_id=self.rdzv_id,
            role=self.role,
            is_run_named=self._is_run_named(),
        )
