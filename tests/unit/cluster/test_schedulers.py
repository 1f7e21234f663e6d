"""What batch systems print, and how it is understood."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.cluster.profile import ClusterConfig, ClusterProfile
from mpidl.cluster.schedulers import SCHEDULERS, find_scheduler
from mpidl.cluster.schedulers.base import JobState, Partition, Scheduler, clock, parse_clock
from mpidl.cluster.schedulers.flux import duration
from mpidl.cluster.schedulers.slurm import ranges
from mpidl.cluster.schedulers.slurm_options import gpus_of
from mpidl.cluster.sizing import JobOptions, JobWorkload
from mpidl.cluster.submit import plan_request
from mpidl.errors import PlatformError

SINFO = """gpu*|1-00:00:00|4|64+|512000|gpu:a100:4(S:0-1)|up
gpu*|1-00:00:00|2|64|256000|gpu:v100:2|up
long|infinite|10|32|1|(null)|up
old|1:00:00|1|8|1000|(null)|drain
"""
QSTAT = {
    "Jobs": {
        "12[].server": {"job_state": "B"},
        "12[0].server": {"job_state": "X", "Exit_status": 0},
        "12[1].server": {"job_state": "X", "Exit_status": -29},
        "12[2].server": {"job_state": "R"},
    }
}
PBS_QUEUES = {
    "Queue": {
        "workq": {
            "queue_type": "Execution",
            "enabled": "True",
            "resources_max": {"walltime": "24:00:00", "nodect": 16},
        },
        "fat": {"queue_type": "Execution", "enabled": "True", "default_chunk": {"Qlist": "fat"}},
        "old": {"queue_type": "Execution", "enabled": "False"},
        "route": {
            "queue_type": "Route",
            "enabled": "True",
            "route_destinations": "workq,fat",
        },
    },
    "Server": {"pbs1": {"default_queue": "route"}},
}
PBS_NODES = {
    "nodes": {
        "n1": {"resources_available": {"ncpus": 32, "mem": "2048kb"}},
        "n2": {"resources_available": {"ncpus": 32, "mem": "2048kb"}, "queue": "workq"},
        "n3": {"resources_available": {"ncpus": 64, "ngpus": 4, "Qlist": "fat,x"}, "queue": "fat"},
        "login": {"resources_available": {"ncpus": 0}},
    }
}
BQUEUES = """
QUEUE: normal
  -- For normal jobs.  This is the default queue.

PARAMETERS/STATISTICS
PRIO NICE STATUS          MAX JL/U JL/P JL/H NJOBS  PEND   RUN SSUSP USUSP  RSV PJOBS
 30    0  Open:Active       -    -    -    -     0     0     0     0     0    0     0

DEFAULT LIMITS:
 RUNLIMIT
 60.0 min of host1

MAXIMUM LIMITS:
 CPULIMIT                 RUNLIMIT                 PROCLIMIT
 9000.0 min of host1      240.0 min of host1       64

USERS:  all
HOSTS:  all

QUEUE: short
  -- For short jobs.

 RUNLIMIT
 30.0 min

HOSTS:  gpus/ thin3+2
"""
BHOSTS = """#!/bin/sh
case "$*" in
    -w) echo "HOST_NAME STATUS JL/U MAX NJOBS"; echo "fat1 ok - 64 0"; echo "login closed - 0 0" ;;
    "-w gpus thin3") printf 'HOST_NAME STATUS JL/U MAX\\ngpu1 ok - 32\\nthin3 ok - 16\\n' ;;
    "-gpu -w gpus thin3") printf 'HOST_NAME ID MODEL\\ngpu1 0 A100\\n     1 A100\\n' ;;
    *) echo "no such option" >&2; exit 1 ;;
