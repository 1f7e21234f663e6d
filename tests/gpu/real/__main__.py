"""Test mpidl on this machine's GPU: make test-gpu

Each job of jobs.py runs in its own folder, once on the GPU and once on the CPU, and their losses
and predictions are compared. Several jobs run at a time, and several ranks may share one GPU.

The exit status is 0 if all jobs pass, 1 if one fails, and 2 if one could not run or finish.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import numpy as np

from tests.gpu.real.jobs import JOBS, PRELUDE, RACING, RANDOM
from tests.paths import ROOT

PASSED, FAILED, INCOMPLETE = "ok", "FAILED", "INCOMPLETE"
JOB_SECONDS = 240  # so that a job that hangs leaves time for the others


def parse():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="JOB", help=f"default: all of {', '.join(JOBS)}")
    add("--minutes", type=float, default=7, help="for all jobs together (default: %(default)s)")
    add("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="processes at a time")
    add("--logs", type=Path, default=ROOT / "build/test-gpu", help="default: build/test-gpu")
    add("--emulated", action="store_true", help="use the emulators, at small sizes")
    args = parser.parse_args()
    if unknown := [name for name in args.names if name not in JOBS]:
        parser.error(f"unknown job {unknown[0]!r}; choose from {', '.join(JOBS)}")
    return args


def make_environment(job, backend, emulated):
    variables = {
        "ROOT": str(ROOT),
        "PROGRAMS": str(Path(__file__).with_name("programs")),
        "MPIDL_BACKEND": backend,
        "STEPS": "6" if emulated else "24",
        "SMALL": "1" if emulated else "",
        "OMP_NUM_THREADS": "1",
        "PS4": "+ [$SECONDS s] ",
    }
    paths = [os.environ.get("PYTHONPATH"), str(ROOT)]
    if backend == "numpy":
        variables["CUDA_VISIBLE_DEVICES"] = ""
    elif emulated:
        paths.append(str(ROOT / "tests/gpu/emulated"))
        variables["MPIDL_STANDIN"] = "devices=2"
        if "torch" in job.needs:
            variables["MPIDL_TEST_DEVICE"] = "cupy"
    else:
        variables["MPIDL_TEST_GPU"] = "1"
    return os.environ | variables | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}


def read_results(folder):
    """Return the losses of each run in a job's folder, and the arrays of its result files."""
    results = {}
    for path in folder.glob("runs/*/metrics.jsonl"):
        records = map(json.loads, path.read_text().splitlines())
        losses = {(r["step"], r["kind"]): r["loss"] for r in records if "loss" in r}
        results[f"losses of {path.parent.name}"] = np.array([losses[k] for k in sorted(losses)])
    for path in folder.glob("*.result.npz"):
        with np.load(path) as arrays:
            results |= {f"{name} of {path.name}": arrays[name] for name in arrays}
    return {name: values for name, values in results.items() if values.dtype.kind == "f"}


def compare(job, on_gpu, on_cpu):
    """Return the state of a job and its largest difference, relative to the largest value."""
    if not on_cpu or on_gpu.keys() != on_cpu.keys():
        return FAILED, f"the GPU has the results {list(on_gpu)}, and the CPU {list(on_cpu)}"
    differences = {}
    for name, expected in on_cpu.items():
        actual, scale = on_gpu[name], np.abs(expected).max()
        if job.tolerance in (RANDOM, RACING) and name.startswith("losses"):
            actual, expected = actual[-1:], expected[-1:]  # other ranks may take the logged steps
            scale = scale if job.tolerance == RACING else abs(expected[0])
        if actual.shape != expected.shape:
            return FAILED, f"{name}: {actual.shape} on the GPU, but {expected.shape} on the CPU"
        difference = np.abs(actual - expected).max() / scale
        differences[name] = np.nan_to_num(difference, nan=np.inf)
    worst = max(differences, key=differences.get)
    state = PASSED if differences[worst] <= job.tolerance else FAILED
    return state, f"{worst} differ by {differences[worst]:.1e} (limit {job.tolerance:g})"


class Runner:
    def __init__(self, args):
        self._args = args
        self._end = time.monotonic() + 60 * args.minutes

    def run(self, name):
        """Run a job on both devices; print and return its state."""
        job, started = JOBS[name], time.monotonic()
        state, detail = self._judge(name, job)
        line = f"{state:10} {name:16} {time.monotonic() - started:4.0f} s  {detail}"
        print(line.rstrip(), flush=True)
        return state

    def _judge(self, name, job):
        if missing := [package for package in job.needs if not find_spec(package)]:
            return INCOMPLETE, f"needs {', '.join(missing)}"
        results = []
        for backend in ("gpu", "numpy") if job.tolerance else ("gpu",):
            log = self._args.logs / f"{name}.{backend}.log"
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                status = self._execute(job, backend, folder, log)
                if status is None:
                    return INCOMPLETE, f"out of time; see {log}"
                if status:
                    return FAILED, f"exit status {status}; see {log}"
                results.append(read_results(Path(folder)))
        return compare(job, *results) if job.tolerance else (PASSED, "")

    def _execute(self, job, backend, folder, log):
        """Return the exit status of a job's script, or None if it ran out of time."""
        seconds = self._end - time.monotonic()
        if seconds <= 0:
            return None
        with log.open("w") as output:
            process = subprocess.Popen(
                ["bash", "-c", PRELUDE + job.script],
                cwd=folder,
                env=make_environment(job, backend, self._args.emulated),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        with suppress(subprocess.TimeoutExpired):
            return process.wait(seconds if self._args.emulated else min(seconds, JOB_SECONDS))
        os.killpg(process.pid, signal.SIGTERM)  # mpirun then ends its ranks
        time.sleep(3)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        return None


def main():
    args = parse()
    names = args.names or list(JOBS)
    if args.emulated:
        names = [name for name in names if JOBS[name].runs_emulated]
        print("on the emulators, not on a GPU")
    else:
        from mpidl.backend.select import find_problem

        if problem := find_problem():
            sys.exit(f"no GPU to test: {problem.what}; {problem.remedy}")
    args.logs.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(args.jobs) as pool:
        states = list(pool.map(Runner(args).run, names))
    print(", ".join(f"{states.count(state)} {state}" for state in dict.fromkeys(states)))
    return 1 if FAILED in states else 2 if INCOMPLETE in states else 0


if __name__ == "__main__":
    sys.exit(main())
