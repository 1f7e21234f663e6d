"""Rejects encrypted inputs for the readers that need plaintext."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from pathlib import Path

from mpidl.errors import DataError
from mpidl.storage import is_sealed


def refuse_sealed(paths: Iterable[Path], reason: str, option: str = "") -> None:
    """Raise DataError for the first encrypted file, which cannot be read for this reason."""
    if sealed := next(filter(is_sealed, paths), None):
        raise DataError(
            f"is encrypted, and {reason}",
            file=sealed,
            option=option,
            remedy=f"decrypt it with mpidl unseal {shlex.quote(str(sealed))} --out FOLDER, and "
            "encrypt the output with --seal-for",
        )
