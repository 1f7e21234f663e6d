"""The doctor of clusters: what it measures with whom, and what it makes of the figures."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from mpidl.base.files.sharedfs.kinds import find_kind
from mpidl.cluster.doctor.finding import Finding
from mpidl.cluster.probe.advice import advise_cluster, check_file_system, check_versions
from mpidl.cluster.probe.examine import add_measured
from mpidl.cluster.probe.facts import (
    Interface,
    Report,
    look_at,
)
from mpidl.cluster.probe.job import find_interfaces, pairs, visible_gpus
from mpidl.cluster.profile import ClusterProfile
from mpidl.cluster.schedulers.base import Partition
from tests.support.cluster.reports import HOME, NODE, report

MOUNTS = r"""
22 1 8:1 / / rw - ext4 /dev/sda1 rw
30 22 0:40 / /home rw,relatime shared:5 - nfs4 server:/home rw
31 22 0:41 / /home/big\040data rw - lustre mgs@o2ib:/work rw
32 22 0:42 / /tmp rw - ext4 /dev/sda2 rw
33 22 0:43 / /tmp rw - tmpfs tmpfs rw
"""


@given(st.integers(1, 40))
def test_all_pairs_meet_once_and_nobody_has_two_partners(size: int) -> None:
    met: list[tuple[int, int]] = []
    for turn in pairs(size):
        busy = [rank for pair in turn for rank in pair]
        assert len(set(busy)) == len(busy)
        met += turn
    assert sorted(met) == [(a, b) for a in range(size) for b in range(a + 1, size)]


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/", "ext4"),
        ("/homes/x", "ext4"),
        ("/home/me", "nfs4"),
        ("/home/big data/run", "lustre"),
        ("/tmp/x", "tmpfs"),
    ],
)
def test_the_kind_of_a_file_system(path: str, kind: str) -> None:
    assert find_kind(path, MOUNTS) == kind
    assert find_kind(path, "") == "unknown"


def test_a_folder_of_this_machine(tmp_path: Path) -> None:
    found = look_at("data", str(tmp_path))
    assert found.exists and found.locks == "yes" and found.free_mb > 0
    assert not look_at("data", str(tmp_path / "x")).exists


def test_interfaces(tmp_path: Path) -> None:
    for name, state, speed in ("lo", "up", ""), ("ib0", "up", "200000"), ("eth1", "down", "-1"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "operstate").write_text(state)
        (tmp_path / name / "speed").write_text(speed)
    assert find_interfaces(tmp_path) == (Interface("ib0", 200.0),)


@pytest.mark.parametrize(
    ("libraries", "bad"),
    [
        ("Open MPI 2.1.1", "Open MPI"),
        ("Open MPI 3.0.4", ""),
        ("Open MPI 3.1.3", "Open MPI"),
        ("Open MPI 4.1.4, HDF5 1.14.5", "Open MPI"),
        ("Open MPI 5.0.11, mpi4py 4.0.2", ""),
        ("Open MPI 5.0.11, mpi4py 4.0.2, NVIDIA driver 550.54.15", "mpi4py"),
        ("Open MPI 5.0.11, mpi4py 4.0.3, NVIDIA driver 470.82", "NVIDIA driver"),
        ("MPICH 4.1.4, UCX 1.8.0", "UCX"),
        ("MPICH 4.1.4, UCX 1.9.0", ""),
    ],
)
def test_versions_with_known_defects(libraries: str, bad: str) -> None:
    found = check_versions(libraries.split(", "))
    assert found[0].value == libraries and found[0].state == "ok"
    assert [(one.name, one.state) for one in found[1:]] == ([(bad, "problem")] if bad else [])


def test_mig_instances_are_selected_by_their_uuid() -> None:
    listed = (
        "GPU 0: A100 (UUID: GPU-1f)\n"
        "  MIG 3g.40gb     Device  0: (UUID: MIG-aa)\n"
        "  MIG 1g.10gb     Device  1: (UUID: MIG-bb)\n"
        "GPU 1: H100 (UUID: GPU-2f)\n"
        "  MIG 2g.20gb     Device  0: (UUID: MIG-cc)\n"
    )
    assert visible_gpus(listed, "MIG-cc,MIG-bb") == ("H100 MIG 2g.20gb", "A100 MIG 1g.10gb")
    assert visible_gpus(listed, "1") == ("H100",) and visible_gpus(listed, "MIG-dd") == ()


def test_the_gpus_that_cuda_shows_a_rank() -> None:
    listed = "".join(f"GPU {n}: A{n} (UUID: GPU-{n + 1}f)\n" for n in range(3))
    assert visible_gpus(listed, None) == ("A0", "A1", "A2")
    assert visible_gpus(listed, "2,GPU-1") == ("A2", "A0")
    assert visible_gpus(listed, "1,7,0") == ("A1",) and visible_gpus(listed, "") == ()


def problems(made: Report) -> list[Finding]:
    return [finding for finding in advise_cluster(made) if finding.state == "problem"]


def test_a_healthy_cluster_has_no_problem() -> None:
    assert problems(report({})) == []


@pytest.mark.parametrize(
    ("made", "name", "words"),
    [
        (report({}, gflops=1000.0), "matrix products", "n3 only 1,000"),
        (report({(0, 3): 3.0, (1, 3): 3.0, (2, 3): 3.0}), "slow link", "n3 has 3.00 GB/s"),
        (report({}, latency=40.0), "network", "40.0 us"),
        (report({}, clock=3.0, clock_error=1e-4), "clocks", "3000.00 ms"),
        (report({}, gpus=(), all_gpus=0), "GPUs of a node", "none on n3"),
        (report({}, gpus=("A100",)), "GPUs of a node", "1 of 2 on n3"),
        (
            report({}, interfaces=(Interface("ib0", 100.0),)),
            "network interfaces",
            "ib0 (200 Gbit/s); n3 has ib0 with 100",
        ),
        (report({}, folders=(replace(HOME, exists=False),)), "home", "on n3"),
    ],
)
def test_the_odd_one_is_named_with_a_remedy(made: Report, name: str, words: str) -> None:
    (found,) = problems(made)
    assert found.name == name and words in found.value and found.advice


def test_what_the_batch_system_does_not_tell_is_measured() -> None:
    made = report({}, cores=32)
    unknown = ClusterProfile(
        partitions={"batch": Partition(nodes=9, default=True), "other": Partition()}
    )
    found = add_measured(unknown, "", made).partitions
    assert found == unknown.partitions | {
        "batch": Partition(nodes=9, cores=32, gpus=2, default=True)
    }
    assert add_measured(ClusterProfile(), "", made).partition("") == (
        "",
        Partition(cores=32, gpus=2),
    )
    known = ClusterProfile(partitions={"batch": Partition(cores=64, default=True)})
    assert add_measured(known, "", made) == known
    assert add_measured(unknown, "", report({}, cores=1)) == unknown


def test_one_node_has_no_network() -> None:
    alone = advise_cluster(Report((NODE,), ()))
    assert any("one node" in finding.value for finding in alone)
    assert any("rank 1: GPU 1 (A100)" in finding.value for finding in alone)


@pytest.mark.parametrize(
    ("changes", "state", "advice"),
    [
        ({}, "ok", ""),
        ({"locks": "no"}, "problem", "HDF5_USE_FILE_LOCKING=FALSE"),
        ({"use": "temporary files", "kind": "tmpfs"}, "note", "memory"),
        ({"use": "temporary files"}, "note", "TMPDIR"),
        ({"use": "data", "kind": "ext4"}, "note", "all share"),
        ({"use": "data", "kind": "ext4", "shared": "yes"}, "ok", ""),
        ({"use": "data", "shared": "no"}, "problem", "share"),
    ],
)
def test_what_is_to_be_known_of_a_folder(changes: dict[str, Any], state: str, advice: str) -> None:
    found = check_file_system(replace(HOME, **changes))
    assert found.state == state and advice in found.advice
