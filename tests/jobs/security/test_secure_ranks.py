"""Encrypted ranks in whole jobs: the same results, nothing in the clear, and no going on after an
attack."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

import h5py
import pytest

from tests.jobs.helpers import Job, finish, has_line, require, start
from tests.paths import ROOT
from tests.support.hosts import Hosts
from tests.support.security.capture import Capture
from tests.support.security.job_site import (
    CHANNEL,
    job_site,  # noqa: F401
    keys,  # noqa: F401
)
from tests.unit.security.site import Site

pytestmark = [pytest.mark.needs("cluster"), pytest.mark.slow]

pytest.importorskip("cryptography")
MARK = "-".join(("clear", "text", "of", "a", "rank"))  # not in any source as it travels


@pytest.fixture
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with Hosts(tmp_path_factory.getbasetemp(), 4) as made:
        yield made


def script(ranks: int, code: str, **extra: str) -> Job:
    return finish(start(ranks, "python", "-c", code, **({"MPIDL_WATCHDOG": "120"} | extra)))


def parameters(folder: Path) -> str:
    """The digest of the newest checkpoint's buffers."""
    newest = max((folder / "checkpoints").glob("*.h5"))
    digest = hashlib.sha256()
    with h5py.File(newest) as file:
        for name in sorted(file):
            if isinstance(file[name], h5py.Dataset) and name != "meta":
                digest.update(file[name][()].tobytes())
    return digest.hexdigest()


def test_a_run_has_the_bits_of_a_plain_one(run_folder: Path, keys: dict[str, str]) -> None:
    found = {}
    for name, sets in {"plain": [], "secure": [*CHANNEL, "train.trace=steps 1-2"]}.items():
        output = run_folder / name
        words = [w for s in [*sets, f"train.output={output}"] for w in ("--set", s)]
        done = finish(
            start(2, "mpidl", "train", str(run_folder / "run.toml"), "--json", *words, **keys)
        )
        assert done.status == 0, done.err
        assert ("messages encrypted" in done.err) == (name == "secure"), done.err
        found[name] = (done.result["accuracy"], parameters(output))
    assert found["plain"] == found["secure"]
    assert any((run_folder / "secure").glob("*trace*"))


def test_shrinking_is_rejected_under_the_variable(run_folder: Path, keys: dict[str, str]) -> None:
    command = ("mpidl", "train", str(run_folder / "run.toml"), "--set", "fault.mode=shrink")
    ended = finish(start(2, *command, MPIDL_CHANNEL="all", **keys))
    assert ended.status != 0 and "MPIDL_CHANNEL" in ended.err


@pytest.mark.ci
def test_a_run_without_a_certificate_does_not_begin(run_folder: Path) -> None:
    words = [word for text in CHANNEL for word in ("--set", text)]
    ended = finish(start(2, "mpidl", "train", str(run_folder / "run.toml"), *words))
    assert ended.status != 0 and "a certificate" in ended.err
    assert not (run_folder / "run").exists()


