"""A sleep calls MPI only if no other thread of the program can be disturbed by that."""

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
