"""Verify the signature of a dataset, checkpoint or model, and that its content is unchanged.

OpenSSF model-signing bundles from other programs are also accepted.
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
        path: The file or folder to verify.
        signature: The signature file, if it is not in the default location.
    """

    ACCESS = Duty(("path",), tells=("signatory",))

    path: Annotated[Path, Positional()]
    trusted: TrustedFiles = ()
    signature: Annotated[Path | None, Flag(metavar="FILE")] = None

    def run(self) -> JsonObject:
        trusted = site_security().choose(trusted=self.trusted).load_trusted()
        from mpidl.data.admission import verify_originals
        from mpidl.data.storage.comparison import compare_signed
        from mpidl.security.signing.files import verify

        verified = verify(self.path, trusted, self.signature)
        verify_originals(self.path, verified.statement.digests)
        compared = compare_signed(self.path, verified.statement.digests)
        files = len(verified.statement.predicate.resources)
        if not self.json:
            state = "signature intact" if compared.unverified else "intact"
            if compared.damaged:
                state = "damaged before it was signed"
            print(f"{state}: {self.path}, {files} file(s), signed by {verified.signatory.name}")
        return {
            "path": str(self.path),
            "signatory": verified.signatory.name,
            "fingerprint": verified.signatory.fingerprint,
            "files": files,
            "damaged": compared.damaged,
            "unverified": compared.unverified,
            "digest": verified.statement.subject[0].digest["sha256"],
        } | ({"status": 1} if compared.damaged else {})
