"""Fuzz targets: what runs and submitted jobs leave in files, and what batch systems print."""

from __future__ import annotations

import os
import zipfile
from pathlib import Path

import msgspec
import pytest

from tests.fuzz.target import Target, by_file, target


@target("configuration in TOML", "mpidl.base.files")
def _toml(folder: Path) -> Target:
    from mpidl.base.files import read_toml

    return Target([b'[data]\ntrain = "x"\n[optim]\nlr = 0.1\n'], by_file(folder / "a", read_toml))


@target("limits of the watchdog", "mpidl.comm.fault.limits")
def _limits(folder: Path) -> Target:
    from mpidl.comm.fault.limits import load

    return Target([b'{"step": 1.5, "set-up": 20}'], by_file(folder / "limits.json", load))


@target("settings of runs that are compared", "mpidl.report.facts")
def _runs(folder: Path) -> Target:
    from mpidl.report.facts import differences, read_run

    record = {"kind": "evaluation", "step": 5, "epoch": 1, "loss": 0.5, "accuracy": 0.9}
    (folder / "metrics.jsonl").write_bytes(msgspec.json.encode(record))
    seed = (
        b'{"task": {"name": "auto"}, "train": {"epochs": 3, "output": "x"}, "a": {"b": {"c": 1}}}'
    )
    return Target(
        [seed], by_file(folder / "config.json", lambda _: differences([read_run(folder)]))
    )


@target("metrics of a run that is watched", "mpidl.report.status", "mpidl.report.metrics")
def _status(folder: Path) -> Target:
    from mpidl.report.facts import read_facts
    from mpidl.report.page import render
    from mpidl.report.status import Watcher, draw

    (folder / "config.json").write_bytes(b'{"train": {"epochs": 3, "output": "x"}}')
    record = {"kind": "step", "step": 5, "epoch": 1, "loss": 0.5, "seconds": 1.5, "seen": 9}

    def look(_: Path) -> None:
        draw(Watcher(folder).look(), 80, 24)
        render([read_facts(folder)], [[]])

    seeds = [msgspec.json.encode(record | more) for more in ({}, {"kind": "evaluation"})]
    return Target([b"\n".join(seeds)], by_file(folder / "metrics.jsonl", look))


@target("confusion matrix of a run", "mpidl.report.confusion")
def _confusion(folder: Path) -> Target:
    from mpidl.report.confusion import FILE, Confusion, read_confusion

    seed = msgspec.json.encode(Confusion("validation", 5, 0.5, [[3, 1], [0, 4]]))
    return Target([seed], by_file(folder / FILE, lambda _: read_confusion(folder, [{"loss": 0.5}])))


@target("state of a callback", "mpidl.train.callbacks.runner")
def _callback(folder: Path) -> Target:
    from mpidl.train.callbacks.runner import decode_callback_state, encode_callback_state

    seed = encode_callback_state({"best": 0.5, "steps": [1, 2], "name": "a", 3: None}, "Log")
    return Target([seed], lambda data: decode_callback_state(data, "Log"))


@target("flight recorder", "mpidl.comm.fault.flight")
def _flight(folder: Path) -> Target:
    from mpidl.comm.fault import flight
    from mpidl.comm.fault.recorder import Recorder

    recorder = Recorder(folder, 0, 1)
    recorder.close()
    content = recorder.path.read_bytes()
    return Target([content], by_file(folder / f"other{flight.SUFFIX}", flight.read))


@target("lock of a run directory", "mpidl.base.files.lock")
def _lock(folder: Path) -> Target:
    from mpidl.base.files.lock import LockHolder

    def read(content: bytes) -> None:
        if (holder := LockHolder.parse(content)) is not None:
            holder.is_active(folder)
            holder.describe()

    return Target([msgspec.json.encode(LockHolder.of_this_process(folder, "launch"))], read)


@target("restarts of a checkpoint", "mpidl.checkpoint.restarts")
def _restarts(folder: Path) -> Target:
    from mpidl.checkpoint.restarts import NAME, read_restarts

    read = by_file(folder / NAME, lambda path: read_restarts(path.parent))
    return Target([b'{"file": "step-00000010.h5", "count": 2}'], read)


