"""Run blocks of the manual as a reader would: in fresh processes, in an empty directory."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.jobs.helpers import FRESH, POOLS, STARTUP, Job, environment, wait_until
from tests.jobs.manual.pages import Block
from tests.jobs.manual.shown import find_difference
from tests.support.mock_commands import executable

TIME_LIMIT = 390  # seconds per block
# The reader has no settings of mpidl, no enclosing batch job, and only the default directories
HIDDEN = ("MPIDL_", "XDG_", "SLURM_", "MAKE", "MFLAGS", "PYTHONDONTWRITEBYTECODE")
PLAIN_COMMAND = re.compile(r"(?:mpirun -n (\d+) )?mpidl ([^$`|&;<>~*]+)")


class Process:
    """A running shell script, with stdout and stderr in one log file."""

    def __init__(self, command: list[str], log: Path, **options: Any) -> None:
        self.log = log
        with log.open("w") as file:
            streams: dict[str, Any] = {"stdout": file, "stderr": file, "stdin": subprocess.DEVNULL}
            self.popen = subprocess.Popen(command, start_new_session=True, **streams, **options)

    @property
    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def wait_for(self, condition: Callable[[], object]) -> None:
        """Wait until `condition()` is true; fail if the script ends first."""
        with contextlib.suppress(AssertionError):
            wait_until(condition, lambda: self.popen.poll() is not None)
        assert condition(), self.output

    def finish(self, status: int = 0, seconds: int = TIME_LIMIT) -> str:
        """Wait for the script, assert its exit status, and return its output."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.popen.wait(seconds)
        assert self.popen.returncode == status, self.output
        assert "train equal copies" not in self.output
        return self.output

    def stop(self) -> None:
        """End the script and its children. SIGTERM comes first, so that mpirun ends its ranks."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, AssertionError):
                os.killpg(self.popen.pid, number)
                wait_until(self._group_is_gone, _after_polls(1000))

    def _group_is_gone(self) -> bool:
        self.popen.poll()
        os.killpg(self.popen.pid, 0)  # raises ProcessLookupError once the last process has ended
        return False


def _after_polls(count: int) -> Callable[[], bool]:
    polls = itertools.count()
    return lambda: next(polls) > count


class Terminal:
    """A shell session with its own HOME. Exported variables carry over from block to block.

    Attributes:
        folder: The working directory, empty at first.
        bin: A directory at the front of PATH, for mock commands.
        used: The blocks that were run, saved or compared so far.
        transcript: The output of `run` and `run_pooled` so far.
    """

    def __init__(self, base: Path) -> None:
        self.base = base
        self.folder, self.home, self.bin = base / "work", base / "home", base / "bin"
        for path in (self.folder, self.home, self.bin, base / "logs"):
            path.mkdir(mode=0o700)
        self.env = {key: text for key, text in environment().items() if not key.startswith(HIDDEN)}
        self.env |= {"HOME": str(self.home), "PATH": f"{self.bin}:{self.env['PATH']}"}
        self.used: set[Block] = set()
        self.transcript = ""
        self._processes: list[Process] = []
        self._namespace: list[str] = []

    def text(self, source: Block | str) -> str:
        """Return the text of a block, and count the block as checked."""
        if isinstance(source, str):
            return source
        self.used.add(source)
        return source.text

    def start(self, source: Block | str) -> Process:
        """Start shell commands in the background. The first command that fails ends them."""
        log = self.base / "logs" / f"{len(self._processes)}.log"
        script = f"{self.text(source)}\nenv -0 > {shlex.quote(f'{log}.env')}"
        command = [*self._namespace, "bash", "-e", "-o", "pipefail", "-c", script]
        self._processes.append(Process(command, log, cwd=self.folder, env=self.env))
        return self._processes[-1]

    def run(self, source: Block | str, status: int = 0, seconds: int = TIME_LIMIT) -> str:
        """Run shell commands, assert their exit status, and return their output."""
        process = self.start(source)
        output = process.finish(status, seconds)
        print(f"$ {self.text(source)}\n{output}")  # pytest shows it if the test fails
        self.transcript += output
        if status == 0:
            variables = Path(f"{process.log}.env").read_text().split("\0")[:-1]
            self.env = dict(variable.split("=", 1) for variable in variables)
        return output

    def run_pooled(self, source: Block | str) -> str:
        """Like `run`, but give plain mpidl commands to ranks that have their libraries loaded.

        Each line must be a complete command. MPIDL_TEST_POOL=0 runs them in fresh processes.
        """
        if FRESH:
            return self.run(source)
        lines = self.text(source).replace("\\\n", " ").splitlines()
        return "".join(self._run_line(line) for line in lines if shlex.split(line, comments=True))

    def _run_line(self, line: str) -> str:
        match = PLAIN_COMMAND.fullmatch(line.partition(" #")[0])
        if not match:
            return self.run(line)
        job = self._run_on_pool(int(match[1] or 1), match[2])
        print(f"$ {line}\n{job.err}{job.out}")
        self.transcript += job.err + job.out
        return job.err + job.out

    def _run_on_pool(self, ranks: int, arguments: str) -> Job:
        """Run an mpidl command with this shell's directory and HOME, and assert its success."""
        pool = POOLS.get(ranks, environment())
        variables = {"HOME": self.env["HOME"]}
        with contextlib.chdir(self.folder):
            job = Job(*pool.run(tuple(shlex.split(arguments)), variables=variables))
        assert job.status == 0, job.err
        return job

    def draw_curves(self) -> None:
        """Let later training runs draw training.png; see tests/jobs/startup."""
        self.env["TEST_CURVES"] = "1"

    def save(self, name: str, *sources: Block | str) -> None:
        """Write blocks, and lines of the test between them, to a file."""
        (self.folder / name).write_text("\n".join(map(self.text, sources)) + "\n")

    def python(self, *sources: Block | str, ranks: int = 0) -> str:
        """Run blocks and the test's assertions as one script, under mpirun if `ranks` is given."""
        self.save("script.py", *sources)
        return self.run(f"mpirun -n {ranks} python script.py" if ranks else "python script.py")

    def assert_shown(self, block: Block, output: str, *varying: str) -> None:
        """Assert that `output` contains the output that a page shows; see `shown.py`."""
        difference = find_difference(self.text(block), output, varying)
        assert not difference, f"{block}: {difference}"

    def prepare(self, *commands: str) -> dict[str, Any]:
        """Run mpidl commands that a page presupposes, and return the last one's JSON result.

        They run on the shared rank pool, which is faster than fresh processes.
        """
        for command in commands:
            job = self._run_on_pool(1, f"{command} --json")
        return job.result

    def read_json(self, name: str) -> Any:
        return json.loads((self.folder / name).read_text())

    def install(self, name: str, script: str) -> None:
        """Put a mock command on PATH."""
        executable(self.bin / name, script)

    def customize_python(self, code: str) -> None:
        """Run `code` at the start of every Python process of later commands."""
        folder = self.base / "site"
        folder.mkdir()
        (folder / "sitecustomize.py").write_text(code)
        paths = self.env["PYTHONPATH"].split(os.pathsep)
        paths.insert(int(STARTUP in paths), str(folder))  # the module in STARTUP runs the next
        self.env["PYTHONPATH"] = os.pathsep.join(filter(None, paths))

    def log_in(self, user: str) -> None:
        """Set the user name, and supply the passphrase of keys from a file instead of a prompt."""
        passphrase = self.home / "passphrase"
        passphrase.touch(0o600)
        passphrase.write_text("five words that do not belong together\n")
        self.env |= {"USER": user, "LOGNAME": user, "MPIDL_PASSPHRASE_FILE": str(passphrase)}

    def isolate_network(self) -> None:
        """Run later commands in a network namespace, so that default ports cannot collide."""
        unshare = "unshare --map-root-user --net --uts sh -c"
        holder = self.start(
            f"exec {unshare} 'ip link set lo up && hostname localhost && echo up && exec sleep 900'"
        )
        try:
            holder.wait_for(lambda: holder.output == "up\n")
        except AssertionError:
            pytest.skip(f"the example's fixed ports need a network namespace: {holder.output}")
        self._namespace = f"nsenter -t {holder.popen.pid} -U -n -u --preserve-credentials".split()
        self.env |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
        self.env = {key: text for key, text in self.env.items() if "_proxy" not in key.lower()}

    @contextlib.contextmanager
    def serving(self, source: Block | str, endpoint: str) -> Iterator[Process]:
        """Run commands that end with a server, from when it has written the file `endpoint`."""
        server = self.start(source)
        server.wait_for((self.folder / endpoint).exists)
        yield server
        server.stop()

    def close(self) -> None:
        """End all processes that are still running."""
        for process in reversed(self._processes):
            if process.popen.returncode != 0:
                process.stop()
