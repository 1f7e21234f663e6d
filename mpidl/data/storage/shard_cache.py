"""A thread-safe LRU cache of open shard files that stays within the process's descriptor limit."""

from __future__ import annotations

import os
import resource
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from threading import Lock
from weakref import WeakSet

from mpidl.base.files.outages import ignoring_outages
from mpidl.data.storage.shard_file import ShardFile, ShardMemory

MAX_OPEN_FILES = 8192  # per cache
MAX_HEAVY_FILES = 256  # if open files hold buffers of HDF5 or of decryption
DESCRIPTORS_PER_FILE = 2  # at most: one for direct reads, one for HDF5 or a separate index
MIN_FREE_DESCRIPTORS = 16
RECOUNT_INTERVAL = 64  # fewest cache misses between two counts of the process's descriptors


@dataclass(eq=False, slots=True)
class CachedShard:
    """A cache entry for one shard file. The file stays open while any thread uses the entry.

    Attributes:
        users: Number of threads that are opening or reading the file.
        last_use: Position of the latest use in the process-wide LRU order.
        file: None until a thread has opened the file.
        opening: Lock that is held while the file is being opened. A slow open thus blocks only the
            threads that need this file.
    """

    index: int
    users: int = 0
    last_use: int = 0
    file: ShardFile | None = None
    opening: Lock = field(default_factory=Lock)


