"""Computes the SHA-256 of finished shards on a rank's spare cores, while it writes the next."""

from __future__ import annotations

from collections import deque
from concurrent.futures import CancelledError, Future
from functools import partial
from pathlib import Path

from mpidl.comm import phases
from mpidl.files import reading
from mpidl.files.outages import retry_io
from mpidl.files.threads import OptionalThread
from mpidl.storage import content_sha256

HASH_THREADS = 4  # keep up with one writing thread
HASH_BYTES = 512 << 10  # each thread's buffer; the files are in the page cache


class FileDigests:
    """Hashes unencrypted files in up to one thread for each core. One thread owns the object."""

    def __init__(self, cores: int) -> None:
        count = min(cores, HASH_THREADS)
        self._threads = deque(OptionalThread("mpidl-checksum") for _ in range(count))
        self._running: deque[Future[str]] = deque()
        self._digests: dict[Path, Future[str]] = {}
        self._is_closed = False

    def start(self, path: Path) -> None:
        """Start hashing a complete file, and wait until a core is free for the caller."""
        self._threads.rotate()
        self._digests[path] = self._threads[0].submit(self._hash, path)
        self._running.append(self._digests[path])
        if len(self._running) == len(self._threads):  # so files are hashed while they are cached
            self._running.popleft().result()

    def result(self, path: Path) -> str:
        """Wait for the hexadecimal digest of a file."""
        return self._digests.pop(path).result()

    def close(self) -> None:
        """Abandon the unfinished files, and end the threads."""
        self._is_closed = True
        for thread in self._threads:
            thread.shutdown()

    def _hash(self, path: Path) -> str:
        attempt = partial(content_sha256, path, self._after_block, HASH_BYTES)
        with reading(path):
            return retry_io(attempt, self._after_block)

    def _after_block(self) -> None:
        phases.note_progress()
        if self._is_closed:
            raise CancelledError
