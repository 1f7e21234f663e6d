"""Encrypt ("seal") datasets, checkpoints or other files for a set of recipients.

Each file is replaced by its encrypted form, which all commands read transparently. The digests in a
dataset's manifest stay valid because they cover the plaintext; if a shard does not match its
digest, the status is 1. Signature files are not encrypted.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.errors import DataError

if TYPE_CHECKING:
    from mpidl.cli.sealed_paths import UnfinishedDatasets


class SealCommand(Command, frozen=True):
    """Options of `mpidl seal`.

    Attributes:
        paths: Files, or folders whose files are all encrypted.
        recipients: An identity of MPIDL_KEYS, or the path of a sealing certificate; may be given
            several times.
        out: Output folder (default: encrypt in place).
    """

    # --out can re-encrypt a sealed file for new recipients, so it counts as an export.
    ACCESS = Duty(("paths",), "export", given=("out",), tells=("sealed",), ranks=True)

    paths: Annotated[tuple[Path, ...], Positional()]
    recipients: Annotated[tuple[str, ...], Flag("--for", metavar="RECIPIENT")]
    out: Path | None = None

    def run(self) -> JsonObject:
        """Encrypt the files, splitting them over the ranks. Collective."""
        from mpidl.base.files import write_file
        from mpidl.cli.sealed_paths import UnfinishedDatasets, each_file, find_unfinished_datasets
        from mpidl.comm.context import init
        from mpidl.data.storage.comparison import compare_before_sealing
        from mpidl.security.sealing.files import seal_file
        from mpidl.security.sealing.keys import envelope_for
        from mpidl.storage.sealed import SUFFIX, is_sealed

        envelope = envelope_for(self.recipients)
        unfinished = UnfinishedDatasets(accepts_sealed=True)
        if self.out is None:
            init().on_root(
                lambda: unfinished.examine(find_unfinished_datasets(self.paths)),
                "looking for files",
            )
        damaged = compare_before_sealing(self.paths, init())

        def seal(path: Path, target: Path) -> bool:
            if is_sealed(path) and path == target:
                return False
            if path.suffix == SUFFIX:
                if path != target:
                    write_file(target, path.read_bytes())
                return False
            seal_file(path, target, envelope)
            return True

        done = each_file(
            "sealing", self.paths, self.out, seal, quiet=self.json, skipped=unfinished.folders
        )
        sealed = [str(path) for path, changed in done if changed]
        if self.out is None:
            init().on_root(partial(self._reject_plaintext, unfinished), "looking for files")
        return {
            "sealed": sealed,
            "unchanged": len(done) - len(sealed),
            "damaged": damaged,
        } | ({"status": 1} if damaged else {})

    def _reject_plaintext(self, unfinished: UnfinishedDatasets) -> None:
        from mpidl.cli.sealed_paths import list_skipped_plaintext

        if files := list_skipped_plaintext(self.paths, unfinished):
            unfinished.errors[Path(files[0])] = DataError(
                f"{len(files):,} hidden, linked or unfinished file(s) stay in plaintext, such as "
                f"{', '.join(files[:3])}",
                remedy="delete them unless a job is still writing them, or name them in this "
                "command; all other files are encrypted",
            )
        unfinished.reject()