# --- what is on the wire ---
TRAFFIC = f"""
import os, numpy as np
import mpidl.distributed as dist
from mpidl.collectives import all_reduce
from mpidl.comm.context import init
context = init()
dist.init()
mark = b"{MARK[:5]}" + b"{MARK[5:]}"
def marked(what):
    return np.frombuffer((mark + what + b"        ")[:32] * 4000, np.float32).copy()
gradients = marked(b"grad")
group = dist.groups.world().group()
all_reduce(gradients, comm=group, op="max", algorithm="ring")
labels = context.allgather_object(marked(b"label"), np.ndarray)
assert len(labels) == 2
context.bcast_object({{"name": "{MARK[:4]}" + "{MARK[4:]}config"}}, dict)
dist.broadcast(marked(b"param"))
print("sent")
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="raw sockets need root")
def test_nothing_readable_is_on_the_wire(keys: dict[str, str], job_site: Site) -> None:
    secret = job_site.identity("j1").key.private_bytes_raw()
    needles = {what: (MARK + what).encode() for what in ("grad", "label", "config", "param")}
    needles["key"] = secret
    found = {}
    for channel in ("off", "all"):
        capture = Capture()
        with capture.running():
            done = script(
                2,
                TRAFFIC,
                MPIDL_CHANNEL=channel,
                MPIDL_GUARD="off",
                OMPI_MCA_btl="tcp,self",
                OMPI_MCA_pml="ob1",
                OMPI_MCA_btl_tcp_if_include="lo",
                **keys,
            )
        assert done.status == 0 and done.out.count("sent") == 2, done.err
        assert sum(map(len, capture.packets)) > 100_000
        found[channel] = {what for what, needle in needles.items() if capture.has(needle)}
    assert found["all"] == set()
    assert found["off"] == {"grad", "label", "config", "param"}, "else this test could not fail"


# --- attacks: the job ends, on all ranks ---
ATTACK = """
import os, sys, time
import numpy as np
import mpidl.distributed as dist
from mpidl.comm.context import init
from mpidl.security.channel import records
context = init()
dist.init()
x = np.ones(5000, np.float32)
dist.all_reduce(x)
if dist.rank() == 1:
    genuine, last = records.Sender.seal, {}
    def seal(self, place, total, plain, out):
        genuine(self, place, total, plain, out)
        %s
    records.Sender.seal = seal
for _ in range(20):
    dist.all_reduce(x, op="max")
print("went on")
"""
CHANGES = {
    "a flipped bit": "out[out.size // 2] ^= 1",
    "a replay": "last.setdefault(out.size, out.copy()); out[:] = last[out.size]",
    "clear text": "out[20:-16] = plain",
}


@pytest.mark.ci("a flipped bit")
@pytest.mark.parametrize("change", CHANGES)
def test_a_message_that_is_not_genuine_ends_the_job(change: str, keys: dict[str, str]) -> None:
    ended = script(2, ATTACK % CHANGES[change], MPIDL_CHANNEL="all", **keys)
    assert ended.status != 0 and "went on" not in ended.out
    assert has_line(ended.err, "rank 1", "not genuine"), ended.err


def test_a_rank_without_the_channel_ends_the_job(keys: dict[str, str]) -> None:
    code = """
import os
if os.environ["OMPI_COMM_WORLD_RANK"] == "1": del os.environ["MPIDL_CHANNEL"]
import mpidl.distributed as dist
dist.init()
print("went on")
"""
    ended = script(2, code, MPIDL_CHANNEL="all", **keys)
    assert ended.status != 0 and "went on" not in ended.out
    assert has_line(ended.err, "rank 0", "MPIDL_CHANNEL=all", "rank 1", "off"), ended.err


@pytest.mark.parametrize("which", ["of a person", "of another job"])
def test_a_certificate_that_does_not_fit_ends_the_job(
    which: str, keys: dict[str, str], job_site: Site
) -> None:
    if which == "of another job":
        job_site.job("j2")
    wrong = job_site.keys("j2" if which == "of another job" else "ada")
    code = f"""
import os
if os.environ["OMPI_COMM_WORLD_RANK"] == "1":
    os.environ["MPIDL_JOB_CERTIFICATE"] = {str(wrong)!r}
from mpidl.comm.context import init
init()
print("went on")
"""
    extra = {"MPIDL_PASSPHRASE_FILE": str(job_site.folder / "passphrase")}
    ended = script(2, code, MPIDL_CHANNEL="all", **keys, **extra)
    assert ended.status != 0 and "went on" not in ended.out, ended.err
    assert "SecurityError" in ended.err and "rank" in ended.err, ended.err


def test_between_hosts_memory_is_shared_within_nodes(
    hosts: Hosts,
    keys: dict[str, str],
) -> None:
    code = """
