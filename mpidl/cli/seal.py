"""Encrypt files for recipients: data sets, checkpoints, or any file.

Each file is replaced by its sealed form, which all commands read as before. A data set keeps its
manifest's digests: they are of the content. Signatures stay plain.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional


class SealCommand(Command, frozen=True):
    """Options of `mpidl seal`.

    Attributes:
        paths: Files; or folders, of which all files are sealed.
        recipients: An identity of MPIDL_KEYS, or the path of a sealing certificate; may be given
            several times.
        out: Folder of the sealed files (default: they replace the others).
    """

    # with --out, what is sealed already is sealed for others
    DUTY = Duty(("paths",), "export", given=("out",), tells=("sealed",), ranks=True)

    paths: Annotated[tuple[Path, ...], Positional()]
    recipients: Annotated[tuple[str, ...], Flag("--for", metavar="RECIPIENT")]
    out: Path | None = None

    def run(self) -> JsonObject:
        """Seal. Collective: the ranks divide the files."""
        from mpidl.cli.sealed_paths import each_file
        from mpidl.files import write_file
        from mpidl.security.sealing.files import seal_file
        from mpidl.security.sealing.keys import envelope_for
        from mpidl.storage.sealed import SUFFIX, is_sealed

        envelope = envelope_for(self.recipients)

        def seal(path: Path, target: Path) -> bool:
            if is_sealed(path) and path == target:
                return False
            if path.suffix == SUFFIX:
                if path != target:
                    write_file(target, path.read_bytes())
                return False
            seal_file(path, target, envelope)
            return True

        done = each_file("sealing", self.paths, self.out, seal, quiet=self.json)
        sealed = [str(path) for path, changed in done if changed]
        return {"sealed": sealed, "unchanged": len(done) - len(sealed)}
