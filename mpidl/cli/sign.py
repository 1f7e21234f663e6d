"""Sign a data set, a checkpoint, a run or an exported model.

The signature is an OpenSSF model-signing bundle: `model_signing verify` accepts it too. It lies in
a folder as model.sig, and beside a file with .sig behind its name.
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
        path: The file or the folder.
        out: Write the signature there.
    """

    DUTY = Duty(("path",), tells=("identity",))

    path: Annotated[Path, Positional()]
    identity: SignerName = None
    out: Annotated[Path | None, Flag(metavar="FILE")] = None

    def run(self) -> JsonObject:
        """Sign."""
        signer = site_security().choose(self.identity).load_signer()
        from mpidl.security.signing.files import sign

        written = sign(self.path, signer, self.out)
        if not self.json:
            print(f"signed by {signer.name}: {written}")
        return {"signature": str(written), "identity": signer.name}
