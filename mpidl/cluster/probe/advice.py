"""Turns a compute node report into findings and advice, including known library defects."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from statistics import median, median_high

from mpidl.base.files.sharedfs.kinds import LOCAL, MEMORY
from mpidl.cluster.doctor.finding import Finding
from mpidl.cluster.doctor.probe import mapped_libraries
from mpidl.cluster.doctor.site import PAGE
from mpidl.cluster.probe.facts import ComputeNode, FileSystem, Report
from mpidl.cluster.schedulers.base import answer
from mpidl.comm import mpi
from mpidl.comm.vendor import MpiVersion, identify_library
from mpidl.errors import PlatformError

Version = tuple[int, ...]


@dataclass(frozen=True)
class Defect:
    """A known defect in a range of library versions.

    Attributes:
        library: Library name, as returned by `find_libraries`.
        fixed: First version that fixes the defect.
        advice: Workaround if the library cannot be upgraded.
        beside: Another library that must be present for the defect to occur; empty if none.
    """

    library: str
    first: Version
    fixed: Version
    what: str
    advice: str
    source: str
    beside: str = ""


_IO = "parallel writes of HDF5 files can corrupt them"
_ROMIO = "export OMPI_MCA_io=^ompio in cluster.setup"
_IO_SOURCE = "github.com/open-mpi/ompi/issues/6285"
DEFECTS = (
    Defect("Open MPI", (2,), (3, 0, 4), _IO, _ROMIO, _IO_SOURCE),
    Defect("Open MPI", (3, 1), (3, 1, 4), _IO, _ROMIO, _IO_SOURCE),
    Defect("Open MPI", (4, 0), (4, 0, 1), _IO, _ROMIO, _IO_SOURCE),
    Defect(
        "Open MPI",
        (4, 1),
        (4, 1, 5),
        "one-sided messages can arrive damaged (osc/rdma)",
        "do not use the strategies hogwild and parameter_server",
        "release notes of Open MPI 4.1.5",
    ),
    Defect(
        "Open MPI",
        (5, 0, 5),
        (5, 0, 6),
        "tests of parallel HDF5 fail with it",
        'set data.driver = "posix"',
        "github.com/HDFGroup/hdf5/pull/5151",
    ),
    Defect(
        "UCX",
        (1, 8),
        (1, 9),
        "messages can arrive damaged where TCP and shared memory are both used",
        "export OMPI_MCA_pml=ob1 in cluster.setup",
        "known issues in the README of UCX",
    ),
    Defect(
        "mpi4py",
        (4, 0),
        (4, 0, 3),
        "messages from GPU memory free it twice",
        "export MPIDL_BACKEND=numpy in cluster.setup",
        "release notes of mpi4py 4.0.3, github.com/mpi4py/mpi4py/issues/609",
        beside="NVIDIA driver",
    ),
    Defect(
        "NVIDIA driver",
        (0,),
        (525, 60, 13),
        "it is too old for CUDA 12, so that ranks compute on the CPU",
        "ask the site for nodes with a newer one",
        "release notes of CUDA 12, table 2",
    ),
)


def find_mpi_library() -> MpiVersion:
    """Return the MPI library that mpi4py has loaded."""
    name, version = mpi.load().get_vendor()
    return identify_library(name, version, mpi.load().Get_library_version())


def find_libraries() -> tuple[str, ...]:
    """Return the loaded libraries and their versions, such as "HDF5 1.14.5". Requires MPI."""
    import h5py
    import mpi4py

    libraries = [
        str(find_mpi_library()),
        f"mpi4py {mpi4py.__version__}",
        f"h5py {h5py.version.version}",
        f"HDF5 {h5py.version.hdf5_version}",
        *(f"UCX {version}" for version in _ucx()),
        *(f"NVIDIA driver {version}" for version in _drivers()),
    ]
    return tuple(libraries)


def _ucx() -> Iterator[str]:
    """Yield the UCX version if MPI has loaded UCX."""
    for path in mapped_libraries(r"/libucp[.-]")[:1]:
        numbers = [ctypes.c_uint() for _ in range(3)]
        with suppress(OSError, AttributeError):
            ctypes.CDLL(path).ucp_get_version(*map(ctypes.byref, numbers))
            yield ".".join(str(number.value) for number in numbers)


def _drivers() -> list[str]:
    """Return a list with the NVIDIA driver version, or [] if there is no driver."""
    with suppress(PlatformError):
        query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
        return re.findall(r"^\d[\d.]+$", answer(query).stdout, re.MULTILINE)[:1]
    return []


def check_versions(libraries: Iterable[str]) -> list[Finding]:
    """Return a finding that lists `libraries`, and one for each known defect.

    Args:
        libraries: Names and versions, such as "Open MPI 4.1.4".
    """
    names = list(dict.fromkeys(libraries))
    known = {name.rpartition(" ")[0] for name in names}
    findings = [Finding("libraries of jobs", ", ".join(names))]
    for name in names:
        library, _, text = name.rpartition(" ")
        version = tuple(map(int, re.findall(r"\d+", text)))
        findings += [
            Finding(
                library,
                f"{text}: {defect.what} ({defect.source})",
                "problem",
                f"use version {'.'.join(map(str, defect.fixed))} or newer; else {defect.advice}",
            )
            for defect in DEFECTS
            if defect.library == library
            and defect.first <= version < defect.fixed
            and (not defect.beside or defect.beside in known)
        ]
    return findings


SLOW_NODE = 0.8  # of the median matrix product
SLOW_LINK = 0.6  # of the median bandwidth
SLOW_LATENCY = 10.0  # us: no fast network needs so long
CLOCK = 0.5  # seconds
SHARED = ("nfs", "nfs4", "lustre", "gpfs", "beegfs", "ceph", "fuse", "panfs", "wekafs")


def advise_cluster(report: Report) -> list[Finding]:
    """Return all findings for a report, in display order."""
    return [
        *check_versions(name for node in report.nodes for name in node.libraries),
        *_cores(report.nodes),
        *_gpus(report.nodes),
        *_speed(report.nodes),
        *_interfaces(report.nodes),
        *_links(report),
        *_clocks(report.nodes),
        *_folders(report.nodes),
        *(replace(remark, name=f"{remark.name} (jobs)") for remark in report.nodes[0].remarks),
    ]


def _cores(nodes: tuple[ComputeNode, ...]) -> Iterator[Finding]:
    shown = sorted({(node.cores, node.all_cores) for node in nodes})
    value = ", ".join(f"{usable} of {all_cores}" for usable, all_cores in shown)
    if all(usable > 1 or all_cores == 1 for usable, all_cores in shown):
        yield Finding("cores of a node", f"a job may use {value}")
        return
    advice = "ask for them: mpidl submit --cores-per-rank N, or add --exclusive to cluster.options"
    yield Finding("cores of a node", f"a job may use {value}", "note", advice)


def _gpus(nodes: tuple[ComputeNode, ...]) -> Iterator[Finding]:
    kinds = sorted({f"{len(node.gpus)} x {node.gpus[0]}" for node in nodes if node.gpus})
    hidden = [node for node in nodes if len(node.gpus) < node.all_gpus]
    without = [node.host for node in nodes if not node.gpus and not node.all_gpus]
    if hidden:
        shown = ", ".join(f"{len(each.gpus)} of {each.all_gpus} on {each.host}" for each in hidden)
        advice = (
            "ranks must see all GPUs of their node; otherwise each takes the first one, and MPI "
            "cannot copy between them: leave --gpu-bind and --gpus-per-task out of cluster.options "
            "and CUDA_VISIBLE_DEVICES out of cluster.setup; where the partition lists no GPUs, ask "
            "for them in cluster.options (SLURM: --gres=gpu:N)"
        )
        yield Finding("GPUs of a node", f"a rank sees {shown}", "problem", advice)
    elif not kinds and nodes[0].gpu_vendor:
        advice = "to use them, install a PyTorch for these GPUs, or load it in cluster.setup"
        yield Finding("GPUs of a node", nodes[0].gpu_vendor, "note", advice)
    elif not kinds:
        yield Finding("GPUs of a node", "none")
    elif without:
        value = f"{', '.join(kinds)}; none on {', '.join(without)}"
        yield Finding("GPUs of a node", value, "problem", "exclude those nodes from jobs")
    else:
        yield Finding("GPUs of a node", ", ".join(kinds))
    most = max(nodes, key=lambda node: len(node.gpus)).gpus
    if most:
        ranks = ", ".join(f"rank {index}: GPU {index} ({name})" for index, name in enumerate(most))
        yield Finding("GPUs of ranks", f"on each node {ranks}; further ranks share them in turn")


def _speed(nodes: tuple[ComputeNode, ...]) -> Iterator[Finding]:
    usual = median(node.gflops for node in nodes)
    slow = [node for node in nodes if node.gflops < SLOW_NODE * usual]
    value = f"{usual:,.0f} GFLOP/s a node (median of {len(nodes)})"
    if not slow:
        yield Finding("matrix products", value)
        return
    named = ", ".join(f"{node.host} only {node.gflops:,.0f}" for node in slow)
    hosts = ",".join(node.host for node in slow)
    advice = (
        "all ranks wait for the slowest node, which may be shared or overheating; if it stays "
        f"slow, exclude it (SLURM: --exclude={hosts} in cluster.options) and tell the site"
    )
    yield Finding("matrix products", f"{value}; {named}", "problem", advice)


def _interfaces(nodes: tuple[ComputeNode, ...]) -> Iterator[Finding]:
    """Yield findings on network interfaces; MPI over TCP is limited by the slowest one.

    Virtual interfaces have no speed, and are listed only if there are no others.
    """
    speeds = [
        {interface.name: interface.gbit for interface in node.interfaces if interface.gbit}
        for node in nodes
    ]
    usual = {
        name: median_high([node_speeds.get(name, 0.0) for node_speeds in speeds])
        for node_speeds in speeds
        for name in node_speeds
    }
    if not usual:
        names = sorted({interface.name for node in nodes for interface in node.interfaces})
        yield Finding("network interfaces", ", ".join(names) or "none")
        return
    value = ", ".join(f"{name} ({gbit:g} Gbit/s)" for name, gbit in usual.items() if gbit)
    slow = [
        f"{node.host} has {name} with {node_speeds.get(name, 0.0):g}"
        for node, node_speeds in zip(nodes, speeds, strict=True)
        for name, gbit in usual.items()
        if node_speeds.get(name, 0.0) < gbit
    ]
    if slow:
        advice = "exclude it from jobs, and tell the site: a cable or a port may be broken"
        yield Finding("network interfaces", f"{value}; {', '.join(slow)}", "problem", advice)
    else:
        yield Finding("network interfaces", value)


def _links(report: Report) -> Iterator[Finding]:
    if not report.links:
        yield Finding("network", "not measured: the job had one node")
        return
    latency = median(link.latency_us for link in report.links)
    rate = median(link.gb_s for link in report.links)
    value = f"{latency:.1f} us, {rate:.2f} GB/s between nodes"
    fast = sorted({device for node in report.nodes for device in node.fast})
    if fast and latency > SLOW_LATENCY:
        advice = (
            f"there is a fast network ({', '.join(fast)}), but this MPI does not use it: load the "
            f"site's own MPI module, and build mpi4py for it ({PAGE})"
        )
        yield Finding("network", value, "problem", advice)
    else:
        yield Finding("network", value)
    yield from _slow_links(report, rate)


def _slow_links(report: Report, usual: float) -> Iterator[Finding]:
    """Yield a finding for each node whose network bandwidth is far below the median, `usual`."""
    if len(report.nodes) < 3:
        return
    for index, node in enumerate(report.nodes):
        rates = [link.gb_s for link in report.links if index in (link.first, link.second)]
        if rates and median(rates) < SLOW_LINK * usual:
            value = f"{node.host} has {median(rates):.2f} GB/s, the others {usual:.2f}"
            advice = "exclude it from jobs, and tell the site: a cable or a port may be broken"
            yield Finding("slow link", value, "problem", advice)


def _clocks(nodes: tuple[ComputeNode, ...]) -> Iterator[Finding]:
    if len(nodes) < 2:
        return
    spread = max(node.clock for node in nodes) - min(node.clock for node in nodes)
    error = max(node.clock_error for node in nodes)
    value = f"{1e3 * spread:.2f} ms apart, measured to {1e3 * error:.2f} ms"
    if spread - error < CLOCK:
        yield Finding("clocks", value)
        return
    advice = "tell the site (NTP): times of files and certificates will mislead"
    yield Finding("clocks", value, "problem", advice)


def _folders(nodes: tuple[ComputeNode, ...]) -> Iterator[Finding]:
    for place, first in enumerate(nodes[0].folders):
        seen = [node.folders[place] for node in nodes]
        missing = [node.host for node in nodes if not node.folders[place].exists]
        if missing and first.use != "temporary files":
            value = f"{first.path} is not there on {', '.join(missing)}"
            advice = "use a folder that all nodes share; ask the site for its name (often $SCRATCH)"
            yield Finding(first.use, value, "problem", advice)
            continue
        usable = [folder for folder in seen if folder.exists] or [first]
        yield check_file_system(next((each for each in usable if each.shared == "no"), usable[0]))


def check_file_system(folder: FileSystem) -> Finding:
    """Return the finding for one file system."""
    stripes = f", {folder.stripes} stripe(s)" if 0 < folder.stripes < 1 << 16 else ""
    value = f"{folder.path}: {folder.kind}{stripes}, {folder.free_mb / 1024:,.0f} GiB free"
    shared = folder.kind.partition(".")[0] in SHARED
    if folder.locks == "no":
        advice = (
            "HDF5 cannot lock files there: add 'export HDF5_USE_FILE_LOCKING=FALSE' to "
            "cluster.setup"
        )
        return Finding(folder.use, f"{value}, no locks", "problem", advice)
    if folder.use == "temporary files" and folder.kind in MEMORY:
        return Finding(folder.use, value, "note", "files there take memory of the job")
    if folder.use == "temporary files" and shared:
        advice = "set TMPDIR to a local disk in cluster.setup, where the nodes have one"
        return Finding(folder.use, value, "note", advice)
    if folder.shared == "no":
        advice = "compute nodes see a different folder at this path: use a shared file system"
        return Finding(folder.use, f"{value}, not that of this node", "problem", advice)
    if folder.use == "data" and folder.shared == "unknown" and folder.kind in (*LOCAL, *MEMORY):
        advice = "it looks like a disk of this node only: compute nodes need one that all share"
        return Finding(folder.use, value, "note", advice)
    if folder.use == "data" and folder.stripes == 1:
        advice = (
            "one stripe suits shards; stripe the run directory, since all ranks write one "
            "checkpoint file, unless its layout is progressive: "
            f"lfs setstripe --stripe-count 8 FOLDER ({PAGE})"
        )
        return Finding(folder.use, value, "note", advice)
    return Finding(folder.use, value)