@target("attempts to go on", "mpidl.checkpoint.attempts")
def _attempts(folder: Path) -> Target:
    from mpidl.checkpoint.attempts import ATTEMPTS, read_attempts

    read = by_file(folder / ATTEMPTS, lambda path: read_attempts(path.parent))
    return Target([b'{"step": 10, "count": 2}'], read)


@target("records of jobs", "mpidl.cluster.records")
def _records(folder: Path) -> Target:
    from mpidl.base.environment import JOBS
    from mpidl.cluster.records import Submission, load_records

    os.environ[JOBS.name] = str(folder)
    made = Submission("a", "slurm", "run.toml", ("runs/a",), 0, "/home/me", "/home/me/a.sh", 1.0)
    read = by_file(folder / "1.json", lambda path: list(load_records()))
    return Target([msgspec.json.encode(made)], read)


@target("latest checkpoint of a script", "mpidl.checkpoint.job_progress")
def _saved(folder: Path) -> Target:
    from mpidl.checkpoint.job_progress import read_saved

    return Target(
        [b"42 /home/me/checkpoints/step-00000042.h5\n"], by_file(folder / "a", read_saved)
    )


@target("checkpoint files of a script", "mpidl.launch.checkpoints")
def _script_files(folder: Path) -> Target:
    from mpidl.launch.checkpoints import NAME, CheckpointTracker

    read = by_file(folder / NAME, lambda path: CheckpointTracker(path.parent).latest.progress)
    return Target([b'{"files": {"a.pt": [1, 2]}, "path": "a.pt", "step": 3, "count": 1}'], read)


@target("file events of a script", "mpidl.launch.files.record")
def _file_events(folder: Path) -> Target:
    from mpidl.launch.files.record import FOLDER, RunFiles

    (folder / FOLDER).mkdir(exist_ok=True)
    read = by_file(folder / FOLDER / "job+0", lambda path: RunFiles(folder).refresh())
    return Target([b'{"action": "write", "path": "/a.pt", "step": 3, "source": "/b"}\n'], read)


@target("archive of torch.save", "mpidl.launch.files.contents")
def _saved_archive(folder: Path) -> Target:
    from mpidl.launch.files.contents import holds_optimizer

    with zipfile.ZipFile(path := folder / "a.pt", "w") as archive:
        archive.writestr(zipfile.ZipInfo("a/data.pkl"), "weight param_groups")
    return Target([path.read_bytes()], by_file(path, lambda path: holds_optimizer(str(path))))


@target("identity of a run", "mpidl.launch.identity")
def _run_record(folder: Path) -> Target:
    from mpidl.launch.identity import NAME, read_run_record

    seed = b'{"command": {"words": ["a.py"], "task": "1"}, "checkpoints": [{"path": "."}]}'
    return Target([seed], by_file(folder / NAME, read_run_record))


@target("record of a writer", "mpidl.data.schema.writer_record")
def _writer_record(folder: Path) -> Target:
    from mpidl.data.schema.writer_record import load_writer_record
    from mpidl.data.writing.records import WriterState, save_writer_record

    path = folder / "writer.bin"
    save_writer_record(path, WriterState(3, values=(b"a",)), None)
    return Target(
        [path.read_bytes()], by_file(path, lambda _: load_writer_record(path, WriterState))
    )


@target("state of a supervisor", "mpidl.cluster.allocation")
def _supervisor_state(folder: Path) -> Target:
    from mpidl.cluster.allocation import read_supervisor_state
    from mpidl.launch.supervisor.notes import JobNotes

    notes = JobNotes(str(folder / "job"))
    read = by_file(notes.path("attempts"), lambda path: read_supervisor_state(notes))
    return Target([b'{"history": {"idle": 2, "errors": ["E"]}, "running_from": "1"}'], read)


