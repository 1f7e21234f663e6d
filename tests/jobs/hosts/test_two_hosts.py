"""One short job of each kind on two hosts that share only a directory with the caching of NFS.

MPIDL_TEST_CLUSTER=1 repeats them on the other kinds of file system.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from mpidl.comm.fault.flight import jobs, read_all
from mpidl.data import Reader
from mpidl.data.storage.hdf5 import open_file
from tests.jobs.helpers import Job, epochs_done, has_line, require, wait_until
from tests.jobs.hosts.inputs import read_parameters, write_inputs
from tests.support.hosts import LOGIN, Hosts
from tests.unit.security.site import make_site

pytestmark = pytest.mark.needs("cluster")

IS_WHOLE = bool(os.environ.get("MPIDL_TEST_CLUSTER"))
# A file system and the scope of its locks
MOUNTS = ["nfs-global", *["nfs-local", "nfs-none", "coherent-global"] * IS_WHOLE]


@pytest.fixture(scope="module", params=MOUNTS)
def hosts(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Hosts]:
    """Yield a cluster with the results of one host: data, the run "one", and one.h5."""
    folder = tmp_path_factory.mktemp("hosts")
    write_inputs(folder)
    file_system, locks = request.param.split("-")
    with Hosts(folder, file_system=file_system, locks=locks) as cluster:
        commands = (
            "shard few.npz --out data",
            "train run.toml --set train.output=one",
            "predict one many.npz --out one.h5",
        )
        job = cluster.on(1, "python", "commands.py", *commands)
        assert read_statuses(job) == [0, 0, 0], job.err
        yield cluster


def read_statuses(job: Job) -> list[int]:
    return [int(status) for status in re.findall(r"^status (\d+)", job.out, re.MULTILINE)]


def run_commands(hosts: Hosts, *commands: str, ranks: int = 2) -> Job:
    job = hosts.run(ranks, "python", "commands.py", *commands)
    assert read_statuses(job) == [0] * len(commands), job.err
    return job


@pytest.mark.slow
def test_shard(hosts: Hosts) -> None:
    shard = "shard many.npz --out"
    run_commands(hosts, f"{shard} shards", f"{shard} shared --shared", ranks=3)
    source = np.load(hosts.folder / "many.npz")
    for name in ("shards", "shared"):
        with Reader(hosts.folder / name) as reader:
            np.testing.assert_equal(reader.read([(0, len(reader))]), dict(source))


@pytest.mark.slow
def test_train_resume_and_check(hosts: Hosts) -> None:
    """ZeRO shards the optimizer state at offsets that are not multiples of the page size."""
    zero = "train run.toml --set sync.strategy=zero --set train.output"
    resumed = f"{zero}=resumed --resume-from zero/checkpoints/step-00000010.h5"
    run_commands(hosts, "train run.toml", f"{zero}=zero", resumed, "check run.toml --steps 4")
    for run, reference in (("run", "one"), ("resumed", "zero")):
        assert read_parameters(hosts.folder / run) == read_parameters(hosts.folder / reference)


@pytest.mark.slow
def test_predict(hosts: Hosts) -> None:
    run_commands(hosts, "predict one many.npz --out two.h5")
    assert (hosts.folder / "two.h5").read_bytes() == (hosts.folder / "one.h5").read_bytes()
    assert not list(hosts.folder.glob("two.h5.*"))


REPEATED_LOOP = """
import os, runpy, sys, mpidl
for folder in ("loop", "again", "/tmp/loop"):
    if folder == "again" and mpidl.init().is_root:
        os.mkdir(folder)
        os.link("loop/step-00000002.h5", "again/step-00000002.h5")
    sys.argv[1:] = [folder]
    runpy.run_path("loop.py")
