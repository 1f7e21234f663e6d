"""Decrypt sealed files into files that only you can read (mode 600), or check their integrity."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional


class UnsealCommand(Command, frozen=True):
    """Options of `mpidl unseal`.

    Attributes:
        paths: Sealed files, or folders of them.
        out: Folder for the decrypted files; choose storage that others cannot read.
        only_check: Authenticate every segment without writing anything.
    """

    ACCESS = Duty(("paths",), "export", given=("out",), tells=("unsealed",), ranks=True)
    EXACTLY_ONE = ("out", "only_check")

    paths: Annotated[tuple[Path, ...], Positional()]
    out: Path | None = None
    only_check: Annotated[bool, Flag("--check")] = False

    def run(self) -> JsonObject:
        """Decrypt or check the files, splitting them over the ranks. Collective."""
        from mpidl.cli.sealed_paths import each_file
        from mpidl.security.sealing.files import check_file, unseal_file
        from mpidl.storage.sealed import is_sealed

        def unseal(path: Path, target: Path) -> bool:
            if not is_sealed(path):
                return False
            if self.only_check:
                check_file(path)
            else:
                unseal_file(path, target)
            return True

        doing = "checking" if self.only_check else "unsealing"
        done = each_file(doing, self.paths, self.out, unseal, quiet=self.json)
        opened = [str(path) for path, sealed in done if sealed]
        key = "checked" if self.only_check else "unsealed"
        return {key: opened, "not_sealed": len(done) - len(opened)}