class DescriptorBudget:
    """Limits the number of shard files that the whole process keeps open.

    A quarter of the process's file descriptor limit (the soft `RLIMIT_NOFILE`) stays free.
    Descriptors that MPI, logs and user code have open count as used.

    Attributes:
        lock: Protects this object and the entries of every cache. It is never held during a call to
            HDF5 or a read, so a slow file does not block the users of other files.
        caches: Weak references to all caches, so that an abandoned reader's files get closed.
        active: The caches that may have open files. A miss visits only these, because a join of
            many datasets has thousands of idle readers.
    """

    def __init__(self) -> None:
        self.lock = Lock()
        self.caches: WeakSet[ShardCache] = WeakSet()
        self.active: WeakSet[ShardCache] = WeakSet()
        self.clock = count()
        self._capacity = 0
        self._limit = 0
        self._misses_until_recount = 0

    def register(self, cache: ShardCache) -> None:
        """Add a cache. The process's open file descriptors are recounted at the next cache miss."""
        with self.lock:
            self.caches.add(cache)
            self._misses_until_recount = 0

    def capacity(self, open_files: int) -> int:
        """Return how many shard files may be open, given that `open_files` are open now.

        The caller must hold `lock`.
        """
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._misses_until_recount -= 1
        if self._misses_until_recount < 0 or limit != self._limit:
            self._limit = limit
            try:
                in_use = len(os.listdir("/proc/self/fd"))  # noqa: PTH208 (several times as fast)
            except FileNotFoundError:  # /proc is not mounted
                in_use = DESCRIPTORS_PER_FILE * open_files
            except OSError:  # no descriptor is left for the listing itself
                in_use = limit
            spare = limit - max(limit // 4, MIN_FREE_DESCRIPTORS) - in_use
            self._capacity = open_files + spare // DESCRIPTORS_PER_FILE
            # Counting takes time in proportion to the open files.
            self._misses_until_recount = max(RECOUNT_INTERVAL, open_files // 2, spare // 8)
        return self._capacity

    def reset_after_fork(self) -> None:
        """Drop the open files and the locks, which threads of the parent may have been using."""
        self.lock = Lock()
        for cache in self.caches:
            cache.memory.lock = Lock()
            cache.verifying = Lock()
            cache._entries = OrderedDict()


_budget = DescriptorBudget()
os.register_at_fork(after_in_child=_budget.reset_after_fork)


class ShardCache:
    """The open shard files of a reader, and of the readers that it has reopened.

    Any thread may call any method. A file is opened once however many threads request it, and it
    is never closed between `acquire` and `release`. If every open file is in use, the cache exceeds
    its capacity instead of waiting: by at most one file per reading thread.

    Attributes:
        verifying: Held while whole shards are hashed.
        owners: The readers that have not closed the cache yet.
    """

    def __init__(self) -> None:
        self.memory = ShardMemory()
        self.verifying = Lock()
        self.owners: WeakSet[object] = WeakSet()
        self._is_heavy = False
        self._entries: OrderedDict[int, CachedShard] = OrderedDict()  # least recently used first
        _budget.register(self)

    def __reduce__(self) -> tuple[type[ShardCache], tuple[()]]:
        """Pickle as an empty cache, for a reader in a spawned process."""
        return ShardCache, ()

    def acquire(self, index: int, open_shard: Callable[[int], ShardFile]) -> CachedShard:
        """Return the entry of shard `index` with its file open. The caller must `release` it.

        Args:
            open_shard: Opens a shard by its index; called if the file is not in the cache.
        """
        evicted: list[CachedShard] = []
        with _budget.lock:
            entry = self._entries.get(index)
            if entry is None:
                evicted = self._make_room()
                entry = self._entries[index] = CachedShard(index)
            self._entries.move_to_end(index)
            entry.users += 1
            entry.last_use = next(_budget.clock)
        if entry.file is None or evicted:
            try:
                _close_files(evicted)
                with entry.opening:
                    if entry.file is None:
                        entry.file = open_shard(index)
            except BaseException:
                self.release(entry)
                raise
        return entry

    def release(self, entry: CachedShard) -> None:
        """Release an entry. If the cache was closed meanwhile, the last user closes the file."""
        with _budget.lock:
            entry.users -= 1
            self._is_heavy |= entry.file is not None and not entry.file.is_light
            if entry.users:
                return
            if self._entries.get(entry.index) is entry:
                if entry.file is None:  # the open has failed
                    del self._entries[entry.index]
                return
        _close_files([entry])

    def discard(self, entry: CachedShard) -> None:
        """Make the next `acquire` open a file again. Call it before `release`."""
        with _budget.lock:
            if self._entries.get(entry.index) is entry:
                del self._entries[entry.index]

    def open_files(self) -> list[ShardFile]:
        """Return the files that are open now. Another thread may close them at any time."""
        with _budget.lock:
            return [entry.file for entry in self._entries.values() if entry.file is not None]

    def close(self, owner: object) -> None:
        """Close all files if no other owner is left. A file in use is closed by its last user."""
        with _budget.lock:
            self.owners.discard(owner)
            if self.owners:
                return
            idle = [entry for entry in self._entries.values() if not entry.users]
            self._entries.clear()
            _budget.active.discard(self)
        _close_files(idle)

    def _make_room(self) -> list[CachedShard]:
        """Evict and return idle entries until one more file fits. The caller holds the lock."""
        _budget.active.add(self)
        caches = list(_budget.active)
        open_files = sum(len(cache._entries) for cache in caches)
        excess = open_files + 1 - _budget.capacity(open_files)
        evicted: list[CachedShard] = []
        limit = MAX_HEAVY_FILES if self._is_heavy else MAX_OPEN_FILES
        while len(self._entries) >= limit and (entry := self._evict([self])):
            evicted.append(entry)
        while len(evicted) < excess and (entry := self._evict(caches)):
            evicted.append(entry)
        return evicted

    @staticmethod
    def _evict(caches: list[ShardCache]) -> CachedShard | None:
        """Remove and return the least recently used idle entry of `caches`, if there is one."""
        candidates = [
            (entry, cache)
            for cache in caches
            if (entry := next((e for e in cache._entries.values() if not e.users), None))
        ]
        if not candidates:
            return None
        entry, cache = min(candidates, key=lambda candidate: candidate[0].last_use)
        return cache._entries.pop(entry.index)


def _close_files(entries: list[CachedShard]) -> None:
    for entry in entries:
        if entry.file is not None:
            with ignoring_outages():
                entry.file.close()
