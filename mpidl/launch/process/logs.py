"""Writes a rank's output to its own files, in the layout and with the prefixes of torchrun.

Each rank does this itself, so that it works under every launcher. The streams go directly to the
files, which are therefore complete even if the rank is killed.
"""

from __future__ import annotations

import atexit
import os
import re
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from mpidl.launch.meeting import create_shared_folder
from mpidl.launch.settings import LogSettings

STREAMS = {1: "stdout.log", 2: "stderr.log"}  # each descriptor is also its bit in a selection
POLL_SECONDS = 0.1
BLOCK = 1 << 16
# Waits in the background for the end of stdin, then prints the rest of descriptor 2 with prefix $0
_PRINT_REST = """
exec 3<&0 4<&2 2>/dev/null
trap '' TERM INT HUP USR1
{
    read -r line <&3
    while IFS= read -r line || [ -n "$line" ]; do printf '%s%s\\n' "$0" "$line"; done <&4
} &
"""


def _selects(selection: str, local_rank: int, stream: int) -> bool:
    """Return whether a value such as "3" or "0:1,1:2" includes a stream of a local rank."""
    for entry in filter(None, selection.split(",")):
        rank, _, streams = entry.rpartition(":")
        if not rank or int(rank) == local_rank:
            return bool(int(streams) & stream)
    return False


class _Tee:
    """Copies what is appended to a file to the console, with a prefix on each line."""

    def __init__(self, path: Path, console: int, prefix: str) -> None:
        self._file = path.open("rb", buffering=0)
        self._file.seek(0, os.SEEK_END)
        self._console = console
        self._prefix = prefix.encode()
        self._is_line_start = True
        self._process = os.getpid()
        self._lock = threading.Lock()  # held while copying
        threading.Thread(target=self._follow, name="mpidl-tee", daemon=True).start()
        atexit.register(self.copy)
        self._copy_after_exit()

    def _copy_after_exit(self) -> None:
        """Start a shell that prints what remains after a crash, such as the error of NCCL.

        It shares the file's position, and waits on a pipe that only the end of the rank closes.
        """
        reader, _ = os.pipe()
        with suppress(OSError):
            subprocess.run(
                ["/bin/sh", "-c", _PRINT_REST, self._prefix],
                stdin=reader,
                stdout=self._console,
                stderr=self._file,
                start_new_session=True,
                check=False,
            )
        os.close(reader)

    def _follow(self) -> None:
        while True:
            time.sleep(POLL_SECONDS)
            self.copy()

    def copy(self) -> None:
        if os.getpid() != self._process:
            return
        with self._lock, suppress(OSError):
            while block := self._file.read(BLOCK):
                for line in re.findall(rb"[^\n]*\n|[^\n]+", block):
                    os.write(self._console, self._prefix * self._is_line_start + line)
                    self._is_line_start = line.endswith(b"\n")


class RankLogs:
    """Redirects the streams of this process.

    Args:
        folder: The directory for this rank's files. It is created if it is needed.
        role: The name before the local rank in the prefix of a line.
    """

    def __init__(self, settings: LogSettings, folder: Path, local_rank: int, role: str) -> None:
        self._tees: list[_Tee] = []
        self._hidden_stderr: int | None = None
        shown = settings.local_ranks_filter
        is_shown = not shown or local_rank in map(int, shown.split(","))
        for stream, name in STREAMS.items():
            is_teed = _selects(settings.tee, local_rank, stream)
            path = Path(os.devnull)
            if is_teed or _selects(settings.redirects, local_rank, stream):
                create_shared_folder(folder)
                path = folder / name
            elif is_shown:
                continue
            console = os.dup(stream)
            with path.open("ab") as file:
                os.dup2(file.fileno(), stream)
            if is_teed and is_shown:
                self._tees.append(_Tee(path, console, f"[{role}{local_rank}]:"))
            elif stream == 2:
                self._hidden_stderr = console

    def flush(self, error: str = "") -> None:
        """Bring the console up to date, and show `error` there if stderr does not reach it."""
        with suppress(OSError, ValueError, AttributeError):  # the script may have replaced it
            sys.stdout.flush()
        for tee in self._tees:
            tee.copy()
        if error and self._hidden_stderr is not None:
            with suppress(OSError):
                os.write(self._hidden_stderr, f"{error}\n".encode(errors="replace"))
