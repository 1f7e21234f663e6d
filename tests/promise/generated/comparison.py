"""Runs a program with two source trees, and finds the first result that the newer one changes."""

import compileall
import json
import re
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from pathlib import Path
from typing import NamedTuple

import h5py
import numpy as np

from tests.jobs.helpers import LIMIT, Job, environment
from tests.jobs.pool import Pools
from tests.paths import ROOT
from tests.promise.generated.programs import draw_program

LAST_RELEASE = "0.15.0"
LAST_COMMIT = "89a5ea642"
VERDICTS = "different", "invalid"
TOLERANCE = 1e-3  # relative to the largest value of an array
# Keys of JSON results that hold messages, suggestions, times or storage details
IGNORED = re.compile(
    r"notes|reading|why|index|layout|slow|plan|.*seconds|.*_per_second|.*bytes.*|memory.*|sha256"
)


def extract_release():
    """Return the source tree of the last release, which is taken from the git history once."""
    folder = ROOT / "build" / "releases" / LAST_COMMIT
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        partial = tempfile.mkdtemp(dir=folder.parent)
        command = "git", "archive", LAST_COMMIT, "mpidl", "kernels", "mpidl_autoload.py"
        archive = subprocess.run(command, cwd=ROOT, capture_output=True)
        if archive.returncode:
            raise LookupError(f"the git history lacks {LAST_RELEASE}: git fetch --unshallow")
        subprocess.run(["tar", "-x", "-C", partial], input=archive.stdout, check=True)
        compileall.compile_dir(partial, ddir=folder, quiet=1)  # ranks write no bytecode
        Path(partial).rename(folder)
    return folder


class Tree:
    """The pools of ranks that import mpidl from one source tree."""

    def __init__(self, source):
        self._home = tempfile.TemporaryDirectory(prefix="mpidl-home-")
        self._pools = Pools("tests.promise.generated.rank")
        # Both trees use NumPy kernels, so that no release needs to be compiled.
        self._environment = environment(MPIDL_CPU_LEVEL="none", MPIDL_BIND="none")
        self._environment |= {"XDG_CONFIG_HOME": self._home.name, "OMP_NUM_THREADS": "1"}
        paths = source, ROOT, self._environment["PYTHONPATH"]
        self._environment |= {"PYTHONPATH": ":".join(map(str, paths)), "PYTHONSAFEPATH": "1"}

    def run(self, step, folder):
        """Return the job of a step, and its results: its JSON object, and the files it writes."""
        before = set(folder.iterdir())
        job = self._start(step, folder)
        if job.status or not step.compares_results:
            return job, {}
        job.out = job.out.replace(str(folder), ".")
        results = {"json": job.result}
        for path in sorted(set(folder.iterdir()) - before):
            if path.name.startswith(("read-", "predicted")):
                results[path.name] = read_arrays(path)
        if step.words[0] in ("train", "fit"):
            records = read_records(folder / "run/metrics.jsonl")
            results["evaluations"] = [
                [record["step"], record["loss"]]
                for record in records
                if record["kind"] == "evaluation"
            ]
        return job, results

    def _start(self, step, folder):
        if not step.is_command:
            pool = self._pools.get(step.ranks, self._environment)
            return Job(*pool.run(tuple(step.words), folder=folder))
        command = ["timeout", "--kill-after=10", str(LIMIT)]
        if step.ranks > 1:
            command += ["mpirun", "-n", str(step.ranks)]
        options = {"env": self._environment, "stdin": subprocess.DEVNULL, "capture_output": True}
        done = subprocess.run([*command, *step.words], cwd=folder, text=True, **options)
        return Job(done.returncode, done.stdout, done.stderr)

    def close(self):
        self._pools.close()
        self._home.cleanup()


def read_records(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def read_arrays(path):
    if path.suffix == ".npz":
        with np.load(path) as file:
            return dict(file)
    if path.suffix == ".h5":
        with h5py.File(path) as file:
            arrays = {name: item for name, item in file.items() if hasattr(item, "shape")}
            # NetCDF's placeholder for a dimension without a coordinate holds no values.
            return {
                name: item[()]
                for name, item in arrays.items()
                if name in ("done", "sums")
                or "not a netCDF variable" not in str(item.attrs.get("NAME"))
            }
    return read_records(path)


def find_difference(old, new, name=""):
    """Describe the first value of `old` that `new` lacks or changes. Keys may be added."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            if name.startswith(" json") and IGNORED.fullmatch(key):
                continue
            if key not in new:
                return f"{name} {key} is missing"
            if difference := find_difference(value, new[key], f"{name} {key}"):
                return difference
        return ""
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = enumerate(zip(old, new, strict=True))
        return next(filter(None, (find_difference(*pair, f"{name} {n}") for n, pair in pairs)), "")
    if isinstance(old, np.ndarray) and isinstance(new, np.ndarray):
        if (old.dtype, old.shape) != (new.dtype, new.shape):
            return f"{name} is {new.dtype}{new.shape}, was {old.dtype}{old.shape}"
        return "" if are_close(old, new) else f"{name} has other values"
    if isinstance(old, float) and isinstance(new, float):
        is_equal = are_close(np.array(old), np.array(new))
    else:
        is_equal = type(old) is type(new) and old == new
    return "" if is_equal else f"{name} is {new!r:.300}, was {old!r:.300}"


def are_close(old, new):
    if old.dtype.kind != "f":
        return np.array_equal(old, new)
    largest = np.abs(old[np.isfinite(old)]).max(initial=0.01)
    return np.allclose(old, new, rtol=0, atol=TOLERANCE * largest, equal_nan=True)


class Outcome(NamedTuple):
    """The result for one seed.

    Attributes:
        verdict: The most severe of the `VERDICTS` of its steps, or "same". A step is "invalid" if
            it fails with the older tree.
        has_succeeded: Whether all steps succeed with the older tree.
    """

    verdict: str
    has_succeeded: bool
    detail: str = ""


def compare(seed, old, new, folder):
    """Run a program with two trees, each in its own copy of the inputs under `folder`."""
    (folder / "old").mkdir(parents=True)
    with chdir(folder / "old"):
        steps = draw_program(seed)
    shutil.copytree(folder / "old", folder / "new", symlinks=True)
    details = {}  # the first line of each verdict
    is_comparable = True
    for step in steps:
        with ThreadPoolExecutor(1) as thread:
            pending = thread.submit(new.run, step, folder / "new") if is_comparable else None
            job, expected = old.run(step, folder / "old")
        if job.status:
            details.setdefault("invalid", f"{step}: {summarize_error(job)}")
            if step.has_dependents:
                break
        elif pending and (difference := describe_change(expected, *pending.result())):
            details.setdefault("different", f"{step}:{difference}")
            is_comparable = not step.has_dependents  # later differences would follow from it
    verdict = next((name for name in VERDICTS if name in details), "same")
    return Outcome(verdict, "invalid" not in details, details.get(verdict, ""))


def describe_change(expected, job, actual):
    if job.status:
        return f" status {job.status}: {summarize_error(job)}"
    return find_difference(expected, actual)


def summarize_error(job):
    return " ".join(job.err[max(job.err.lower().rfind("error"), 0) :].split())[:300]
