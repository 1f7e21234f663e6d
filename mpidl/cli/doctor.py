"""Check MPI, HDF5, BLAS, the C kernels and the GPU of this machine, and print remedies."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.base.environment import CLUSTER
from mpidl.base.extras import find_torch_vendor
from mpidl.base.log import print_messages
from mpidl.cli.arguments import ContainerCommand
from mpidl.cli.command import NOTHING, Command, JsonObject
from mpidl.comm import launcher
from mpidl.comm.context import init
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpidl.cluster.doctor.finding import Finding


class DoctorCommand(Command, frozen=True):
    """Options of `mpidl doctor`.

    Attributes:
        cluster: Check the cluster from this login node.
        gpu: Test the GPUs: train a small PyTorch module, and rerun the self-test of the CUDA
            kernels. Under mpirun, the ranks also test their communication.
        nodes: With --cluster: number of compute nodes to check.
        partition: With --cluster: partition of the test job (default: the default partition).
        account: With --cluster: account to charge (default: from cluster.toml).
        wait: With --cluster: seconds to wait for the test job.
        data: With --cluster: folder for datasets and runs (default: the current folder).
        output: With --cluster: file to write (default: MPIDL_CLUSTER, or
            ~/.config/mpidl/cluster.toml).
        container: With --cluster: test this cluster.container, and store it in that file.
    """

    ACCESS = NOTHING

    cluster: bool = False
    gpu: bool = False
    nodes: int = 2
    partition: str = ""
    account: str = ""
    wait: float = 600
    data: Path = Path()
    output: Path | None = None
    container: ContainerCommand = None

    def run(self) -> JsonObject:
        """Run the checks. On login nodes, only a child process initializes MPI."""
        from mpidl.cluster.doctor.examine import examine_machine

        if self.container is not None and not self.cluster:
            raise ConfigError("requires --cluster", option="--container", remedy="add --cluster")
        module_findings = _examine_module_path() if self.gpu and not self.cluster else []
        if launcher.rank() != 0:
            return {}
        result: dict[str, Any] = {}
        if self.cluster:
            findings, path = _examine_cluster(self)
            result["cluster"] = str(path)
        elif self.gpu:
            from mpidl.cluster.doctor.gpu import examine_gpus

            findings = [*module_findings, *examine_gpus(is_required=not module_findings)]
        else:
            findings = examine_machine()
        if not self.json:
            print_findings(findings)
        if self.cluster:
            print(f"written: {path}; next: mpidl submit RUN.toml", file=sys.stderr)
        worst = "problem" if any(finding.state == "problem" for finding in findings) else "ok"
        return result | {
            "state": worst,
            "findings": [vars(finding) for finding in findings],
            "status": int(worst == "problem"),
        }


def _examine_module_path() -> list[Finding]:
    """Test PyTorch modules on the GPUs, if PyTorch finds any. Collective."""
    from mpidl.cluster.doctor.examine import list_pytorch_gpus

    # Under a launcher all ranks take part, so that one without a GPU is an error and not a hang.
    if not (list_pytorch_gpus() or (launcher.size() > 1 and find_torch_vendor())):
        return []
    from mpidl.check.device import examine_device

    return examine_device(init())


def _examine_cluster(args: DoctorCommand) -> tuple[list[Finding], Path]:
    """Check the cluster and update cluster.toml, keeping the user's settings."""
    from mpidl.cluster.probe.examine import ProbeOptions, examine_cluster
    from mpidl.cluster.profile import detect_profile, profile_path, save_profile

    path = args.output or profile_path()
    profile = detect_profile(path).with_container(args.container)
    header = (
        f"Written by 'mpidl doctor --cluster' on {time.strftime('%Y-%m-%d')}; 'mpidl submit' reads "
        "it. Change [cluster] as you like: it stays when the file is written again.",
    )
    try:
        save_profile(profile, path, header)
    except OSError as error:
        if args.output or not CLUSTER.value or os.access(path.parent, os.W_OK):
            raise
        raise ConfigError(
            "cannot write the cluster settings that MPIDL_CLUSTER names",
            file=path,
            remedy="'mpidl submit' can use them as they are; for your own settings, run "
            "'unset MPIDL_CLUSTER' and repeat the command",
        ) from error
    data = str(args.data.absolute())
    order = ProbeOptions(args.nodes, args.wait, args.partition, args.account, data)
    with print_messages():
        findings, profile = examine_cluster(profile, order)
    save_profile(profile, path, header)
    return findings, path


def print_findings(findings: list[Finding]) -> None:
    """Print each finding, followed by its remedy if it has one."""
    width = max(len(finding.name) for finding in findings)
    for finding in findings:
        print(f"{finding.state:>7}  {finding.name:<{width}}  {finding.value}")
        if finding.advice:
            print(f"{'':>7}  {'':<{width}}  -> {finding.advice}")
