"""Count each rank's messages, file-system calls, files and bytes as the number of ranks grows.

    python scripts/bench/scale/counts.py 4 16 64

Each rank count is one `mpidl train` job under strace: start, steps, one checkpoint, then rank 1
hangs. All messages go over TCP on the loopback interface, without shared memory, so the counts
include the messages that the MPI library sends for its collectives. Needs Open MPI and strace.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from pathlib import Path
from statistics import median_low

MARKER = "/proc/mpidl-phase/"  # a rank looks up this path to mark a phase in its trace
CHECKPOINT_STEP, HANG_STEP = 8, 10
TRANSFERS = ("read", "pread64", "preadv", "preadv2", "write", "pwrite64", "pwritev", "pwritev2")
OTHER_CALLS = ("writev", "sendmsg", "sendto", "fsync", "fdatasync", "getdents64", "fallocate")
COLUMNS = ("messages", "bytes sent", "path lookups", "file calls", "files created", "file bytes")
CALL = re.compile(
    r'(\w+)\((?:AT_FDCWD<[^>]*>, )?(?:\d+<([^>]*)>)?(?:, )?(?:"([^"]*)")?.* = (-?\d+)'
)
NODE_LOCAL = ("/proc", "/sys", "/dev", "/memfd")  # served by the kernel, not by a file server
SETTINGS = f"""
[data]
train = "data"
[model]
name = "mlp"
hidden = [64]
[train]
global_batch = 256
output = "run"
[checkpoint]
every_steps = {CHECKPOINT_STEP}
mode = "sync"
"""


def run_rank() -> int:
    """Run `mpidl train` as one rank, with markers and a short timeout for the hang."""
    from mpidl.cli.main import main
    from mpidl.collectives import group
    from mpidl.comm import phases, watchdog

    def mark(phase: str, step: int) -> None:
        if phase == "read" and step == HANG_STEP:
            phase, watchdog._limit = "hang", lambda: 10.0
        if phase in ("read", "checkpoint", "hang"):
            os.access(f"{MARKER}{phase}-{step}", os.F_OK)

    group.has_room = lambda nbytes: False  # as if each rank had its own node
    phases.listen(mark)
    return main(["train", "run.toml", "--overwrite", "--simulate", f"hang:1@step={HANG_STEP}"])


def read_calls(trace: Path) -> list[str]:
    """Return the system calls of a trace, joining those that another thread has interrupted."""
    calls, unfinished = [], {}
    for line in trace.read_text(errors="replace").splitlines():
        thread, _, call = line.partition(" ")
        call = call.strip()
        if call.endswith("<unfinished ...>"):
            unfinished[thread] = call.removesuffix("<unfinished ...>")
        else:
            calls.append(unfinished.pop(thread, "") + call)
    return calls


def count(trace: Path) -> dict[str, dict[str, int]]:
    """Return one rank's counts for each phase; for steps, the median step."""
    phases: dict[str, Counter[str]] = defaultdict(Counter)
    counts, created = phases["start"], set()
    for call in read_calls(trace):
        if not (match := CALL.match(call)):
            continue
        name, opened, text, result = match[1], match[2] or "", match[3] or "", int(match[4])
        is_lookup = name not in (*TRANSFERS, *OTHER_CALLS, "getcwd") and bool(text)
        path = text if is_lookup else opened
        if path.startswith(MARKER):
            counts = phases[path.removeprefix(MARKER)]
        elif path.startswith("socket:") and name in ("writev", "sendmsg", "sendto", "write"):
            counts.update({"messages": 1, "bytes sent": max(result, 0)})
        elif (is_lookup or path.startswith("/")) and not path.startswith(NODE_LOCAL):
            counts.update({"file calls": 1, "path lookups": is_lookup})
            counts["file bytes"] += max(result, 0) * (name in TRANSFERS)
            if "O_CREAT" in call and result >= 0 and path not in created:
                created.add(path)
                counts["files created"] += 1
    steps = [phases[f"read-{step}"] for step in range(2, CHECKPOINT_STEP)]
    return {
        "start": phases["start"],
        "step": {column: median_low(step[column] for step in steps) for column in COLUMNS},
        "checkpoint": phases[f"checkpoint-{CHECKPOINT_STEP}"],
        "hang": phases[f"hang-{HANG_STEP}"],
    }


def measure(ranks: int, folder: Path) -> list[dict[str, dict[str, int]]]:
    """Run a job with one shard for each rank, and return the counts of each rank."""
    import numpy as np

    rng, command = np.random.default_rng(0), [sys.executable, "-m", "mpidl"]
    np.savez(folder / "raw.npz", x=rng.random((4096, 20), np.float32), y=rng.integers(0, 3, 4096))
    (folder / "run.toml").write_text(SETTINGS)
    shard = [*command, "shard", "raw.npz", "--out", "data", "--shards", str(ranks)]
    subprocess.run(shard, cwd=folder, check=True, capture_output=True)
    warm_up = ["mpirun", "-n", "2", *command, "train", "run.toml", "--set", "train.max_steps=1"]
    subprocess.run(warm_up, cwd=folder, check=True, capture_output=True)  # writes the bytecode
    calls = ",".join(("%file", *TRANSFERS, *OTHER_CALLS))
    strace = f"strace -f -y -s 0 --seccomp-bpf -e trace={calls} -o trace.$OMPI_COMM_WORLD_RANK"
    tcp = ["--mca", "pml", "ob1", "--mca", "btl", "tcp,self", "--mca", "btl_tcp_if_include", "lo"]
    tcp += ["--mca", "threads_pthreads_nanosleep_time", "10000000"]  # waiting ranks free the cores
    rank = ["sh", "-c", f'exec {strace} "$0" "$1" --rank', sys.executable, Path(__file__).resolve()]
    job = subprocess.run(
        ["mpirun", "--timeout", "900", "-n", str(ranks), *tcp, *rank],
        cwd=folder,
        capture_output=True,
        text=True,
    )
    if job.stderr.count("rank 1 has not arrived") != 1 or "does not answer" in job.stderr:
        sys.exit(f"the hang was not reported correctly:\n{job.stderr[-3000:]}")
    return [count(folder / f"trace.{rank}") for rank in range(ranks)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ranks", type=int, nargs="*", default=[4, 16, 64])
    print("Each cell: the maximum over all ranks but rank 0 (rank 0).\n")
    print(f"| phase | ranks | {' | '.join(COLUMNS)} |\n|{' --- |' * (2 + len(COLUMNS))}")
    rows = defaultdict(list)
    for ranks in parser.parse_args().ranks:
        with tempfile.TemporaryDirectory() as folder:
            root, *others = measure(ranks, Path(folder))
        for phase, counts in root.items():
            cells = (f"{max(o[phase][c] for o in others):,} ({counts[c]:,})" for c in COLUMNS)
            rows[phase].append(f"| {phase} | {ranks} | {' | '.join(cells)} |")
    print("\n".join(row for phase in rows.values() for row in phase))


if __name__ == "__main__":
    sys.exit(run_rank() if sys.argv[1:] == ["--rank"] else main())
