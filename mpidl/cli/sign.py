"""Sign a dataset, a checkpoint, a run or an exported model.

The signature is an OpenSSF model-signing bundle, which `model_signing verify` also accepts. It is
written to FOLDER/model.sig for a folder, and to FILE.sig for a file.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from mpidl.base.log import logger
from mpidl.cli.arguments import SignerName
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.storage.journal import list_split_folders
from mpidl.storage.sealed import signature_path
from mpidl.storage.settings import site_security


class SignCommand(Command, frozen=True):
    """Options of `mpidl sign`.

    Attributes:
        path: The file or folder to sign.
        out: Write the signature to this file.
        splits: In a folder of splits, also sign each unsigned split, as a run requires.
    """

    ACCESS = Duty(("path",), tells=("identity",))

    path: Annotated[Path, Positional()]
    identity: SignerName = None
    out: Annotated[Path | None, Flag(metavar="FILE")] = None
    splits: bool = False

    def run(self) -> JsonObject:
        signer = site_security().choose(self.identity).load_signer()
        from mpidl.data.schema.manifest import report_unpublished
        from mpidl.data.storage.comparison import compare_signed
        from mpidl.security.signing.files import sign, sign_with_subfolders

        report_unpublished(self.path)
        if splits := self._choose_splits():
            written = sign_with_subfolders(self.path, splits, signer)
        else:
            written = sign(self.path, signer, self.out)
        compared = compare_signed(self.path)
        if not self.json:
            for path in (*map(signature_path, splits), written):
                print(f"signed by {signer.name}: {path}")
        return {
            "signature": str(written),
            "identity": signer.name,
            "damaged": compared.damaged,
            "unverified": compared.unverified,
        } | ({"status": 1} if compared.damaged else {})

    def _choose_splits(self) -> list[Path]:
        """Return the splits to sign too, because a run verifies each of them by itself."""
        chosen = []
        folders = list_split_folders(self.path)
        if self.splits and not folders:
            logger.notice(f"--splits has no effect: {self.path} is not a folder of splits")
        for split in folders:
            if signature_path(split).exists():  # it may be somebody else's
                logger.notice(f"{split} keeps its signature; 'mpidl sign {split}' replaces it")
            elif self.out or not os.access(split, os.W_OK):
                logger.notice(f"a run needs a signature in each split: run 'mpidl sign {split}'")
            elif not self.splits:  # a new file would invalidate a detached signature of the split
                logger.notice(f"a run needs a signature in {split} too: add --splits")
            else:
                chosen.append(split)
        return chosen
