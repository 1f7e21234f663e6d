"""Starts and ends many small jobs, and looks for what they leave behind.

    python -m tests.jobs.faults.starts [--repeats 1000] [--minutes 60] [--log FILE]

Each job ends in another way, at a random moment. Afterwards there must be no process of it, and
nothing in /dev/shm and in the folder for temporary files, but for what the MPI library forgets; the
folder of the run has only files with a meaning. Nobody else sees that /dev/shm, so that other jobs
on the machine do not count.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import msgspec

from tests.jobs.helpers import Job, finish, start
from tests.support.jobs.small_run import write_run

ENDS = ("kill -9 of a rank", "SIGTERM", "finish", "error", "SIGUSR1", "kill -9 of mpirun")
MARK = "STARTED_AS"  # in the environment of a job: tells its processes from others
PATIENCE = 20.0  # seconds after the end of mpirun in which the last process must go
LONGEST = 6.0  # seconds after which a job is struck at the latest
SHARED = Path("/dev/shm")
OF_MPI = "sm_segment."  # Open MPI 5 leaves that of a rank that was killed: 16 MiB
OF_MPIRUN = "ompi."  # the folder of an mpirun that was killed
CLONE_NEWNS, MS_REC, MS_PRIVATE = 0x20000, 1 << 14, 1 << 18
# What a run may have in its folder at any time, whoever was killed
KNOWN = re.compile(
    r"checkpoints/(step-\d{8}|best)\.h5(\.partial|\.superseded(-\d+)?|\.bad)?|checkpoints/"
    r"(restarts|attempts)\.json(\.partial)?|config\.json|metrics\.jsonl|training\.png|"
    r"report\.html|confusion\.json|simulated-faults-\d+\.txt|tensorboard/events\..*|"
    r"(errors|ranges|baselines|comparison|pictures)\.bin|flight/limits\.json|"
    r"checkpoints/\.provisional|"
    r"flight/[\d-]+/node-\d{5}\.flight|\.mpidl\.lock"  # the next job takes it over
)


class Played(msgspec.Struct, frozen=True):
    """A line of the log: one job.

    Attributes:
        end: One of ENDS.
        seconds: After which it was struck.
        status: Of mpirun.
        left: What it has left behind.
    """

    end: str
    seconds: float
    status: int
    left: tuple[str, ...]


def own_shared_memory() -> None:
    """Give this process and its children a /dev/shm that nobody else writes to.

    Raises:
        OSError: The kernel refuses: it needs root.
    """
    library = ctypes.CDLL(None, use_errno=True)
    private = MS_REC | MS_PRIVATE
    done = (
        library.unshare(CLONE_NEWNS) == 0
        and library.mount(b"none", b"/", None, ctypes.c_ulong(private), None) == 0
        and library.mount(b"tmpfs", bytes(SHARED), b"tmpfs", ctypes.c_ulong(0), None) == 0
    )
    if not done:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def processes(mark: str) -> dict[int, str]:
    """The processes of a job, with their command lines."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            if f"{MARK}={mark}".encode() in (folder / "environ").read_bytes().split(b"\0"):
                command = (folder / "cmdline").read_bytes().replace(b"\0", b" ")
                if command:  # a zombie has none
                    found[int(folder.name)] = command.decode(errors="replace").strip()
        except OSError:
            continue
    return found


def play(folder: Path, end: str, seconds: float) -> Played:
    """Start a job, end it, and look for what is left.

    Args:
        folder: With run.toml and its data.
        end: One of ENDS.
        seconds: After which it is struck.
    """
    temporary = folder / "tmp"
    temporary.mkdir(exist_ok=True)
    mark = f"{os.getpid()}-{time.monotonic_ns()}"
    begin = random.choice(("--overwrite", "--auto-resume"))
    command = ["mpidl", "train", str(folder / "run.toml"), "--set", "train.epochs=1", begin]
    if end == "error":
        command += ["--simulate", f"error:{random.randrange(2)}@step=1..21"]
    elif end != "finish":
        command += ["--set", "train.epochs=1000"]
    job = start(2, *command, TMPDIR=str(temporary), **{MARK: mark})
    if end not in ("finish", "error"):
        time.sleep(seconds)
        strike(job.pid, end, mark)
    done: Job = finish(job)
    deadline = time.monotonic() + PATIENCE
    while (left := processes(mark)) and time.monotonic() < deadline:
        time.sleep(0.05)
    for process in left:
        os.kill(process, signal.SIGKILL)
    run = folder / "run"
    found = [f"process: {command}" for command in left.values()]
    paths = [*SHARED.iterdir(), *temporary.iterdir()]
    forgotten = (OF_MPI, OF_MPIRUN) if end == "kill -9 of mpirun" else (OF_MPI,)
    found += [str(path) for path in paths if not path.name.startswith(forgotten)]
    files = [str(path.relative_to(run)) for path in run.rglob("*") if path.is_file()]
    found += [f"run/{name}" for name in files if not KNOWN.fullmatch(name)]
    if end == "finish":
        found += [f"run/{name}" for name in files if name.endswith((".partial", ".lock"))]
        found += [f"status {done.status}: {done.err[-500:]}"] if done.status else []
    for path in paths:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    return Played(end, seconds, done.status, tuple(found))


def strike(process: int, end: str, mark: str) -> None:
    """End a running job.

    Args:
        process: That was started.
        end: One of ENDS, but for those that come by themselves.
        mark: Of the job.
    """
    children = Path(f"/proc/{process}/task/{process}/children").read_text().split()
    if not children:
        return  # it has ended
    if end == "kill -9 of a rank":
        ranks: list[int] = []
        while not ranks and Path(f"/proc/{children[0]}/environ").exists():  # or it runs to its end
            ranks = [one for one, words in processes(mark).items() if "python" in words.split()[0]]
        if ranks:
            os.kill(random.choice(ranks), signal.SIGKILL)
    elif end == "kill -9 of mpirun":
        os.kill(int(children[0]), signal.SIGKILL)
    else:
        os.kill(int(children[0]), getattr(signal, end))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--repeats", type=int, default=1000)
    parser.add_argument("--minutes", type=float, default=1e6, help="begin no job after that")
    parser.add_argument("--log", type=Path, help="add outcomes there, and count those in it")
    args = parser.parse_args()
    own_shared_memory()
    log = args.log or Path(tempfile.mkdtemp()) / "starts.jsonl"
    end = time.monotonic() + 60 * args.minutes
    with tempfile.TemporaryDirectory(prefix="mpidl-starts-") as made:
        write_run(Path(made))
        for number in range(len(read_log(log)), args.repeats):
            if time.monotonic() > end:
                break
            played = play(Path(made), ENDS[number % len(ENDS)], random.uniform(0, LONGEST))
            with log.open("ab") as file:
                file.write(msgspec.json.encode(played) + b"\n")
            if played.left:
                print(f"{played.end} after {played.seconds:.2f} s left {played.left}", flush=True)
    outcomes = read_log(log)
    bad = Counter(one.end for one in outcomes if one.left)
    for name, count in Counter(one.end for one in outcomes).items():
        print(f"{name}: {count} jobs, {bad[name]} of them have left something behind")
    return int(bool(bad))


def read_log(path: Path) -> list[Played]:
    """What has been played so far."""
    lines = path.read_bytes().splitlines() if path.exists() else []
    return [msgspec.json.decode(line, type=Played) for line in lines]


if __name__ == "__main__":
    sys.exit(main())
