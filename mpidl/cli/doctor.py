"""Check MPI, HDF5, BLAS, the C kernels and the GPU of this machine, and print remedies.

With --cluster: the batch system, its partitions, file systems, and through a short job the compute
nodes and the network between them; writes cluster.toml, from which `mpidl submit` submits.
With --gpu: every kernel is compared with the CPU on each GPU of this machine, and ways that have an
alternative are timed. Runs do that by themselves, once for each machine and version.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.cli.command import NOTHING, Command, JsonObject
from mpidl.comm import launcher
from mpidl.log import print_messages

if TYPE_CHECKING:
    from mpidl.doctor.finding import Finding


class DoctorCommand(Command, frozen=True):
    """Options of `mpidl doctor`.

    Attributes:
        cluster: Examine the cluster of this login node; the other options need it.
        gpu: Try every kernel on the GPUs of this machine, anew.
        nodes: Compute nodes to examine.
        partition: Where the job goes (default: the default partition).
        account: Whom the job is charged to (default: as in cluster.toml).
        wait: Seconds that the job may take.
        data: Folder of data and runs (default: this one).
        output: File to write (default: MPIDL_CLUSTER, or ~/.config/mpidl/cluster.toml).
    """

    DUTY = NOTHING

    cluster: bool = False
    gpu: bool = False
    nodes: int = 2
    partition: str = ""
    account: str = ""
    wait: float = 600
    data: Path = Path()
    output: Path | None = None

    def run(self) -> JsonObject:
        """Check; runs on login nodes, since MPI is initialized in a child process only."""
        from mpidl.doctor.examine import examine_machine

        if launcher.rank() != 0:
            return {}
        found: dict[str, Any] = {}
        if self.cluster:
            findings, path = _examine_cluster(self)
            found["cluster"] = str(path)
        elif self.gpu:
            from mpidl.doctor.gpu import examine_gpus

            findings = examine_gpus()
        else:
            findings = examine_machine()
        if not self.json:
            print_findings(findings)
        if self.cluster:
            print(f"written: {path}; next: mpidl submit RUN.toml", file=sys.stderr)
        worst = "problem" if any(finding.state == "problem" for finding in findings) else "ok"
        return found | {
            "state": worst,
            "findings": [vars(finding) for finding in findings],
            "status": int(worst == "problem"),
        }


def _examine_cluster(args: DoctorCommand) -> tuple[list[Finding], Path]:
    """Examine the cluster and write cluster.toml, in which the user's own settings stay."""
    from mpidl.cluster.probe.examine import ProbeOptions, examine_cluster
    from mpidl.cluster.profile import detect_profile, profile_path, save_profile

    path = args.output or profile_path()
    profile = detect_profile(path)
    header = (
        f"Written by 'mpidl doctor --cluster' on {time.strftime('%Y-%m-%d')}; 'mpidl submit' reads "
        "it. Change [cluster] as you like: it stays when the file is written again.",
    )
    save_profile(profile, path, header)
    data = str(args.data.absolute())
    order = ProbeOptions(args.nodes, args.wait, args.partition, args.account, data)
    with print_messages():
        findings, profile = examine_cluster(profile, order)
    save_profile(profile, path, header)
    return findings, path


def print_findings(findings: list[Finding]) -> None:
    """One line for each, and one for what to do."""
    width = max(len(finding.name) for finding in findings)
    for finding in findings:
        print(f"{finding.state:>7}  {finding.name:<{width}}  {finding.value}")
        if finding.advice:
            print(f"{'':>7}  {'':<{width}}  -> {finding.advice}")
