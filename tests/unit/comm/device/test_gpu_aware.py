"""Whether MPI reads device memory: the library in this process is asked, and a message is tried."""

from __future__ import annotations

import ctypes
from pathlib import Path
from typing import Any

import pytest

from mpidl.comm import mpi
from mpidl.comm.device import gpu_aware
from tests.paths import ROOT


def test_the_library_of_this_process_can_be_asked(context: Any) -> None:
    """Open MPI and MPICH have different functions; one of them answers: no, in these wheels."""
    library = ctypes.CDLL(mpi.load().__file__)
    answers = []
    for ask in (gpu_aware._ask_open_mpi, gpu_aware._ask_mpich):
        try:
            answers.append(ask(library))
        except AttributeError:
            continue
    assert answers and set(answers) == {0}
    assert not gpu_aware.claimed()


@pytest.mark.slow
@pytest.mark.parametrize(("devices", "works"), [(2, True), (0, False)])
def test_a_message_is_tried_between_two_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, devices: int, works: bool
) -> None:
    (tmp_path / "cupy.py").write_text(
        "from tests.gpu.mock_cupy import fake_cupy\nfake_cupy.install()\n"
    )
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")
    monkeypatch.setenv("MPIDL_STANDIN", f"devices={devices}")
    gpu_aware.tried.cache_clear()
    assert gpu_aware.tried(1) is works
    pair = gpu_aware._run(["mpiexec", "-n", "2", "python", "-c", gpu_aware._TRIAL, "1"])
    assert pair is not None and pair.stdout.count("begun") == 2
