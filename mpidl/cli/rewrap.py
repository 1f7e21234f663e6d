"""Change who can open sealed files, without a touch of their data.

Who could open a file may have kept its data key: to shut somebody out of a copy, too, add
--new-key, which encrypts the data anew.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.comm.context import init
from mpidl.errors import ConfigError, SecurityError
from mpidl.log import logger


class RewrapCommand(Command, frozen=True):
    """Options of `mpidl rewrap`.

    Attributes:
        paths: Sealed files, or folders of them.
        add: An identity of MPIDL_KEYS, or the path of a sealing certificate.
        remove: A recipient, by name.
        new_key: Encrypt the data anew, under another data key.
    """

    DUTY = Duty(("paths",), right="export", tells=("recipients",), ranks=True)

    paths: Annotated[tuple[Path, ...], Positional()]
    add: Annotated[tuple[str, ...], Flag(metavar="RECIPIENT")] = ()
    remove: Annotated[tuple[str, ...], Flag(metavar="NAME")] = ()
    new_key: bool = False

    def run(self) -> JsonObject:
        """Re-wrap. Collective: the ranks divide the files."""
        from mpidl.cli.sealed_paths import each_file
        from mpidl.security.sealing.files import encrypt_anew, rewrap
        from mpidl.storage.sealed import is_sealed, signature_path

        if not (self.add or self.remove or self.new_key):
            raise ConfigError(
                "nothing is to be changed", remedy="give --add, --remove or --new-key"
            )
        if self.remove:
            _check_removed(self.paths, self.remove)
        change = encrypt_anew if self.new_key else rewrap

        def one(path: Path, target: Path) -> tuple[str, ...]:
            return change(path, add=self.add, remove=self.remove) if is_sealed(path) else ()

        done = each_file("re-wrapping", self.paths, None, one, quiet=self.json)
        if self.remove and not self.new_key:
            logger.notice(
                f"{', '.join(self.remove)} may have kept the data key or a copy: what is written "
                "from now on is safe from them, what they could read is not; see --new-key"
            )
        found = {
            str(path): list(names) for path, names in done if isinstance(names, tuple) and names
        }
        places = {signature_path(one) for path in map(Path, found) for one in (path, path.parent)}
        if signatures := sorted(str(one) for one in places if one.is_file()):
            logger.notice(
                f"{', '.join(signatures)}: a signature that was made of sealed files does not hold "
                "any more: check with 'mpidl verify', and sign again with 'mpidl sign'"
            )
        return {"recipients": found}


def _check_removed(paths: Sequence[Path], names: Sequence[str]) -> None:
    """Refuse names that no file is sealed for. Collective.

    Some files may be done: an earlier call was killed. What it had begun is completed in any case.
    """
    from mpidl.cli.sealed_paths import each_file
    from mpidl.security.sealing.files import JOURNAL, recipients
    from mpidl.storage.sealed import is_sealed

    def read(path: Path, target: Path) -> tuple[str, ...]:
        if path.with_name(path.name + JOURNAL).exists():
            return tuple(names)
        return recipients(path) if is_sealed(path) else ()

    done = each_file("reading the recipients", paths, None, read, quiet=True)
    held = {name for _, found in done if isinstance(found, tuple) for name in found}
    with init().fail_together("comparing the recipients"):
        if unknown := sorted(set(names) - held):
            raise SecurityError(
                f"no file is sealed for {', '.join(unknown)}, but for {', '.join(sorted(held))}",
                file=", ".join(map(str, paths)),
                remedy="name one of them",
            )
