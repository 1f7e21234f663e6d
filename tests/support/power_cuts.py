"""A model of what a power cut leaves of the files that this process writes."""

import os
import shutil
import threading
from collections import defaultdict
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest

# Hints that mpidl replaces without a sync (`durable=False`)
EXPENDABLE = "limits.json", ".mpidl-run.json"


class PowerCuts:
    """Records what is on the disk: a file's bytes and a folder's names, as of their last fsync.

    Each host has its own cache, so its fsync does not cover what other hosts have written with
    `os.pwrite` through other descriptors.

    Attributes:
        premature: The paths that were renamed or linked before their content was on the disk.
        find_host: Returns the caller's host. By default, each thread stands for one.
        before_sync: Called with the path of each fsync.
    """

    def __init__(self, root, patch):
        self.root = root.resolve()
        self.premature = []
        self.find_host = threading.current_thread
        self.before_sync = lambda path: None
        self._stored = {}  # by inode: the bytes of a file, or the inodes in a folder by name
        self._cached = defaultdict(list)  # by inode: (host, opening, offset, size)
        self._openings = defaultdict(object)  # by descriptor, whose number is reused after a close
        self._pins = {}  # open descriptors keep the inode numbers from being reused
        self._lock = threading.RLock()
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, self._sync)
        for name in ("rename", "replace", "link"):
            patch.setattr(os, name, partial(self._give_name, getattr(os, name)))
        patch.setattr(os, "pwrite", partial(self._write, os.pwrite))
        patch.setattr(os, "close", partial(self._close, os.close))

    def close(self):
        for descriptor in self._pins.values():
            os.close(descriptor)

    def _identify(self, path):
        descriptor = os.open(path, os.O_PATH)
        inode = os.fstat(descriptor).st_ino
        if self._pins.setdefault(inode, descriptor) != descriptor:
            os.close(descriptor)
        self._stored.setdefault(inode, {} if path.is_dir() else b"")
        return inode

    def _list(self, folder):
        inodes = {}
        for path in folder.iterdir():
            with suppress(FileNotFoundError):  # another thread has removed it
                inodes[path.name] = self._identify(path)
        return inodes

    def _write(self, pwrite, descriptor, data, offset):
        with self._lock:
            size = pwrite(descriptor, data, offset)
            inode = self._identify(Path(f"/proc/self/fd/{descriptor}"))
            opening = self._openings[descriptor]
            self._cached[inode].append((self.find_host(), opening, offset, size))
        return size

    def _close(self, close, descriptor):
        self._openings.pop(descriptor, None)
        close(descriptor)

    def _sync(self, descriptor):
        path = Path(f"/proc/self/fd/{descriptor}")
        if not path.readlink().is_relative_to(self.root):
            return
        with self._lock:
            self.before_sync(path.readlink())
            inode = self._identify(path)
            if path.is_dir():
                self._stored[inode] = self._list(path)
                return
            content = bytearray(path.read_bytes())
            for write in self._cached.pop(inode, ()):
                host, opening, offset, size = write
                if host != self.find_host() and opening is not self._openings[descriptor]:
                    content[offset : offset + size] = bytes(size)
                    self._cached[inode].append(write)
            self._stored[inode] = content

    def _give_name(self, function, source, target, **options):
        path = Path(source).resolve()
        if path.is_relative_to(self.root) and path.exists() and Path(target).name not in EXPENDABLE:
            self.premature += self._list_unsynced(path)
        return function(source, target, **options)

    def _list_unsynced(self, path):
        stored = self._stored[self._identify(path)]
        if not path.is_dir():
            return [path] if stored != path.read_bytes() else []
        unsynced = []
        for name, inode in self._list(path).items():
            is_listed = stored.get(name) == inode
            unsynced += self._list_unsynced(path / name) if is_listed else [path / name]
        return unsynced

    def assert_durable(self, *paths):
        """Assert that files or folders would outlast a cut now, and never had a name too early."""
        assert paths and not self.premature
        for path in map(Path, paths):
            names = self._stored[self._identify(path.parent)]
            assert names.get(path.name) == self._identify(path), f"the name {path} is not synced"
            assert not self._list_unsynced(path)

    def copy(self, folder, target, *, keeps_names=False):
        """Create what a cut would leave of a folder. Unsynced names may have reached the disk."""
        if keeps_names:
            shutil.copytree(folder, target, copy_function=self._copy_file)
        else:
            self._restore(self._stored[self._identify(folder.parent)][folder.name], target)
        return target

    def _copy_file(self, source, target):
        self._restore(self._identify(Path(source)), Path(target))

    def _restore(self, inode, target):
        stored = self._stored[inode]
        if isinstance(stored, dict):
            target.mkdir()
            for name, child in stored.items():
                self._restore(child, target / name)
        else:
            target.write_bytes(stored)


@pytest.fixture
def cuts(tmp_path, monkeypatch):
    """The model of `tmp_path`, which is also the working directory."""
    monkeypatch.chdir(tmp_path)
    with closing(PowerCuts(tmp_path, monkeypatch)) as model:
        yield model
