"""Pools of ranks: one mpirun serves many `mpidl` commands of the tests.

Starting Python, MPI and the libraries on each rank costs more than most of the runs under test. A
pool is started for each number of ranks at its first command; each rank reads commands from a named
pipe, so that ranks without work sleep, and ends when the tests do. A command that fails on all
ranks together leaves them in order, and they take the next one; a rank that fails alone, aborts or
is killed ends the pool, just as it would have ended a job of its own: exit status and messages are
those of its mpirun. The next command gets a new pool. At the end all pools must finalize MPI, with
everything that their commands left behind.

As a program (python -m tests.jobs.pool FOLDER) it is one rank of a pool.
"""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.paths import ROOT

LIMIT = 400  # seconds for a command
TOGETHER = 60  # seconds for the other ranks, where one has ended with an error
LIFE = 3600  # and for a pool, should the tests themselves be killed
ENVIRONMENTS = 2  # pools that are kept for each number of ranks
FULL_COLLECTION = 25  # commands between garbage collections that include old objects
WARM_SCRIPTS = "TEST_WARM_SCRIPTS"  # set by the fixture of that name, for startup/sitecustomize.py
Variables = dict[str, str]


class Pool:
    """The ranks of one mpirun, and their commands.

    Args:
        ranks: How many.
        environment: Of mpirun.
        program: The module that is one rank.
        launcher: Options of mpirun.

    Attributes:
        process: `timeout`, which has started mpirun.
    """

    def __init__(
        self,
        ranks: int,
        environment: dict[str, str],
        program: str = __name__,
        launcher: tuple[str, ...] = (),
    ) -> None:
        self.ranks, self.environment = ranks, environment
        self._made = tempfile.TemporaryDirectory(prefix="mpidl-pool-")
        self.folder = Path(self._made.name)
        for rank in range(ranks):
            os.mkfifo(self.folder / f"rank{rank}")
        with (self.folder / "out").open("w") as out, (self.folder / "err").open("w") as err:
            limit, rank = (
                ("timeout", "--kill-after=10", str(LIFE)),
                ("python", "-m", program, str(self.folder)),
            )
            self.process = subprocess.Popen(
                [*limit, "mpirun", *launcher, "-n", str(ranks), *rank],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                env=environment,
                start_new_session=True,
                cwd=ROOT,
            )
        self._pipes = [self._open(self.folder / f"rank{rank}") for rank in range(ranks)]
        self._count = 0

    def _open(self, path: Path) -> int:
        """The pipe to a rank, once the rank has come to read it."""
        deadline = time.monotonic() + LIMIT
        while self.alive and time.monotonic() < deadline:
            with suppress(OSError):
                return os.open(path, os.O_WRONLY | os.O_NONBLOCK)
            time.sleep(0.005)
        self.kill()
        raise AssertionError(
            f"{self.ranks} ranks did not start\n{(self.folder / 'err').read_text()}"
        )

    def run(
        self,
        args: tuple[str, ...],
        *,
        curves: bool = False,
        variables: Variables | None = None,
        folder: Path | None = None,
    ) -> tuple[int, str, str]:
        """Run `mpidl ARGS` on all ranks.

        Args:
            curves: Draw training.png at the end of a training run.
            variables: Environment variables for this command only.
            folder: Its working directory; by default the current one.

        Returns:
            Exit status, stdout and stderr.

        Raises:
            AssertionError: It hangs.
        """
        self._count += 1
        request = self.folder / f"{self._count}.json"
        cwd = str(folder or Path.cwd())
        wanted = {"args": args, "cwd": cwd, "curves": curves, "env": variables or {}}
        request.write_text(json.dumps(wanted))
        for pipe in self._pipes:
            os.write(pipe, f"{request}\n".encode())
        statuses = self._wait(request, args)
        out, err = self._text(request, "out"), self._text(request, "err")
        if len(statuses) == self.ranks:
            return max(statuses), out, err
        return (
            self.process.wait(),
            out + (self.folder / "out").read_text(),
            err + (self.folder / "err").read_text(),
        )

    def _wait(self, request: Path, args: tuple[str, ...]) -> list[int]:
        """The exit statuses of the ranks; fewer where the pool has ended."""
        ends = [request.with_suffix(f".{rank}.done") for rank in range(self.ranks)]
        deadline = time.monotonic() + LIMIT
        while True:
            alive = self.alive  # before the look: what ranks have written at their end counts
            found = [int(end.read_text()) for end in ends if end.exists()]
            if len(found) == self.ranks or not alive:
                return found
            if any(found):
                deadline = min(deadline, time.monotonic() + TOGETHER)
            if time.monotonic() > deadline:
                self.kill()
                what = f"the command hung ({found} of {self.ranks} ranks have ended): {args}"
                raise AssertionError(f"{what}\n{self._text(request, 'err')}")
            time.sleep(0.005)

    def _text(self, request: Path, kind: str) -> str:
        paths = [request.with_suffix(f".{rank}.{kind}") for rank in range(self.ranks)]
        return "".join(path.read_text(errors="replace") for path in paths if path.exists())

    @property
    def alive(self) -> bool:
        """Whether the ranks still run."""
        return self.process.poll() is None

    def close(self) -> None:
        """Let the ranks end; they must do so in order."""
        ended = not self.alive
        for pipe in self._pipes:
            os.close(pipe)
        if ended:
            return
        try:
            status = self.process.wait(60)
        except subprocess.TimeoutExpired:
            self.kill()
            status = -1
        assert status == 0, (
            f"{self.ranks} ranks did not end in order ({status})\n"
            f"{(self.folder / 'err').read_text()}"
        )

    def kill(self) -> None:
        """End mpirun and its ranks at once."""
        self.process.terminate()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()


