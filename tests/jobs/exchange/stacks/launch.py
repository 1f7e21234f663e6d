"""Starts ranks on two nodes, which are two daemons of a launcher on the loopback interface."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.jobs.helpers import environment

VENV = Path(os.environ.get("MPIDL_VENV") or sys.prefix).absolute()
HOSTS = "127.0.0.2:2,127.0.0.3:1"  # shared memory and the network in one job
# In place of ssh
AGENT = """#!/bin/sh
export TMPDIR="$0-$1"
mkdir -p "$TMPDIR"
exec unshare --uts sh -c 'hostname "$0" && eval "$*"' "$@"
"""
LOOPBACK = "UCX_TLS=tcp,self UCX_NET_DEVICES=lo FI_PROVIDER=tcp FI_TCP_IFACE=lo"
AS_ROOT = "OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1"
# A private network. Open MPI 5's daemons need an interface beside lo, and UCX a default route.
NETWORK = """hostname localhost
ip link set lo up
[ "$0" != ucx ] || ip route add default dev lo
ip link add near type veth peer name far
ip address add 10.0.0.1/24 dev near
ip link set near up
ip link set far up
exec "$@"
"""
ISOLATED = "unshare", "--map-root-user", "--net", "--uts", "sh", "-ec", NETWORK


def find_environment(mpi: str) -> Path:
    """Return the Python environment that `scripts/setup.sh mpi` makes for an MPI."""
    return VENV if mpi == "openmpi5" else VENV / "mpi" / mpi


@dataclass(frozen=True)
class Stack:
    """An MPI library with one transport between nodes.

    Attributes:
        mpi: An argument of `scripts/setup.sh mpi`, or "openmpi5".
        settings: Variables that select the transport, and make the library log its choice.
        logged: A regular expression for that line of the log.
    """

    mpi: str
    settings: str
    logged: str

    @property
    def env(self) -> dict[str, str]:
        """The environment of the launcher."""
        settings = dict(word.split("=") for word in f"{LOOPBACK} {AS_ROOT} {self.settings}".split())
        folder = find_environment(self.mpi)
        if self.mpi.startswith("impi"):
            settings["FI_PROVIDER_PATH"] = f"{folder}/lib/libfabric"
        return environment(PATH=f"{folder}/bin:/usr/bin:/bin:/usr/sbin", **settings)

    def launcher(self, folder: Path) -> list[str]:
        """Return the command that starts 3 ranks. It keeps temporary files in `folder`."""
        agent = folder / "agent"
        agent.write_text(AGENT)
        agent.chmod(0o755)
        if self.mpi == "openmpi4":
            options = f"--host {HOSTS} --bind-to none --mca rtc ^hwloc --mca plm_rsh_agent"
        elif self.mpi == "openmpi5":
            options = f"--host {HOSTS} --bind-to none --prtemca plm_ssh_agent"
        else:
            kind = "rsh" if self.mpi.startswith("impi") else "fork"  # which ignores the agent
            options = f"-hosts {HOSTS} -localhost 127.0.0.1 -launcher {kind} -launcher-exec"
        layer = "ucx" if "=ucx" in self.settings else "other"
        return [*ISOLATED, layer, "mpiexec", *options.split(), str(agent), "-n", "3"]


def _open_mpi(mpi: str, pml: str, parameters: str = "") -> Stack:
    parameters += f" pml={pml} pml_base_verbose=10 btl=tcp,self btl_tcp_if_include=lo"
    settings = " ".join(f"OMPI_MCA_{word}" for word in parameters.split())
    return Stack(mpi, settings, f"select: component {pml} selected")


UCX = "osc=ucx,sm pml_ucx_tls=any pml_ucx_devices=any"
MPICH = "mpich@5.0.2"
STACKS = {
    "openmpi4-tcp": _open_mpi("openmpi4", "ob1"),
    "openmpi4-ucx": _open_mpi("openmpi4", "ucx", UCX),
    "openmpi5-tcp": _open_mpi("openmpi5", "ob1"),
    "openmpi5-ucx": _open_mpi("openmpi5", "ucx", UCX),
    "mpich-libfabric": Stack(
        MPICH, "MPIR_CVAR_CH4_NETMOD=ofi MPIR_CVAR_DEBUG_SUMMARY=1", "libfabric provider: tcp"
    ),
    "mpich-ucx": Stack(MPICH, "MPIR_CVAR_CH4_NETMOD=ucx MPIR_CVAR_DEBUG_SUMMARY=1", "UCX netmod"),
    "intel-libfabric": Stack(
        "impi@2021.19.3",
        "I_MPI_FABRICS=shm:ofi I_MPI_PIN=off I_MPI_DEBUG=1",
        "libfabric provider: tcp",
    ),
}
