"""Records the files that a model's code reads, such as a settings file, to report later changes.

Only hashes are kept. `open` is replaced within a `with` block, because an audit hook could never be
removed from the process.
"""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from pathlib import Path
from typing import Any

from mpidl.base.environment import ACCEPT_FILES
from mpidl.base.log import logger
from mpidl.base.patches.replace import IO_OPEN, NUMPY_OPEN, OPEN
from mpidl.base.usercode.local import is_installed
from mpidl.errors import ConfigError

FileHashes = dict[Path, str]  # by absolute path; "" for a file that the code also writes
END_BYTES = 2 << 20  # of a large file, only the size and both ends are hashed
MAX_FILES = 256

_OPEN = io.open
_record: ContextVar[FileHashes | None] = ContextVar("opened_files", default=None)


@contextmanager
def record_files(hashes: FileHashes) -> Iterator[None]:
    """Add the files that this thread opens in a `with` block to `hashes`, except installed ones."""
    with ExitStack() as stack:
        stack.callback(_record.reset, _record.set(hashes))
        for patch in OPEN, IO_OPEN, NUMPY_OPEN:
            # Like the original, and unlike a function, a `partial` can be stored in a class.
            opener = patch.current()
            stack.enter_context(patch.replaced(wraps(opener)(partial(_open_and_note, opener))))
        yield


def _open_and_note(opener: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    file, hashes = opener(*args, **kwargs), _record.get()
    if hashes is not None:
        with suppress(OSError, TypeError, AttributeError):  # a descriptor, or a special file
            path = Path(os.fsdecode(file.name)).absolute()
            if file.writable():
                hashes[path] = ""
            elif path not in hashes and path.is_file() and not is_installed(path):
                hashes[path] = hash_file(path)
    return file


def hash_file(path: Path) -> str:
    with _OPEN(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        digest = hashlib.sha256(f"{size}\0".encode() + file.read(END_BYTES))
        file.seek(max(END_BYTES, size - END_BYTES))
        digest.update(file.read(END_BYTES))
    return digest.hexdigest()


def project_files(hashes: FileHashes, home: Path, output: Path) -> dict[str, str]:
    """Return the hashes of the files in the project, by relative path.

    Args:
        home: The folder of the model's code. The project is this folder and the working directory,
            without hidden folders, which hold caches.
        output: The run's own folder, which is omitted.
    """
    roots, output = (home.resolve(), Path.cwd()), output.resolve()
    files: dict[str, str] = {}
    for path, digest in hashes.items():
        place = path.parent.resolve() / path.name
        names = [place.relative_to(root) for root in roots if place.is_relative_to(root)]
        is_output = place.is_relative_to(output) and output not in roots
        if names and digest and not is_output:
            is_hidden = any(part.startswith(".") for part in names[0].parent.parts)
            files |= {} if is_hidden else {names[0].as_posix(): digest}
    return dict(sorted(files.items())[:MAX_FILES])


def check_files_unchanged(stored: Mapping[str, str], hashes: FileHashes, home: Path) -> None:
    """Raise ConfigError if a file that `project_files` recorded has changed, or is gone."""
    changed = []
    for name, digest in stored.items():
        now = {value for path, value in hashes.items() if path.name == Path(name).name}
        is_gone = not now and not any(os.path.lexists(root / name) for root in (home, Path()))
        if is_gone or (now and now.isdisjoint({digest, ""})):
            changed.append(name)
    if not changed:
        return
    what = f"the model reads {', '.join(changed)}, which changed after the checkpoint was written"
    if ACCEPT_FILES.value != "1":
        raise ConfigError(
            f"{what}, so it may compute other results",
            remedy=f"restore the earlier version, or accept the change with {ACCEPT_FILES.name}=1",
        )
    logger.notice(what)
