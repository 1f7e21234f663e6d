"""Copy the Python environment to each node as one archive, and print its activation command."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

from mpidl.cli.command import NOTHING, Command, JsonObject
from mpidl.comm.context import init


class StageEnvCommand(Command, frozen=True):
    """Options of `mpidl stage-env`.

    Attributes:
        folder: Node-local destination folder, the same path on all nodes.
        environment: Virtual environment or conda environment (default: the one in use).
        packs: Folder for packed environments (default: .packs in the environment).
    """

    ACCESS = NOTHING

    folder: str = "/tmp"
    environment: Path = Path(sys.prefix)
    packs: Path | None = None

    def run(self) -> JsonObject:
        """Copy and unpack. Collective."""
        from mpidl.cluster.packed_environment import stage_environment
        from mpidl.data.storage.locations import StageConfig

        context = init()
        prefix = self.environment.absolute()
        packs = self.packs or prefix / ".packs"
        staged = stage_environment(prefix, packs, StageConfig(folder=self.folder), context)
        line = f"source {shlex.quote(str(staged / 'bin' / 'activate'))}"
        if context.is_root and not self.json:
            print(line)
        return {"environment": str(staged), "activate": line}
