"""The temporary directory in which the trial runs write their checkpoints."""

from __future__ import annotations

import shutil
import signal
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from mpidl.comm.context import Context
from mpidl.errors import ConfigError, os_words


@contextmanager
def scratch_directory(parent: Path | None, output: Path, context: Context) -> Iterator[Path]:
    """Create a private directory for all ranks, and delete it afterwards. Collective.

    Args:
        parent: Where to create it. None: next to the run directory, whose file system all ranks
            share.
        output: The run directory.
    """
    path = context.on_root(lambda: _create(parent, output), "creating a scratch directory", Path)

    def terminate(number: int, frame: FrameType | None) -> None:
        shutil.rmtree(path, ignore_errors=True)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    is_main = threading.current_thread() is threading.main_thread()
    previous = signal.signal(signal.SIGTERM, terminate) if is_main else None
    try:
        yield path
        context.barrier()
    finally:
        # Every rank deletes it: a rank that fails alone aborts the others.
        shutil.rmtree(path, ignore_errors=True)
        if previous is not None:
            signal.signal(signal.SIGTERM, previous)


def _create(parent: Path | None, output: Path) -> Path:
    parent = parent or next(folder for folder in output.absolute().parents if folder.is_dir())
    try:
        return Path(tempfile.mkdtemp(prefix="mpidl-check-", dir=parent)).absolute()
    except OSError as error:
        raise ConfigError(
            f"cannot create a scratch directory in {parent}: {os_words(error)}",
            option="--scratch",
            remedy="name a writable directory that all ranks share with --scratch",
        ) from error
