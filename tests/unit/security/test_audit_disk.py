"""A log on a disk that is full for a while, and with names of any bytes, stays intact."""

from __future__ import annotations

import os
import resource
from pathlib import Path

import pytest

from mpidl.errors import DataError
from mpidl.security.audit.folder import read_logs
from mpidl.security.audit.log import AuditLog
from tests.support.raising import raises
from tests.support.security.audit import SIGNER, TRUSTED, problems

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(("every", "file"), [(64, "a.jsonl"), (1, "a.heads.jsonl")])
@pytest.mark.parametrize("room", [0, 30])  # bytes of the next line that fit
def test_a_full_disk_does_not_make_an_honest_log_look_forged(
    tmp_path: Path, every: int, file: str, room: int
) -> None:
    log = AuditLog(tmp_path, tmp_path, SIGNER, every, "a")
    log.add("train.started")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    most = (tmp_path / file).stat().st_size + room
    resource.setrlimit(resource.RLIMIT_FSIZE, (most, limits[1]))
    try:
        for _ in range(2):
            with raises(DataError, match="audit log", file=tmp_path / file):
                log.add("checkpoint.saved")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    log.add("train.finished")
    log.close()
    assert problems(tmp_path) == []
    records = read_logs(tmp_path, tmp_path, TRUSTED).records
    assert [one.action for one in records][-2:] == ["train.finished", "log.closed"]


def test_names_of_any_bytes_leave_a_log_intact(tmp_path: Path) -> None:
    log = AuditLog(tmp_path, tmp_path, SIGNER, 64, "a")
    log.add("data.opened", object=os.fsdecode(b"\xff" * 4095), details={"name": "\udcff"})
    log.add("data.read", details={"files": ["\0" * 4096] * 64})
    log.close()
    assert problems(tmp_path) == []
