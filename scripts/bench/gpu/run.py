"""Time `mpidl train` from shards on this machine's GPU, beside PyTorch and JAX: make bench-gpu

Each part is a process. The parts of a stage prepare at the same time, and then have the GPU one
after the other. Each result goes into the table's file at once, so a part that fails or runs out
of time loses only its own remaining results. The exit status is then 1.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from scripts.bench.gpu.workloads import WORKLOADS

ROOT = Path(__file__).parents[3]
NAMES = [*WORKLOADS, "readme", "all-reduce"]
PEERS = {
    "eager": "eager PyTorch",
    "graph": "PyTorch, CUDA graph",
    "jax": "JAX, scan",
    "compiled": "torch.compile",
}
PART_SECONDS = 120  # with the GPU


class Table:
    """The results so far, as a Markdown file."""

    def __init__(self, path: Path, machine: str) -> None:
        self._path = path
        self._machine = machine
        self._times: dict[str, dict[str, list[float]]] = defaultdict(dict)
        self._notes: list[str] = []
        self._lock = threading.Lock()
        self.note("")

    def add(self, workload: str, contender: str, seconds: list[float]) -> None:
        """Store the median, the shortest and the longest time of a step."""
        print(f"{workload:16} {contender:9} {1e6 * seconds[0]:14,.1f} us", flush=True)
        with self._lock:
            self._times[workload][contender] = seconds
            self._path.write_text(self.format())

    def note(self, text: str) -> None:
        print(text, flush=True)
        with self._lock:
            self._notes.append(text)
            self._path.write_text(self.format())

    def format(self) -> str:
        rows = [["workload", "mpidl", *PEERS.values()], ["---"] * (2 + len(PEERS))]
        for workload, times in self._times.items():
            ours = times.get("mpidl")
            cells = [workload, ""]
            if ours:
                cells[1] = "{:,.1f} ({:,.1f} to {:,.1f})".format(*(1e6 * each for each in ours))
            for peer in PEERS:
                ratio = f" ({times[peer][0] / ours[0]:.2f}x)" if ours and peer in times else ""
                cells.append(f"{1e6 * times[peer][0]:,.1f}{ratio}" if peer in times else "")
            rows.append(cells)
        caption = f"{self._machine}. Microseconds per step; for each peer, mpidl's speedup."
        lines = [caption, "", *(f"| {' | '.join(row)} |" for row in rows)]
        return "\n".join([*lines, *(f"    {note}".rstrip() for note in self._notes), ""])


class Part:
    """A process in a folder of its own, which prints READY, and measures after a line of input."""

    def __init__(self, name: str, command: list[str], table: Table, logs: Path) -> None:
        self._name = name
        self._table = table
        self._log = logs / f"{name}.log"
        self._folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.is_ready = threading.Event()  # also if it has ended
        self._process = subprocess.Popen(
            command,
            cwd=self._folder.name,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self._log.open("w", buffering=1) as log:
            for line in self._process.stdout or ():
                log.write(line)
                kind, _, text = line.rstrip().partition(" ")
                if kind == "READY":
                    self.is_ready.set()
                elif kind == "TEXT":
                    self._table.note(text)
                elif kind == "RESULT":
                    workload, contender, *seconds = text.split()
                    self._table.add(workload, contender, [*map(float, seconds)])
        self.is_ready.set()

    def measure(self, seconds: float) -> bool:
        """Give the part the GPU for at most this long, and return whether it has succeeded."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write("\n")
            self._process.stdin.close()
        try:
            status = self._process.wait(max(seconds, 0))
            problem = f"exit status {status}" if status else ""
        except subprocess.TimeoutExpired:
            os.killpg(self._process.pid, signal.SIGKILL)
            problem = "out of time"
        self._reader.join(5)
        self._folder.cleanup()
        if problem:
            self._table.note(f"FAILED {self._name}: {problem}; see {self._log.name}")
        return not problem


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="PREFIX", help=f"default: all of {', '.join(NAMES)}")
    add("--kernels", action="store_true", help="also list the kernels of a step by their time")
    add("--no-peers", action="store_true", help="time only mpidl")
    add("--set", action="append", default=[], dest="settings", help="as for mpidl train")
    add("--minutes", type=float, default=9, help="for all parts together (default: %(default)s)")
    add("--out", type=Path, default=ROOT / "build/bench-gpu", help="for table.md and the logs")
    add("--emulated", action="store_true", help="try the benchmark on the emulator")
    args = parser.parse_args()
    if unknown := [given for given in args.names if not any(n.startswith(given) for n in NAMES)]:
        parser.error(f"unknown workload {unknown[0]!r}; choose from {', '.join(NAMES)}")
    args.names = [name for name in NAMES if name.startswith(tuple(args.names or [""]))]
    return args