esac
"""


@pytest.fixture(autouse=True)
def tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """No batch system but what a test makes."""
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    for name in ("sinfo", "squeue", "sacct", "sbatch", "scontrol"):  # a real one may be installed
        make(tmp_path, name, "", status=1)
    return tmp_path


def make(folder: Path, name: str, output: str, status: int = 0) -> None:
    (folder / f"{name}.out").write_text(output)
    stream = 2 if status else 1
    (folder / name).write_text(f"#!/bin/sh\ncat {folder}/{name}.out >&{stream}\nexit {status}\n")
    (folder / name).chmod(0o755)


def scheduler(name: str) -> Scheduler:
    return SCHEDULERS[name]()


@pytest.mark.parametrize(
    ("name", "output", "number"),
    [
        ("slurm", "123;cluster\n", "123"),
        ("slurm", "sbatch: a note\n123\n", "123"),
        ("pbs", "123.server.site\n", "123.server.site"),
        ("pbs", "123[].server\n", "123[].server"),
        ("lsf", "Job <123> is submitted to default queue <normal>.\n", "123"),
        ("flux", "ƒM7Zq9AKHno\n", "ƒM7Zq9AKHno"),
        *((name, "it went wrong\n", "") for name in SCHEDULERS),
    ],
)
def test_the_number_of_a_job(name: str, output: str, number: str) -> None:
    assert scheduler(name).job_number(output) == number


@pytest.mark.parametrize(
    ("name", "job", "split"),
    [
        ("slurm", "12", ("12", "")),
        ("slurm", "12_3", ("12", "3")),
        ("flux", "ƒM7Zq9AKHno", ("149394041430081536", "")),  # as `flux job id` prints
        *(("pbs", job, ("12", "")) for job in ("12", "12.a_b", "12[]", "12[].a-b.c")),
        *(("pbs", job, ("12", "3")) for job in ("12[3]", "12[3].a_b", "12[].a_b_3", "12_3")),
        ("pbs", "run", ("run", "")),
    ],
)
def test_jobs_as_people_write_them(name: str, job: str, split: tuple[str, str]) -> None:
    assert scheduler(name).split(job) == split


def test_partitions_of_slurm(tools: Path) -> None:
    make(tools, "sinfo", SINFO)
    assert scheduler("slurm").partitions() == {
        "gpu": Partition(
            nodes=6,
            cores=64,
            gpus=4,
            memory_mb=512000,
            seconds=86400,
            default=True,
            kinds=((2, 64, 2), (4, 64, 4)),
        ),
        "long": Partition(nodes=10, cores=32),
    }


@pytest.mark.parametrize(
    ("nodes", "cores", "gpus", "suited"),
    [
        (1, 1, None, (2, 128, 4)),
        (8, 1, None, (102, 32, 0)),
        (8, 1, 0, (102, 32, 0)),
        (2, 1, 0, (102, 32, 0)),
        (2, 64, 0, (2, 128, 4)),
        (8, 1, 2, (2, 128, 4)),  # which has too few of them
        (1, 1, 8, (2, 128, 4)),
        (200, 1, None, (102, 32, 0)),
    ],
)
def test_the_nodes_of_a_partition_that_suit_a_job(
    nodes: int, cores: int, gpus: int | None, suited: tuple[int, int, int]
) -> None:
    partition = Partition().with_nodes(Counter({(32, 0): 100, (128, 4): 2}))
    found = partition.suited(nodes, cores, gpus)
    assert (found.nodes, found.cores, found.gpus) == suited


def test_a_large_job_has_what_all_kinds_of_nodes_have() -> None:
    partition = Partition().with_nodes(Counter({(64, 0): 60, (32, 4): 60}))
    found = [partition.suited(nodes, 1, 0) for nodes in (60, 100)]
    assert [(one.nodes, one.cores, one.gpus) for one in found] == [(60, 64, 0), (120, 32, 0)]


def test_queues_of_pbs(tools: Path) -> None:
    make(tools, "qstat", json.dumps(PBS_QUEUES))
    make(tools, "pbsnodes", json.dumps(PBS_NODES))
    assert scheduler("pbs").partitions() == {
        "workq": Partition(nodes=16, cores=32, memory_mb=2, seconds=86400, default=True),
        "fat": Partition(nodes=1, cores=64, gpus=4),
    }
    make(tools, "pbsnodes", '{"nodes": {"n1": {"comment": "a "quoted" word"}}}')
    assert scheduler("pbs").partitions()["workq"] == Partition(
        nodes=16, seconds=86400, default=True
    )


@pytest.mark.parametrize("status", [0, 153])
def test_pbs_without_a_history_of_jobs(tools: Path, status: int) -> None:
    """Some servers call it an error, some do not; both know running jobs."""
    (tools / "qstat").write_text(
        '#!/bin/sh\n[ "$1" = -x ] || { echo \'{"Jobs": {"7.srv": {"job_state": "R"}}}\'; exit; }\n'
        'echo "qstat: PBS is not configured to maintain job history 7.srv" >&2\n'
        f"echo '{{\"timestamp\": 1}}'; exit {status}\n"
    )
    (tools / "qstat").chmod(0o755)
    assert scheduler("pbs").states(["7.srv"]) == {"7.srv": JobState("running", "R")}


def test_pbs_that_prints_no_valid_json_does_not_answer(tools: Path) -> None:
    """As of a job with foo=005 in its environment (openpbs/openpbs issue 1255)."""
    make(tools, "qstat", '{"Jobs": {"7.srv": {"job_state": "R", "foo": 005}}}')
    with pytest.raises(PlatformError, match="JSON"):
        scheduler("pbs").states(["7.srv"])


def test_queues_of_lsf_and_flux(tools: Path) -> None:
    make(tools, "bqueues", BQUEUES)
    make(tools, "bhosts", "", status=1)
    found = scheduler("lsf").partitions()
    assert found == {
        "normal": Partition(seconds=14400, default=True),
        "short": Partition(seconds=1800),
    }
    (tools / "bhosts").write_text(BHOSTS)
    assert scheduler("lsf").partitions() == {
        "normal": Partition(nodes=1, cores=64, seconds=14400, default=True),
        "short": Partition(nodes=2, cores=32, gpus=2, seconds=1800, kinds=((1, 16, 0), (1, 32, 2))),
    }
    make(tools, "flux", "batch*|8h|16\ndebug|inf|inf\n")
    assert scheduler("flux").partitions() == {
        "batch": Partition(nodes=16, seconds=28800, default=True),
        "debug": Partition(),
    }


def test_states_of_jobs(tools: Path) -> None:
    make(tools, "sacct", "7_0|COMPLETED|0:0\n7_1|CANCELLED by 0|0:0\n7_2|OUT_OF_MEMORY|0:125\n")
    make(tools, "squeue", "7_3|PENDING|Priority\n8|RUNNING|None\n")
    assert scheduler("slurm").states(["7"]) == {
        "7_0": JobState("done", "COMPLETED"),
        "7_1": JobState("canceled", "CANCELLED"),
        "7_2": JobState("failed", "OUT_OF_MEMORY, 0:125"),
        "7_3": JobState("waiting", "PENDING, Priority"),
    }
    make(tools, "qstat", json.dumps(QSTAT))
    found = scheduler("pbs").states(["12[].server"])
    assert [state.phase for state in found.values()] == ["running", "done", "time limit", "running"]
    assert list(found)[1:] == [f"12[].server_{task}" for task in range(3)]
    make(tools, "bjobs", "5|2|EXIT|130|TERM_OWNER: job killed by owner\n6|0|DONE|-|-\nNo job\n")
    assert scheduler("lsf").states(["5", "6"]) == {
        "5_1": JobState("canceled", "EXIT, exit status 130"),
        "6": JobState("done", "DONE"),
    }
    make(tools, "flux", "fAB|INACTIVE|TIMEOUT|142\nfAC|SCHED||\n")
    assert [one.phase for one in scheduler("flux").states(["fAB", "fAC"]).values()] == [
        "time limit",
        "waiting",
    ]


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_forgotten_job_is_not_a_server_that_is_down(name: str, tools: Path) -> None:
    """Else a job that runs could be started a second time."""
    make(tools, "squeue", "")
    for tool in ("qstat", "bjobs", "flux"):
        make(tools, tool, "Unknown Job Id 1, No matching job found", status=1)
    assert scheduler(name).states(["1"]) == {}
    for tool in ("squeue", "qstat", "bjobs", "flux"):
        make(tools, tool, "cannot connect to the server", status=1)
    with pytest.raises(PlatformError, match="cannot connect"):
        scheduler(name).states(["1"])


def test_a_machine_without_a_batch_system_is_told_so(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path / "none"))
    with pytest.raises(PlatformError, match=r"sbatch.*flux"):
        find_scheduler()


def test_other_batch_systems_with_a_qsub_are_refused(
    tools: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tools / "sbatch").unlink()
    monkeypatch.setattr("shutil.which", lambda name: name if (tools / name).exists() else None)
    make(tools, "qsub", "")
    for _ in range(2):  # first without a qstat
        with pytest.raises(PlatformError, match="Torque"):
            find_scheduler()
        make(tools, "qstat", "Version: 6.1.2", status=1)
    make(tools, "qstat", "pbs_version = 23.06.06")
    assert find_scheduler().NAME == "pbs"


@pytest.mark.parametrize(
    ("name", "tool", "said", "version", "lacks"),
    [
        ("slurm", "sinfo", "slurm-wlm 22.05.8", "22.05.8", ""),
        ("slurm", "sinfo", "slurm 18.08.9", "18.08.9", "--gpus-per-node"),
        ("slurm", "sinfo", "slurm next", "", ""),
        ("pbs", "qstat", "pbs_version = 2022.1.1.20220926110806", "2022.1.1.20220926110806", ""),
        ("pbs", "qstat", "pbs_version = 14.1.2", "14.1.2", "JSON"),
        ("lsf", "lsid", "IBM Spectrum LSF Standard 10.1.0.14, May 2023", "10.1.0.14", ""),
        ("lsf", "lsid", "Platform LSF 9.1.3.0, Jul 04 2014", "9.1.3.0", "-gpu"),
        ("flux", "flux", "commands:    \t\t0.88.0", "0.88.0", ""),
        ("flux", "flux", "commands:    \t\t0.47.0-12-gabc", "0.47.0", "#flux:"),
    ],
)
def test_versions_and_what_they_lack(
    name: str, tool: str, said: str, version: str, lacks: str, tools: Path
) -> None:
    make(tools, tool, said)
    assert scheduler(name).version() == version
    gap = scheduler(name).find_gap()
    assert lacks in gap and bool(gap) == bool(lacks) and "\n" not in gap


def test_an_unknown_batch_system_is_named(tools: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tools / "sbatch").unlink()
    monkeypatch.setattr("shutil.which", lambda name: name if (tools / name).exists() else None)
    make(tools, "condor_submit", "")
    with pytest.raises(PlatformError, match="HTCondor") as caught:
        find_scheduler()
    assert "mpidl train" in caught.value.remedy


HYPER_THREADS = "cpu*|1:00:00|4|56|1000|(null)|up|2:14:2\nold|1:00:00|9|14|1000|(null)|up|2:7:2\n"


@pytest.mark.parametrize("site", ["", "SBATCH_HINT", "--hint=nomultithread"])
def test_hardware_threads_are_no_cores(
    tools: Path, monkeypatch: pytest.MonkeyPatch, site: str
) -> None:
    """Some sites give jobs one thread of each core, and refuse jobs that ask for all threads."""
    make(tools, "sinfo", HYPER_THREADS)
    if site == "SBATCH_HINT":
        monkeypatch.setenv(site, "nomultithread")
    cluster = ClusterConfig(options=(site,) if site.startswith("--") else ())
    slurm = scheduler("slurm")
    profile = ClusterProfile(cluster, slurm.partitions())
    assert [one.threads for one in profile.partitions.values()] == [2, 1]
    wish = JobOptions("run.toml", gpus=0)
    request = plan_request(slurm, wish, profile, JobWorkload())
    asked = " ".join(slurm.directives(request))
    assert request.ranks == 4  # one for each 4 of 28 cores, a power of two
    assert ("--cpus-per-task=7" if site else "--cpus-per-task=14") in asked
    assert ("--hint=multithread" in asked) == (not site)


@pytest.mark.parametrize(
    ("gres", "gpus"),
    [("(null)", 0), ("gpu:4", 4), ("gpu", 1), ("gpu:a100:4(S:0-1),nvme:1", 4),
     ("gpu:a100:2,gpu:v100:1", 3), ("gpu:a100_1g.5gb:7", 7), ("nogpu:3", 0), ("gpu:2080ti:8", 8),
     ("gpu:3090:8(S:0,1)", 8), ("gpu:1g.5gb:7,gpu:a100", 8)],
)  # fmt: skip
def test_gpus_of_a_node(gres: str, gpus: int) -> None:
    assert gpus_of(gres) == gpus


@pytest.mark.ci
@given(st.sets(st.integers(0, 50)))
def test_ranges_name_each_task_once(tasks: set[int]) -> None:
    found: list[int] = []
    for part in filter(None, ranges(sorted(tasks)).split(",")):
        low, _, high = part.partition("-")
        found += range(int(low), int(high or low) + 1)
    assert found == sorted(tasks)


@given(st.integers(0, 10**7))
def test_times_are_read_as_they_are_written(seconds: int) -> None:
    assert parse_clock(clock(seconds)) == seconds


def test_other_forms_of_time() -> None:
    texts = ("90", "10:30", "1-00:00:00", "2-12", "infinite", "", "x", "-5")
    assert [*map(parse_clock, texts)] == [5400, 630, 86400, 216000, 0, 0, 0, 0]
    assert [*map(duration, ("1.5h", "60", "2d", "inf"))] == [5400, 60, 172800, 0]
