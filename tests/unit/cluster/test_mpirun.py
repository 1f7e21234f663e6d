"""The mpirun of a job is asked on the login node, before the job waits."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.cluster.script import check_mpirun
from mpidl.errors import ConfigError
from mpidl.log import route_notes
from tests.raising import raises

OPEN_MPI_4 = "mpirun (Open MPI) 4.1.4\n\nReport bugs to http://www.open-mpi.org/community/help/"
OPEN_MPI_5 = "mpirun (Open MPI) 5.0.11\n\nReport bugs to https://www.open-mpi.org/community/help/"
MPICH = "HYDRA build details:\n    Version:                                 5.0.2\n"
LAUNCH = "${MPIRUN:-mpirun} --bind-to none -n 8"
SURVIVES = LAUNCH.replace("-n 8", "--with-ft ulfm -n 8")


def asked(folder: Path, answer: str, launcher: str) -> list[str]:
    """What is noted of an mpirun that answers so; the setup of the job finds it."""
    (folder / "answer").write_text(answer)
    (folder / "mpirun").write_text(f"#!/bin/sh\ncat {folder}/answer\n")
    (folder / "mpirun").chmod(0o755)
    notes: list[str] = []
    with route_notes(notes.append):
        check_mpirun(launcher, ["echo module loaded", f'PATH="{folder}:$PATH"'])
    return notes


@pytest.mark.parametrize(
    ("answer", "launcher", "setting", "term"),
    [
        (OPEN_MPI_4, SURVIVES, "fault.mode", "Open MPI 4.1.4"),
        (MPICH, SURVIVES, "fault.mode", "MPICH 5.0.2"),
        ("some wrapper 1.0", SURVIVES, "fault.mode", "some wrapper 1.0"),
        (MPICH, LAUNCH, "cluster.setup", "mpi4py"),
    ],
)
def test_what_would_fail_after_the_queue_is_refused(
    tmp_path: Path, answer: str, launcher: str, setting: str, term: str
) -> None:
    with raises(ConfigError, setting=setting) as caught:
        asked(tmp_path, answer, launcher)
    assert term in caught.value.what and caught.value.remedy


def test_tested_ones_need_no_words_and_others_one_line(tmp_path: Path) -> None:
    assert asked(tmp_path, OPEN_MPI_5, SURVIVES) == []
    assert asked(tmp_path, OPEN_MPI_4, LAUNCH) == []
    assert asked(tmp_path, "", "srun --mpi=pmix") == []
    for answer in (OPEN_MPI_4.replace("4.1.4", "3.1.6"), "HPE MPT 2.25"):
        (note,) = asked(tmp_path, answer, LAUNCH)
        assert "not tested" in note and "Open MPI 4.1 to 5.0" in note and "\n" not in note


def test_a_job_that_would_find_no_mpirun_is_refused() -> None:
    with raises(ConfigError, match="module load", setting="cluster.setup"):
        check_mpirun("mpirun -n 2", ["PATH=/nowhere"])
