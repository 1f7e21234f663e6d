"""Sign a dataset, a checkpoint, a run or an exported model.

The signature is an OpenSSF model-signing bundle, which `model_signing verify` also accepts. It is
written to FOLDER/model.sig for a folder, and to FILE.sig for a file. In a folder of splits, each
unsigned split gets its own signature too.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from mpidl.cli.arguments import SignerName
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.log import logger
from mpidl.storage.journal import list_split_folders
from mpidl.storage.sealed import signature_path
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
        from mpidl.data.schema.manifest import report_unpublished
        from mpidl.security.signing.files import sign, sign_with_subfolders

        report_unpublished(self.path)
        if splits := self._choose_splits():
            written = sign_with_subfolders(self.path, splits, signer)
        else:
            written = sign(self.path, signer, self.out)
        if not self.json:
            for path in (*map(signature_path, splits), written):
                print(f"signed by {signer.name}: {path}")
        return {"signature": str(written), "identity": signer.name}

    def _choose_splits(self) -> list[Path]:
        """Return the splits to sign too, because a run verifies each of them by itself."""
        chosen = []
        for split in list_split_folders(self.path):
            if signature_path(split).exists():  # it may be somebody else's
                logger.notice(f"{split} keeps its signature; 'mpidl sign {split}' replaces it")
            elif self.out or not os.access(split, os.W_OK):
                logger.notice(f"a run needs a signature in each split: run 'mpidl sign {split}'")
            else:
                chosen.append(split)
        return chosen