"""


@pytest.mark.slow
def test_a_loop_resumes_and_rejects_a_node_local_folder(hosts: Hosts) -> None:
    require("torch")
    job = hosts.run(2, "python", "-c", REPEATED_LOOP)
    assert job.status and has_line(job.err, "/tmp/loop", "node n2"), job.err
    assert (hosts.folder / "again.npy").read_bytes() == (hosts.folder / "loop.npy").read_bytes()
    assert not list(hosts.local_tmp(1).glob("loop*"))


FIT = """
import numpy as np, mpidl
data = np.load("few.npz")
run = mpidl.fit(data["x"], data["y"], epochs=2, verbose=False)
run.save("saved")
print(len(mpidl.load("saved").predict(data["x"])))
"""


@pytest.mark.slow
def test_fit_and_save(hosts: Hosts) -> None:
    job = hosts.run(2, "python", "-c", FIT)
    assert job.status == 0 and job.out.split() == ["640", "640"], job.err


@pytest.mark.slow
def test_encrypted_messages_and_results(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    (hosts.folder / "site").mkdir()
    site = make_site(hosts.folder / "site", monkeypatch)
    monkeypatch.setenv("MPIDL_JOB_CERTIFICATE", str(site.keys("run-7")))
    monkeypatch.setenv("MPIDL_CHANNEL", "all")
    train = "train run.toml --set train.output=secret --set 'train.trace=steps 2-4'"
    predict = "predict one many.npz --out sealed.h5 --seal-for ada"
    run_commands(hosts, train, predict, "unseal sealed.h5 --out opened")
    assert read_parameters(hosts.folder / "secret") == read_parameters(hosts.folder / "one")
    with (
        open_file(hosts.folder / "opened/sealed.h5") as file,
        open_file(hosts.folder / "one.h5") as one,
    ):
        np.testing.assert_array_equal(file["probability"], one["probability"])


@pytest.mark.slow
def test_a_watched_folder_gets_files_from_another_host(hosts: Hosts) -> None:
    inbox = hosts.folder / "inbox"
    inbox.mkdir()
    with ThreadPoolExecutor(1) as thread:
        watch = thread.submit(run_commands, hosts, "predict one --watch inbox --settle 0.5")
        for name in ("a", "b"):
            assert hosts.on(LOGIN, "cp", "many.npz", f"inbox/{name}.npz").status == 0
            wait_until(lambda name=name: list(inbox.glob(f"{name}.npz.*.h5")), watch.done)
        (inbox / "STOP").touch()
        watch.result()
    first, second = inbox.glob("*.h5")
    for path in (first, second):
        with open_file(path) as file, open_file(hosts.folder / "one.h5") as one:
            np.testing.assert_array_equal(file["probability"], one["probability"])


@pytest.mark.slow
def test_the_handshake_names_the_node_before_any_work(hosts: Hosts) -> None:
    shutil.copytree(hosts.folder / "data", hosts.local_tmp(1) / "data")
    for host in (1, 2):
        local = hosts.local_tmp(host)
        shutil.copy(hosts.folder / "few.npz", local / "same.npz")
        np.savez(local / "other.npz", x=np.full((9, 20), host, np.float32))
        (local / "hooks.py").write_text(f"class Hooks: host = {host}")
    (hosts.local_tmp(1) / "weights.h5").write_bytes(b"")
    train = "train run.toml --set train.output=never --set"
    rejected = {
        "/tmp/run": "train run.toml --set train.output=/tmp/run",
        "/tmp/data": f"{train} data.train=/tmp/data",
        "/tmp/hooks.py": f"{train} 'train.callbacks=[\"/tmp/hooks.py:Hooks\"]'",
        "/tmp/weights.h5": f"{train} model.weights=/tmp/weights.h5",
        "/tmp/other.npz": "predict one /tmp/other.npz --out never.csv",
        "/tmp/out.csv": "predict one few.npz --out /tmp/out.csv",
        "/tmp: ": "shard few.npz --out /tmp/shards",
    }
    copied = "predict one /tmp/same.npz --out same.csv"
    job = hosts.run(2, "python", "commands.py", *rejected.values(), copied)
    assert read_statuses(job) == [1] * len(rejected) + [0], job.err
    for term in rejected:
        assert has_line(job.err, "error", term, "node n2"), job.err
    assert not list(hosts.folder.glob("never*/metrics.jsonl"))


PROGRAM = """
import importlib.metadata, os, socket, mpidl
if socket.gethostname() == "n2":
    importlib.metadata.version = lambda name: importlib.metadata.distribution(f"{name}-absent")
    os.environ.update(MPIDL_GUARD="off", MPIDL_NCCL="0", MPIDL_BIND="none")
    mpidl.__version__ += os.environ.get("SUFFIX", "")
