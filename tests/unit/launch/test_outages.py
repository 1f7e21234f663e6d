"""The restart rule and `torch.save` during an outage of the file system."""

from __future__ import annotations

import errno
import os
from collections import Counter

import pytest
from msgspec.structs import replace

from mpidl.launch.files import saving
from mpidl.launch.supervisor.rule import AttemptHistory, AttemptResult, decide_restart

OUTAGE = AttemptResult("exception", 1, "EIO", can_fall_back=True, bad_node="n", is_outage=True)


def test_pauses_and_requeues_are_bounded_and_blame_nothing():
    decisions = [decide_restart(AttemptHistory(), OUTAGE)]
    while decisions[-1].action != "end":
        decisions.append(decide_restart(decisions[-1].history, OUTAGE))
    assert Counter(each.action for each in decisions) == {"restart": 12, "requeue": 3, "end": 1}
    assert [each.pause for each in decisions[:5]] == [5, 30, 120, 0, 5]
    assert not any(each.falls_back or each.excluded for each in decisions)
    assert decide_restart(decisions[-1].history, replace(OUTAGE, has_progressed=True)).pause == 5
    late = replace(OUTAGE, is_out_of_time=True)
    assert decide_restart(AttemptHistory(), late).action == "requeue"
    assert decide_restart(AttemptHistory(), OUTAGE, max_restarts=0).action == "end"


@pytest.mark.parametrize("failures", [1, 99])
@pytest.mark.parametrize("code", [errno.EDQUOT, errno.ENOSPC])
def test_a_failed_write_in_place_keeps_the_old_content(tmp_path, monkeypatch, code, failures):
    path = tmp_path / "last.pt"
    path.write_text("old")
    errors = [OSError(code, "full")] * failures

    def sync(descriptor):
        if errors:
            raise errors.pop()

    def save():
        with saving.keeping_copy(str(path)):
            path.write_text("n")
            raise OSError(code, "full")

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(OSError, match="full"):
        save()
    assert path.read_text() == "old"
