"""The files of a script's run open with and without a format version, unless it is newer."""

import json

import pytest

from mpidl.errors import DataError
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.ending import JobEnding, claim, read_ending
from mpidl.launch.files.record import FileEvent, RunFiles, append_event
from mpidl.launch.observer import begin_job, count_jobs
from mpidl.report.facts import read_run_settings
from tests.support.raising import raises

READERS = {
    "jobs": ("config.json", count_jobs),
    "report": ("config.json", lambda run: read_run_settings(run)["script.jobs"]),
    "checkpoints": ("checkpoints.json", lambda run: CheckpointTracker(run).latest.step),
    "events": ("file-events/*", lambda run: RunFiles(run).refresh().written["model.pt"]),
    "ending": ("ending.json", lambda run: read_ending(run).status),
}


@pytest.mark.parametrize(("name", "read"), READERS.values(), ids=READERS)
def test_only_a_newer_version_is_rejected(name, read, tmp_path):
    job, _ = begin_job(tmp_path, {"name": "train.py"})
    CheckpointTracker(tmp_path).note("model.pt", 1)
    append_event(job, 0, FileEvent("write", "model.pt", 1))
    claim(job / "ending.json", JobEnding(1, 0))
    assert read(tmp_path) == 1
    (path,) = tmp_path.rglob(name)
    content = json.loads(path.read_text())
    assert content.pop("mpidl")["format"] == 1
    path.write_text(json.dumps(content) + "\n")
    assert read(tmp_path) == 1
    path.write_text(json.dumps({"mpidl": {"format": 2, "version": "9.0.0"}, "step": []}) + "\n")
    with raises(DataError, file=path, match="mpidl 9"):
        read(tmp_path)
