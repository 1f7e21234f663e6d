"""A sleep calls MPI only if no other thread of the program can be disturbed by that."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import mpidl
from mpidl.comm import mpi, polling


@pytest.mark.parametrize("level", ["FUNNELED", "SERIALIZED", "MULTIPLE"])
def test_a_sleep_drives_mpi_unless_the_program_serializes_its_calls(level, monkeypatch):
    mpidl.init()
    calls = []
    monkeypatch.setattr(mpi.load(), "Query_thread", lambda: getattr(mpi.load(), f"THREAD_{level}"))
    monkeypatch.setattr(polling, "drive_mpi", lambda: calls.append(level))
    polling.sleep_with_progress(0.001)
    assert bool(calls) == (level != "SERIALIZED")


def test_a_long_sleep_tests_and_frees_one_request_in_each_interval(monkeypatch):
    slept, request = [], Mock()
    library = SimpleNamespace(Grequest=Mock(), Query_thread=lambda: 3, THREAD_SERIALIZED=2)
    library.Grequest.Start.return_value = request
    ranks = SimpleNamespace(load=lambda: library, is_main_thread=lambda: not slept)
    clock = SimpleNamespace(sleep=slept.append, monotonic=lambda: 5 + sum(slept))
    for name, value in {"mpi": ranks, "time": clock, "INTERVAL": 0.25}.items():
        monkeypatch.setattr(polling, name, value)
    for _ in range(2):  # the second time, as another thread
        polling.sleep_with_progress(0.625)
    assert slept == [0.25, 0.25, 0.125, 0.625]
    assert [call[0] for call in request.method_calls] == ["Test", "Complete", "Wait"] * 3
