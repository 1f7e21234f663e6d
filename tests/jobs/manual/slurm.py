"""A mock SLURM that runs jobs on this machine. Run as a script, this file is one of its commands.

tests/unit/cluster tests mpidl against a real SLURM. This mock only lets the manual's commands run.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.jobs.manual.terminal import Terminal

FIRST_JOB = 4711
PARTITION = "batch*|1-00:00:00|8|2|8000|(null)|up|1:2:1"  # 8 nodes of 2 cores
# The nodes share this machine, so their measured speeds would differ with its load
IDENTICAL_NODES = """
import sys
if "mpidl.cluster.probe.job" in sys.orig_argv:
    import runpy
    from mpidl.cluster.probe import job
    job.gflops = lambda: 123.0
    job._one_way = lambda context, other, nbytes, leads: 1e-6 + nbytes / 1e10
    runpy._run_module_as_main = lambda *_: job.main(*sys.argv[1:])  # not a fresh copy of it
"""


class MockSlurm:
    """Installs the commands. Jobs start when submitted, unless `hold` was called."""

    def __init__(self, terminal: Terminal) -> None:
        from tests.support.mock_commands import PYTHON_SHEBANG  # the commands cannot import it

        self.terminal = terminal
        for name in ("sbatch", "scancel", "sinfo", "squeue", "sacct", "srun", "scontrol"):
            terminal.install(name, PYTHON_SHEBANG + Path(__file__).read_text())

    def hold(self) -> None:
        """Leave jobs pending from now on, until `release` starts one."""
        (self.terminal.bin / "hold").touch()

    @property
    def jobs(self) -> list[dict[str, Any]]:
        """The submitted jobs, each with its `id`, sbatch `options` and `command`."""
        return read_jobs(self.terminal.bin)

    def release(self, job: dict[str, Any], task: str = "") -> str:
        """Run a pending job, or one task of an array, to its end and return its log."""
        status = launch(self.terminal.bin, job, task).wait()
        log = log_path(job, task).read_text()
        assert status == 0, log
        return log

    def wait(self, job: dict[str, Any]) -> str:
        """Wait until a running job has succeeded, and return its log."""
        deadline = time.monotonic() + 300
        while job_state(job) == "RUNNING" and time.monotonic() < deadline:
            time.sleep(0.05)
        assert job_state(job) == "COMPLETED", log_path(job).read_text()
        return log_path(job).read_text()

    def close(self) -> None:
        """Cancel all jobs."""
        for job in self.jobs:
            cancel(job)
            write_job(self.terminal.bin, job | {"canceled": True})


def read_jobs(state: Path) -> list[dict[str, Any]]:
    return [json.loads(path.read_text()) for path in sorted(state.glob("*.job"))]


def write_job(state: Path, job: dict[str, Any]) -> None:
    (state / f"{job['id']}.job").write_text(json.dumps(job))


def parse_options(words: list[str]) -> tuple[dict[str, str], list[str]]:
    """Split arguments into the leading `--name=value` options and the rest."""
    count = next((i for i, word in enumerate(words) if not word.startswith("--")), len(words))
    return dict(word[2:].partition("=")[::2] for word in words[:count]), words[count:]


def log_path(job: dict[str, Any], task: str = "") -> Path:
    name = job["options"].get("output", "slurm-%j.out")
    return Path(
        job["cwd"], name.replace("%j", job["id"]).replace("%A", job["id"]).replace("%a", task)
    )


def launch(state: Path, job: dict[str, Any], task: str = "") -> subprocess.Popen[bytes]:
    """Start the batch script. All of its nodes are this machine."""
    options = job["options"]
    ranks = int(options.get("nodes", 1)) * int(options.get("ntasks-per-node", 1))
    env = job["env"] | {
        "SLURM_JOB_ID": job["id"],
        "SLURM_NTASKS": options.get("ntasks", f"{ranks}"),
    }
    env |= {"PRTE_MCA_ras": "^slurm", "PRTE_MCA_plm": "^slurm", "PRTE_MCA_ess": "^slurm"}
    if task:
        env |= {"SLURM_ARRAY_JOB_ID": job["id"], "SLURM_ARRAY_TASK_ID": task}
    wrapper = f'bash "$@"; status=$?; echo $status > "{state}/{job["id"]}.status"; exit $status'
    with log_path(job, task).open("a") as log:
        command = ["bash", "-c", f"trap : TERM; {wrapper}", "job", *job["command"]]
        process = subprocess.Popen(
            command, cwd=job["cwd"], env=env, stdout=log, stderr=log, start_new_session=True
        )
    write_job(state, job | {"pid": process.pid, "status": f"{state}/{job['id']}.status"})
    return process


def job_state(job: dict[str, Any]) -> str:
    if "pid" not in job:
        return "CANCELLED" if job.get("canceled") else "PENDING"
    if not Path(job["status"]).exists():
        return "RUNNING"
    return "COMPLETED" if Path(job["status"]).read_text().strip() in ("0", "") else "FAILED"


def cancel(job: dict[str, Any]) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        deadline = time.monotonic() + 20
        if job_state(job) == "RUNNING":
            with contextlib.suppress(ProcessLookupError):
                os.killpg(job["pid"], number)
        while job_state(job) == "RUNNING" and time.monotonic() < deadline:
            time.sleep(0.05)


def submit(state: Path, words: list[str]) -> int:
    options, command = parse_options(words)
    lines = Path(command[0]).read_text().splitlines()
    directives = [
        word for line in lines if line.startswith("#SBATCH ") for word in line.split()[1:]
    ]
    job = {
        "id": str(FIRST_JOB + len(read_jobs(state))),
        "options": parse_options(directives)[0] | options,
        "command": command,
        "cwd": str(Path.cwd()),
        "env": dict(os.environ),
    }
    write_job(state, job)
    print(job["id"] if "parsable" in options else f"Submitted batch job {job['id']}", flush=True)
    if (state / "hold").exists():
        return 0
    process = launch(state, job)
    return process.wait() if "wait" in options else 0


def main(state: Path, command: str, words: list[str]) -> int:
    options, rest = parse_options(words)
    if "version" in options:
        print("slurm 24.05.8")
    elif command == "sbatch":
        return submit(state, words)
    elif command == "sinfo":
        print(PARTITION)
    elif command == "squeue":
        for job in read_jobs(state):
            print(f"{job['id']}|{job_state(job)}|None")
    elif command == "scancel":
        for job in read_jobs(state):
            if job["options"].get("job-name") == options["name"]:
                cancel(job)
    elif command == "srun":
        return subprocess.call(rest) if rest else print("pmix") or 0
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[0]).parent, Path(sys.argv[0]).name, sys.argv[1:]))