class Pools:
    """For each number of ranks, the pools of the most recently used environments."""

    def __init__(self, program: str = __name__) -> None:
        self._program = program
        self._pools: list[Pool] = []  # the most recently used pool is the last

    def run(
        self, ranks: int, args: tuple[str, ...], environment: dict[str, str], *, curves: bool
    ) -> tuple[int, str, str]:
        """Run a command with `Pool.run` on the matching pool."""
        return self.get(ranks, environment).run(args, curves=curves)

    def get(self, ranks: int, environment: dict[str, str]) -> Pool:
        """Return the pool with these ranks and this environment, and start it if necessary."""
        environment = {name: value for name, value in environment.items() if name != WARM_SCRIPTS}
        candidates = [pool for pool in self._pools.copy() if pool.ranks == ranks]
        for pool in candidates:
            if pool.alive and pool.environment == environment:
                self._pools.remove(pool)
                self._pools.append(pool)
                return pool
        candidates.sort(key=lambda pool: pool.alive)
        if len(candidates) == ENVIRONMENTS:
            self._pools.remove(candidates[0])
            candidates[0].close()
        pool = Pool(ranks, environment, self._program)
        self._pools.append(pool)
        return pool

    def close(self) -> None:
        """End all pools; raises AssertionError if one does not end in order."""
        while self._pools:
            self._pools.pop().close()


# --- one rank ---


def redirect(number: int, path: Path) -> None:
    """From now on what is written to a file descriptor, also by libraries, goes to a file."""
    (sys.stdout if number == 1 else sys.stderr).flush()
    with path.open("wb") as file:
        os.dup2(file.fileno(), number)


def serve(folder: Path, main: Callable[[list[str]], int]) -> None:
    """Run commands until there are no more."""
    from mpidl.comm import context, launcher

    # `mpidl serve` lowers the priority of its workers, which would starve them in later commands
    os.nice = lambda increment: 0
    rank = launcher.rank()
    for count, line in enumerate((folder / f"rank{rank}").open(), 1):
        request = Path(line.strip())
        wanted: dict[str, Any] = json.loads(request.read_text())
        os.chdir(wanted["cwd"])
        for number, kind in (1, "out"), (2, "err"):
            redirect(number, request.with_suffix(f".{rank}.{kind}"))
        with drawing(wanted["curves"]), exported(wanted["env"]):
            status = run(main, wanted["args"])
        if count % FULL_COLLECTION == 0:
            gc.unfreeze()
        gc.collect()  # closes shared files that a run has left open: collective
        gc.freeze()  # scanning the objects of imported libraries takes longer than most commands
        if (known := context.current()) is not None:
            known.barrier()  # nobody needs this rank's help any more: it may sleep
        sys.stdout.flush()
        sys.stderr.flush()
        end = request.with_suffix(f".{rank}.done")
        end.with_suffix(".writing").write_text(str(status))
        end.with_suffix(".writing").rename(end)
    os.chdir("/")


@contextmanager
def exported(variables: Variables) -> Iterator[None]:
    """Set environment variables for the duration of a block."""
    previous = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(previous)


@contextmanager
def drawing(curves: bool) -> Iterator[None]:
    """Without curves: drawing them takes longer than most runs of the tests."""
    from mpidl.report.charts import plot_run
    from mpidl.train.observers import metrics as observers

    drawn = observers.plot_run
    observers.plot_run = plot_run if curves else lambda *args, **options: None
    try:
        yield
    finally:
        observers.plot_run = drawn


def run(main: Callable[[list[str]], int], args: list[str]) -> int:
    """The exit status of a command."""
    try:
        return main(args)
    except SystemExit as error:  # of the parser of the command line
        return error.code if isinstance(error.code, int) else int(error.code is not None)


if __name__ == "__main__":
    from mpidl.cli.main import main

    serve(Path(sys.argv[1]), main)