def list_stages(args: argparse.Namespace, gpus: int) -> list[dict[str, list[str]]]:
    """Return the command of each part, by stage. The most common job comes first."""

    def command(file: str, *arguments: str) -> list[str]:
        small = ["--small"] * args.emulated
        return [sys.executable, "-m", f"scripts.bench.gpu.{Path(file).stem}", *arguments, *small]

    options = ["--kernels"] * args.kernels + [f"--set={setting}" for setting in args.settings]
    dense = [name for name in args.names if name in WORKLOADS and WORKLOADS[name].is_dense]
    small = {name: command("train.py", name, *options) for name in dense}
    for package, file in {"torch": "torch_peer.py", "jax": "jax_peer.py"}.items():
        if dense and find_spec(package) and not args.no_peers:
            small[package] = command(file, *dense)
    if "readme" in args.names:
        small["readme"] = command("readme_loop.py")
    if "all-reduce" in args.names:
        small["all-reduce"] = ["mpirun", "-n", str(max(gpus, 2)), *command("all_reduce.py")]
    large = {}
    for name in (name for name in args.names if name in WORKLOADS and name not in dense):
        large[name] = command("train.py", name, *options)
        if find_spec("torch") and not args.no_peers:
            large[f"torch-{name}"] = command("torch_peer.py", name)
    return [small, large]


def describe_machine(*, emulated: bool) -> tuple[str, int]:
    """Return the GPU with the versions of the software, and the number of GPUs."""
    from importlib.metadata import version

    from mpidl.backend.select import count_gpus, find_problem

    if emulated:
        return "An emulator, not a GPU: these times mean nothing", 2
    if problem := find_problem():
        sys.exit(f"no GPU to measure: {problem.what}; {problem.remedy}")
    import cupy

    name = cupy.cuda.runtime.getDeviceProperties(0)["name"].decode()
    peers = [f"{package} {version(package)}" for package in ("torch", "jax") if find_spec(package)]
    return ", ".join([name, f"CuPy {cupy.__version__}", *peers]), count_gpus()


def main() -> int:
    args = parse()
    end = time.monotonic() + 60 * args.minutes
    machine, gpus = describe_machine(emulated=args.emulated)
    paths = [os.environ.get("PYTHONPATH"), ROOT, args.emulated and ROOT / "tests/gpu/emulated"]
    os.environ["PYTHONPATH"] = os.pathsep.join(str(path) for path in paths if path)
    os.environ["MPIDL_BACKEND"] = "gpu"
    args.out.mkdir(parents=True, exist_ok=True)
    table = Table(args.out / "table.md", machine)
    for package in ("torch", "jax"):
        if not (args.no_peers or find_spec(package)):
            table.note(f"{package} is not installed, so it is not compared")
    succeeded = []
    for stage in list_stages(args, gpus):
        parts = [Part(name, command, table, args.out) for name, command in stage.items()]
        prepared = time.monotonic() + (end - time.monotonic()) * 2 / 3
        for part in parts:  # so that no preparation disturbs a measurement
            part.is_ready.wait(max(prepared - time.monotonic(), 0))
        for part in [part for part in parts if not part.is_ready.is_set()]:
            succeeded.append(part.measure(0))
            parts.remove(part)
        succeeded += [part.measure(min(end - time.monotonic(), PART_SECONDS)) for part in parts]
    print(f"\n{table.format()}\nwritten to {args.out / 'table.md'}")
    return 0 if all(succeeded) else 1


if __name__ == "__main__":
    sys.exit(main())
