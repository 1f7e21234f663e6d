"""Turns a compute node report into findings and advice. All functions are pure."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median, median_high

from mpidl.cluster.probe.facts import ComputeNode, FileSystem, Report
from mpidl.cluster.probe.folders import LOCAL, MEMORY
from mpidl.cluster.probe.versions import check_versions
from mpidl.doctor.finding import Finding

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
        *(
            Finding(f"{remark.name} (jobs)", remark.value, remark.state, remark.advice)
            for remark in report.nodes[0].remarks
        ),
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
            "site's own MPI module, and build mpi4py for it (pip install --no-binary=mpi4py mpi4py)"
        )
        yield Finding("network", value, "problem", advice)
    else:
        yield Finding("network", value)
    yield from _slow_links(report, rate)


def _slow_links(report: Report, usual: float) -> Iterator[Finding]:
    """Yield a finding for each node whose links are much slower than the median."""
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
    return Finding(folder.use, value)
