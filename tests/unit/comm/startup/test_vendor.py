"""MPI libraries and launchers are known by what they say of themselves."""

from __future__ import annotations

import pytest

from mpidl.comm.vendor import MpiVersion, advise, read_launcher

SAID = {
    "mpirun (Open MPI) 5.0.11\n": ("Open MPI 5.0.11", True),
    "mpirun (Open MPI) 4.0.3\n": ("Open MPI 4.0.3", False),
    "HYDRA build details:\n    Version:       5.0.2\n    Release Date:": ("MPICH 5.0.2", True),
    "Intel(R) MPI Library for Linux* OS, Version 2021.19.2 Build 20261103 (id: 559a350)": (
        "Intel MPI 2021.19.2",
        True,
    ),
    "Intel(R) MPI Library for Linux* OS, Version 2018 Update 3 Build 20180411 (id: 18329)": (
        "Intel MPI 2018",
        False,
    ),
}


@pytest.mark.parametrize("text", SAID)
def test_a_launcher_is_recognized(text: str) -> None:
    found = read_launcher(text)
    assert found is not None and (str(found), found.is_tested) == SAID[text]
    assert bool(advise(found)) != found.is_tested


def test_an_unknown_one_and_an_old_one_get_advice() -> None:
    assert read_launcher("slurm 22.05.8") is None and "not tested" in advise(None)
    assert "needs MPI 3.0" in advise(MpiVersion("Open MPI", (1, 6, 5)), (2, 1))


def test_one_that_crashes_is_named() -> None:
    found = MpiVersion("Intel MPI", (2021, 6, 0))
    assert found.crashes and "crash" in advise(found)
    assert not MpiVersion("Intel MPI", (2021, 10, 0)).crashes


def test_ranks_need_a_launcher_of_the_same_kind() -> None:
    intel, mpich, own = MpiVersion("Intel MPI", (2021,)), MpiVersion("MPICH", (4,)), "Open MPI"
    assert mpich.starts(intel) and not mpich.starts(MpiVersion(own, (5,)))
    assert MpiVersion(own, (5, 0)).survives and not MpiVersion(own, (4, 1)).survives
