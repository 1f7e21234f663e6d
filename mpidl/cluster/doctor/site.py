"""Checks problems specific to HPC centers: MPI modules, the Slingshot network and containers."""

from __future__ import annotations

import os
import platform
import re
import sys
from collections.abc import Iterator, Sequence
from ctypes.util import find_library
from pathlib import Path

from mpidl.base.environment import current_image
from mpidl.cluster.doctor.finding import Finding
from mpidl.comm.vendor import MpiVersion

PAGE = "docs/reference/hpc-centers.md"
SLINGSHOT = Path("/sys/class/cxi")
NVIDIA, AMD = Path("/proc/driver/nvidia"), Path("/sys/class/kfd")
LINK_GTL = (
    "load the site's craype-accel module and rebuild mpi4py, or set MPICH_GPU_SUPPORT_ENABLED=0 "
    f"({PAGE})"
)


def check_site(library: MpiVersion, loaded: Sequence[str]) -> list[Finding]:
    """Return the findings that apply to this site; there are none on an ordinary machine.

    Args:
        library: The MPI library that mpi4py uses.
        loaded: Paths of the MPI libraries in the process, including Cray's GPU transport layer.
    """
    findings = [*_check_modules(loaded), *_check_slingshot()]
    if library.name == "Cray MPICH":
        findings += _check_cray(library, loaded)
    if image := current_image():
        advice = "fast networks may need the host's MPI in the image (docs/reference/containers.md)"
        findings.append(Finding("container", image, "note", advice))
    return findings


def _check_modules(loaded: Sequence[str]) -> Iterator[Finding]:
    """Report if mpi4py uses an MPI from PyPI or conda although a site's MPI module is loaded."""
    names = os.environ.get("LOADEDMODULES", "").split(":")
    modules = [name for name in names if re.search(r"mpi(ch)?([-/]|$)|mvapich", name.lower())]
    bundled = [path for path in loaded if Path(path).parent == Path(sys.prefix).resolve() / "lib"]
    if modules and bundled:
        value = f"{modules[0]} is loaded, but mpi4py uses {bundled[0]}"
        advice = f"that library may not use the fast network: uninstall its package ({PAGE})"
        yield Finding("site's MPI", value, "note", advice)


def _check_cray(library: MpiVersion, loaded: Sequence[str]) -> Iterator[Finding]:
    """Check that Cray MPICH links its GPU transport layer (GTL), and has no known thread bug."""
    has_gtl = any("libmpi_gtl" in path for path in loaded)
    is_enabled = os.environ.get("MPICH_GPU_SUPPORT_ENABLED", "0") != "0"
    if is_enabled and not has_gtl:
        yield Finding("Cray GTL", "GPU support is on, but GTL is not linked", "problem", LINK_GTL)
    elif has_gtl and not is_enabled:
        advice = "for GPU-aware MPI, add 'export MPICH_GPU_SUPPORT_ENABLED=1' to cluster.setup"
        yield Finding("Cray GTL", "linked, but GPU support is off", "note", advice)
    else:
        yield Finding("Cray GTL", "linked and enabled" if has_gtl else "not linked")
    is_affected = platform.machine() == "aarch64" and library.version < (8, 1, 30)
    if is_affected and os.environ.get("MPICH_OPT_THREAD_SYNC") != "0":
        advice = "add 'export MPICH_OPT_THREAD_SYNC=0' to cluster.setup, or load 8.1.30 or newer"
        yield Finding("Cray threads", f"{library} may abort on GH200 nodes", "note", advice)


def _check_slingshot() -> Iterator[Finding]:
    """On a node with Slingshot and GPUs, report whether NCCL or RCCL finds its network plugin."""
    if not (SLINGSHOT.is_dir() and (NVIDIA.is_dir() or AMD.is_dir())):
        return
    name = "nccl" if NVIDIA.is_dir() else "rccl"
    folders = [Path(entry) for entry in os.environ.get("LD_LIBRARY_PATH", "").split(":") if entry]
    paths = (str(path) for folder in folders for path in folder.glob(f"lib{name}-net*.so*"))
    named = os.environ.get("NCCL_NET_PLUGIN", "")
    plugin = named if Path(named).is_file() else next(paths, None) or find_library(f"{name}-net")
    if plugin:
        yield Finding(f"{name.upper()} plugin", plugin)
    else:
        advice = f"it would use TCP between nodes: load aws-ofi-{name} in cluster.setup ({PAGE})"
        yield Finding(f"{name.upper()} plugin", "none for Slingshot", "note", advice)
