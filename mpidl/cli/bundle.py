"""Write a signed provenance bundle, from which `mpidl reproduce` can retrain the model.

The bundle is an SLSA provenance v1 statement. It holds the configuration, the environment, and
digests of the data, the code, the results and the audit log entry.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.base.files import write_file
from mpidl.cli.arguments import SignerName
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.errors import CheckpointError
from mpidl.storage.settings import site_security


class BundleCommand(Command, frozen=True):
    """Options of `mpidl bundle`.

    Attributes:
        model: The output folder of a run (its newest checkpoint), or a checkpoint.
        out: File to write (default: provenance.json in the run).
    """

    ACCESS = Duty(("model",), tells=("step",))

    model: Annotated[Path, Positional()]
    identity: SignerName = None
    out: Annotated[Path | None, Flag(metavar="FILE")] = None

    def run(self) -> JsonObject:
        from mpidl.checkpoint import list_checkpoints
        from mpidl.cli.provenance import NAME as FILE
        from mpidl.cli.provenance import describe_checkpoint, seal

        signer = site_security().choose(self.identity).load_signer()
        path, out = self.model, self.out
        if path.is_dir():
            checkpoints = list_checkpoints(path / "checkpoints")
            if not checkpoints:
                raise CheckpointError(
                    "no checkpoint found",
                    file=path,
                    remedy="name a .h5 checkpoint or the output folder of a run",
                )
            path, out = checkpoints[0], out or path / FILE
        provenance = describe_checkpoint(path)
        out = out or path.with_name(f"{path.stem}-{FILE}")
        write_file(out, seal(provenance, signer))
        if not self.json:
            print(
                f"{path.name} after step {provenance.chosen.step}, signed by {signer.name}: {out}"
            )
        return {"bundle": str(out), "checkpoint": str(path), "step": provenance.chosen.step}