else:
    os.environ["MPIDL_GUARD"] = "on"
if mpidl.init().rank:
    print(*(os.environ.get(f"MPIDL_{name}") or "-" for name in ("GUARD", "NCCL", "BIND")))
"""


@pytest.mark.slow
def test_nodes_adopt_the_settings_of_rank_0_and_need_its_versions(hosts: Hosts) -> None:
    assert hosts.run(2, "python", "-c", PROGRAM).out.split() == ["on", "-", "none"]
    job = hosts.run(2, "python", "-c", PROGRAM, SUFFIX=".post1")
    assert job.status and has_line(job.err, "mpidl", ".post1", "node n2"), job.err


DDP = """
import os, socket, torch, torch.distributed as dist, nets
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
model(torch.tensor([1.0 + dist.get_rank()])).sum().backward()
print(socket.gethostname(), os.environ["LOCAL_RANK"], model.module.weight.grad.item())
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_launch(hosts: Hosts) -> None:
    require("torch")
    for folder in (hosts.folder, hosts.local_tmp(1), hosts.local_tmp(2)):
        (folder / "ddp.py").write_text(DDP)
        (folder / "nets.py").write_text(f"PLACE = {str(folder)!r}")
    job = hosts.run(2, "mpidl", "launch", "--run-dir", "launched", "ddp.py")
    assert job.status == 0 and sorted(job.out.splitlines()) == ["n1 0 1.5", "n2 0 1.5"], job.err
    assert [flight.end for flight in read_all(jobs(hosts.folder / "launched")[0])] == 2 * [
        "finished"
    ]
    job = hosts.run(2, "mpidl", "launch", "--run-dir", "launched", "/tmp/ddp.py")
    assert job.status and has_line(job.err, "/tmp/nets.py", "node n2") and not job.out, job.err


@pytest.mark.slow
def test_launch_names_a_node_local_run_directory(hosts: Hosts) -> None:
    job = hosts.run(2, "mpidl", "launch", "--run-dir", "/tmp/launched", "loop.py")
    assert job.status and has_line(job.err, "/tmp/launched", "node n2", "local disk"), job.err


@pytest.mark.slow
def test_jobs_are_ordered_although_a_clock_is_ahead(hosts: Hosts) -> None:
    train = "mpidl", "train", "run.toml", "--set", "train.output=skewed", "--auto-resume"
    hosts.shift_clock(2, 900)
    statuses = [
        hosts.on(host, *train, "--set", f"train.epochs={3 - host}").status for host in (2, 1)
    ]
    hosts.shift_clock(2, 0)
    assert statuses == [0, 0]
    nodes = [read_all(job)[0].node for job in jobs(hosts.folder / "skewed")]
    assert nodes == ["n2", "n1"]


@pytest.mark.slow
def test_submit_and_doctor(hosts: Hosts) -> None:
    hosts.start_slurm()
    job = hosts.on(LOGIN, "mpidl", "doctor", "--cluster")
    assert "between nodes" in job.out and "failed" not in job.out + job.err, job
    options = "--nodes", "2", "--ranks-per-node", "1", "--set", "train.output=submitted"
    job = hosts.on(LOGIN, "mpidl", "submit", "run.toml", *options)
    assert job.status == 0, job.err
    wait_until(lambda: not hosts.on(LOGIN, "sh", "-c", "sleep 0.5; squeue -h").out)
    (log,) = hosts.folder.glob("run-*.out")
    assert epochs_done(log.read_text()) == 2 and "2 node(s)" in log.read_text()
    assert read_parameters(hosts.folder / "submitted") == read_parameters(hosts.folder / "one")