import numpy as np
import mpidl.distributed as dist
from mpidl.collectives import all_reduce
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.comm.context import init
dist.init()
assert init().channel == "nodes"
group = dist.groups.world().group()
assert group.protected and group.node_count == 4 and group.shares and group.shared is not None
for name in ("auto", *(name for name in ALL_REDUCE if name != "native")):
    for length in (3, 100_000):
        x = np.arange(length) + float(dist.rank())
        all_reduce(x, comm=group, algorithm=name)
        assert (x == 8 * np.arange(length) + 28).all(), name
sealed = [group.comm._session.protects(rank) for rank in range(8)]
assert sum(sealed) == 6, sealed
print("fine")
"""
    done = hosts.run(8, "python", "-c", code, MPIDL_CHANNEL="nodes", **keys)
    assert done.status == 0 and done.out.count("fine") == 8, done.err


TORCH_BACKEND = """
import pytest, torch
import torch.distributed as c10d
import mpidl.torch
from mpidl.errors import ConfigError
from tests.ranks.c10d import test_operations as operations, test_ordering as ordering
mpidl.torch.init_process_group()
world = c10d.group.WORLD
assert world.connected().protected and world.connected().fast is None
operations.test_mismatches_raise_on_all_ranks(world, pytest.MonkeyPatch())
operations.test_uneven_lists(world)
operations.test_float16_overflows_to_infinity(world)
ordering.test_callbacks_issue_collectives_in_program_order(world)
ordering.test_a_posted_receive_progresses_during_a_collective(world)
ordering.test_tags_and_any_source(world)
block, whole = torch.empty(3), torch.arange(6.0)
c10d.reduce_scatter(block, list(whole.split(3)), c10d.ReduceOp.AVG)
c10d.all_gather(list(whole.zero_().split(3)), block)
assert whole.tolist() == list(range(6))
with pytest.raises(ConfigError, match="encrypted"):
    c10d.new_group(backend="gloo")
"""


def test_torch_distributed_over_encrypted_messages(keys: dict[str, str]) -> None:
    """Without shared memory, the backend also takes the paths that it takes between nodes."""
    require("torch")
    ended = script(2, TORCH_BACKEND, MPIDL_CHANNEL="all", **keys)
    assert ended.status == 0, ended.err


ASYNCHRONOUS = {
    "hogwild": "average_every=2",
    "parameter_server": "overlap=true",
    "one_sided_server": "staleness=4",
    "async_gossip": "graph=random",
}


@pytest.mark.parametrize("channel", ["off", "nodes"])
def test_a_link_shows_parameters_only_without_encryption(
    tmp_path_factory: pytest.TempPathFactory, keys: dict[str, str], channel: str
) -> None:
    command = "python", "-m", "tests.jobs.security.link_program", *ASYNCHRONOUS
    with Hosts(tmp_path_factory.getbasetemp(), 2) as hosts:
        job = hosts.run(3, *command, MPIDL_CHANNEL=channel, PYTHONPATH=str(ROOT), **keys)
    assert job.status == 0, job.err
    print(job.out)
    captures = [json.loads(line) for line in job.out.splitlines()]
    assert len(captures) == 3 * len(ASYNCHRONOUS)
    for capture in captures:
        assert capture["bytes"] > 16_000, capture
        assert (capture["runs"] > 0) == (channel == "off"), capture


@pytest.mark.parametrize("strategy", ASYNCHRONOUS)
def test_asynchronous_strategies_between_hosts(
    tmp_path_factory: pytest.TempPathFactory, run_folder: Path, keys: dict[str, str], strategy: str
) -> None:
    option = ASYNCHRONOUS[strategy]
    sets = "--set", f"sync.strategy={strategy}", "--set", f"sync.{option}"
    command = "mpidl", "train", str(run_folder / "run.toml"), "--json", *sets
    with Hosts(tmp_path_factory.getbasetemp(), 2) as hosts:
        job = hosts.run(3, *command, MPIDL_CHANNEL="nodes", **keys)
    assert job.status == 0 and job.result["accuracy"] > 0.8, job.err
