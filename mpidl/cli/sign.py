"""Sign a dataset, a checkpoint, a run or an exported model.

The signature is an OpenSSF model-signing bundle, which `model_signing verify` also accepts. It is
written to FOLDER/model.sig for a folder, and to FILE.sig for a file.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.cli.arguments import SignerName
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.storage.settings import site_security


class SignCommand(Command, frozen=True):
    """Options of `mpidl sign`.

    Attributes:
        path: The file or folder to sign.
        out: Write the signature to this file.
    """

    ACCESS = Duty(("path",), tells=("identity",))

    path: Annotated[Path, Positional()]
    identity: SignerName = None
    out: Annotated[Path | None, Flag(metavar="FILE")] = None

    def run(self) -> JsonObject:
        signer = site_security().choose(self.identity).load_signer()
        from mpidl.security.signing.files import sign

        written = sign(self.path, signer, self.out)
        if not self.json:
            print(f"signed by {signer.name}: {written}")
        return {"signature": str(written), "identity": signer.name}