@target("ending of a script", "mpidl.launch.ending")
def _script_ending(folder: Path) -> Target:
    from mpidl.launch.ending import NAME, read_job_ending

    read = by_file(folder / NAME, lambda path: read_job_ending(path.parent))
    return Target([b'{"status": 1, "rank": 0, "text": "ValueError"}'], read)


@target("jobs of a script", "mpidl.launch.observer")
def _script_jobs(folder: Path) -> Target:
    from mpidl.launch.observer import count_jobs

    read = by_file(folder / "config.json", lambda path: count_jobs(path.parent))
    return Target([b'{"script": {"name": "train.py", "jobs": 2}}'], read)


@target("command of a script's rank", "mpidl.launch.settings")
def _rank_command(folder: Path) -> Target:
    from mpidl.launch.settings import ScriptLaunch

    launch = ScriptLaunch("train.py", ("--lr", "0.1", "a b\udcff"), nodes=2, hang_timeout=1.5)
    seed = os.fsencode(launch.rank_command()[-1])
    return Target([seed], lambda word: ScriptLaunch.decode(os.fsdecode(word)).rank_command())


@target("answer at the start of a script", "mpidl.launch.meeting")
def _start_answer(folder: Path) -> Target:
    from mpidl.launch.meeting import _Answer, _read_answer

    seed = msgspec.json.encode(_Answer(["0.ab.node1", "1.cd.node2"], b"{}"))
    return Target([seed], by_file(folder / "answer", _read_answer))


@target("plan of a script's job", "mpidl.launch.placement")
def _job_plan(folder: Path) -> Target:
    from mpidl.launch.placement import JobPlan

    plan = JobPlan((0, 0, 1), "node1", 29500, variables={"A": b"1"}, software={"Python": "3.11"})
    return Target([msgspec.json.encode(plan)], JobPlan.decode)


@target("fingerprints of a script", "mpidl.launch.verify.history")
def _fingerprints(folder: Path) -> Target:
    from mpidl.launch.verify.history import FingerprintHistory, judge_restart

    seed = b'{"checkpoints": [{"step": 3, "at_save": [[]]}], "early_rates": ["ab"]}'
    return Target([seed], lambda raw: judge_restart(FingerprintHistory.decode(raw), None, []))


@target("verified restarts of a script", "mpidl.report.verification")
def _verification(folder: Path) -> Target:
    from mpidl.report.verification import NAME, read_verification

    read = by_file(folder / NAME, lambda path: read_verification(path.parent).lines)
    return Target([b'{"latest": "a", "warnings": ["b"]}'], read)


@target("command of an earlier run", "mpidl.launch.verify.script")
def _earlier_run(folder: Path) -> Target:
    from mpidl.launch.verify.script import _find_earlier_run

    (run := folder / "train-20260101-000000").mkdir(exist_ok=True)
    read = by_file(run / "config.json", lambda path: _find_earlier_run(path.parent))
    return Target([b'{"script": {"name": "train.py", "arguments": ["a"]}}'], read)


@target("state of a Trainer of transformers", "mpidl.torch.trainers.transformers")
def _trainer_state(folder: Path) -> Target:
    pytest.importorskip("torch")
    from mpidl.torch.trainers.transformers import _is_complete

    read = by_file(folder / "trainer_state.json", lambda path: _is_complete(path.parent))
    return Target([b'{"global_step": 4, "log_history": [{"loss": NaN}]}'], read)


@target("metrics of a submitted job", "mpidl.cluster.jobs")
def _line(folder: Path) -> Target:
    from mpidl.cluster.jobs import _parse_object

    seed = b'{"kind": "step", "step": 3}'
    return Target([seed], lambda raw: _parse_object(raw.decode("utf-8", "replace")))


@target("report of compute nodes", "mpidl.cluster.probe.examine")
def _report(folder: Path) -> Target:
    from mpidl.cluster.probe.examine import _read
    from mpidl.cluster.probe.facts import Report

    read = by_file(folder / "report.json", lambda path: _read(path, folder / "log", "7"))
    return Target([msgspec.json.encode(Report((), ()))], read)
