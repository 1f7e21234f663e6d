"""Change the recipients of encrypted files without re-encrypting their data.

A removed recipient may have kept the data key. Add --new-key to re-encrypt the data under a new
key.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

from mpidl.base.log import logger
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm.context import init
from mpidl.errors import ConfigError, DataError, MpidlError, SecurityError


class RewrapCommand(Command, frozen=True):
    """Options of `mpidl rewrap`.

    Attributes:
        paths: Sealed files, or folders of them.
        add: Recipient to add: an identity in MPIDL_KEYS, or the path of a sealing certificate.
        remove: Name of a recipient to remove.
        new_key: Re-encrypt the data under a new data key.
    """

    ACCESS = Duty(("paths",), right="export", tells=("recipients",), ranks=True)

    paths: Annotated[tuple[Path, ...], Positional()]
    add: Annotated[tuple[str, ...], Flag(metavar="RECIPIENT")] = ()
    remove: Annotated[tuple[str, ...], Flag(metavar="NAME")] = ()
    new_key: bool = False

    def run(self) -> JsonObject:
        """Change the recipients, splitting the files over the ranks. Collective."""
        from mpidl.cli.sealed_paths import UnfinishedDatasets, each_file
        from mpidl.security.sealing.files import encrypt_anew, rewrap
        from mpidl.storage.sealed import is_sealed, signature_path

        if not (self.add or self.remove or self.new_key):
            raise ConfigError("no change was requested", remedy="give --add, --remove or --new-key")
        unfinished = UnfinishedDatasets(accepts_sealed=False)
        if self.remove or self.new_key:
            find = partial(_find_affected, self.paths, self.remove, new_key=self.new_key)
            init().on_root(lambda: unfinished.examine(find()), "looking for files")
        if self.remove:
            _check_removed(self.paths, self.remove)
        change = encrypt_anew if self.new_key else rewrap

        def rewrap_file(path: Path, target: Path) -> tuple[str, ...]:
            return change(path, add=self.add, remove=self.remove) if is_sealed(path) else ()

        done = each_file(
            "re-wrapping",
            self.paths,
            None,
            rewrap_file,
            quiet=self.json,
            skipped=unfinished.folders,
        )
        if self.remove and not self.new_key:
            logger.notice(
                f"{', '.join(self.remove)} may have kept the data key or a copy: what is written "
                "from now on is safe from them, what they could read is not; see --new-key"
            )
        recipients = {
            str(path): list(names) for path, names in done if isinstance(names, tuple) and names
        }
        places = {
            signature_path(place) for path in map(Path, recipients) for place in (path, path.parent)
        }
        if signatures := sorted(str(place) for place in places if place.is_file()):
            logger.notice(
                f"{', '.join(signatures)}: a signature that was made of sealed files does not hold "
                "any more: check with 'mpidl verify', and sign again with 'mpidl sign'"
            )
        for folder in unfinished.leftovers:
            unfinished.errors[folder] = DataError(
                "is unfinished, so it was skipped, and stays readable as before",
                file=folder,
                remedy="delete it unless a job is still writing it",
            )
        init().on_root(unfinished.reject, "looking for files")
        return {"recipients": recipients}


def _find_affected(paths: Sequence[Path], removed: Sequence[str], *, new_key: bool) -> list[Path]:
    """Return the unfinished datasets that are to lose a recipient or their data keys."""
    from mpidl.cli.sealed_paths import find_unfinished_datasets
    from mpidl.security.sealing.files import recipients
    from mpidl.storage.sealed import is_sealed

    def is_affected(file: Path) -> bool:
        if not (file.is_file() and is_sealed(file)):
            return False
        try:
            return new_key or not set(removed).isdisjoint(recipients(file))
        except MpidlError:  # a kill has cut off its header
            return True

    folders = find_unfinished_datasets(paths)
    return [folder for folder in folders if any(map(is_affected, folder.rglob("*")))]


def _check_removed(paths: Sequence[Path], names: Sequence[str]) -> None:
    """Raise an error if a recipient to remove appears in none of the files. Collective.

    An interrupted earlier call may have left a journal next to a file. Such a file counts as
    containing all of the recipients, so that its update is always completed.
    """
    from mpidl.cli.sealed_paths import each_file
    from mpidl.security.sealing.files import JOURNAL, recipients
    from mpidl.storage.sealed import is_sealed

    def read(path: Path, target: Path) -> tuple[str, ...]:
        if path.with_name(path.name + JOURNAL).exists():
            return tuple(names)
        return recipients(path) if is_sealed(path) else ()

    done = each_file("reading the recipients", paths, None, read, quiet=True)
    present = {
        name
        for _, file_recipients in done
        if isinstance(file_recipients, tuple)
        for name in file_recipients
    }
    with init().fail_together("comparing the recipients"):
        if unknown := sorted(set(names) - present):
            raise SecurityError(
                f"no file is sealed for {', '.join(unknown)}; the recipients are "
                f"{', '.join(sorted(present))}",
                file=", ".join(map(str, paths)),
                remedy="name one of the current recipients",
            )
