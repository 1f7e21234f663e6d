"""Files in memory also work in a Python without `os.memfd_create`."""

import os
from pathlib import Path

from mpidl.base.files.memory import create_memory_file


def test_the_c_library_replaces_the_missing_function(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(create_memory_file("test"), "wb", buffering=0) as file:
        file.write(b"values")
        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == b"values"
        assert not os.get_inheritable(file.fileno())
