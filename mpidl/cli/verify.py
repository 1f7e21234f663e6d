"""Verify that a data set, a checkpoint or a model is, byte for byte, what somebody has signed.

It accepts the OpenSSF model-signing bundles of other programs too.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.cli.arguments import TrustedFiles
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.storage.settings import site_security


class VerifyCommand(Command, frozen=True):
    """Options of `mpidl verify`.

    Attributes:
        path: The file or the folder.
        signature: The file of the signature, where it does not lie in its usual place.
    """

    DUTY = Duty(("path",), tells=("signatory",))

    path: Annotated[Path, Positional()]
    trusted: TrustedFiles = ()
    signature: Annotated[Path | None, Flag(metavar="FILE")] = None

    def run(self) -> JsonObject:
        """Verify."""
        trusted = site_security().choose(trusted=self.trusted).load_trusted()
        from mpidl.security.signing.files import verify

        found = verify(self.path, trusted, self.signature)
        files = len(found.statement.predicate.resources)
        if not self.json:
            print(f"intact: {self.path}, {files} file(s), signed by {found.signatory.name}")
        return {
            "path": str(self.path),
            "signatory": found.signatory.name,
            "fingerprint": found.signatory.fingerprint,
            "files": files,
            "digest": found.statement.subject[0].digest["sha256"],
        }
