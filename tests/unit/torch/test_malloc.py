"""The thresholds of malloc, with the limits of each C library."""

from types import SimpleNamespace

import pytest

from mpidl.adapter import memory

TRIM, MMAP, MIB = -1, -3, 1 << 20


@pytest.mark.parametrize(
    ("maximum", "expected"),
    [(1024, {MMAP: 256, TRIM: 256}), (32, {MMAP: 32, TRIM: 256}), (0, {})],
)
def test_the_trim_threshold_is_never_set_alone(monkeypatch, maximum, expected):
    accepted = {}

    def mallopt(parameter, value):
        if parameter == MMAP and value > maximum * MIB:
            return 0
        accepted[parameter] = value // MIB
        return 1

    library = SimpleNamespace(mallopt=mallopt)
    monkeypatch.setattr(memory, "ctypes", SimpleNamespace(CDLL=lambda name: library))
    monkeypatch.setattr(memory, "_CHOSEN", ())
    assert memory.keep_memory() == bool(expected)
    assert accepted == expected
