"""A run's record: the same command resumes, changes are reported, and nothing is overwritten."""

import os
import shutil
from itertools import count
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.errors import ConfigError
from mpidl.launch import identity
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.files.record import FileEvent, append_event
from mpidl.launch.originals import StoredCode, pin_code, store_code
from mpidl.launch.settings import ScriptLaunch
from mpidl.launch.supervisor.notes import JobNotes
from tests.support.raising import raises

TIMES = count(1)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    (tmp_path / "a [b]").mkdir()
    monkeypatch.chdir(tmp_path / "a [b]")
    monkeypatch.setattr(identity, "_command", None)
    monkeypatch.setattr(identity, "_launch", None)
    identity._warn_of.cache_clear()
    Path("train.py").write_text("import objective")
    Path("objective.py").write_text("WEIGHT = 1")


def identify(*arguments, launch=None):
    code = identity.find_script_code("train.py", is_module=False)
    return identity.identify_process(("train.py", *arguments), identity.read_sources(code), launch)


def begin(*arguments, **options):
    """Start a job, by default in a new run directory."""
    restart = {"checkpoints": ("out/*",), "restart_args": "{checkpoint}"}
    settings = ScriptLaunch("train.py", arguments, **restart, **options)
    tracker = CheckpointTracker(settings.create_run_dir())
    tracker.prepare_job(settings, identify(*arguments, launch=settings))
    return tracker


def save(tracker, *steps):
    Path("out").mkdir(exist_ok=True)
    for step in steps:
        Path(f"out/{step}").write_text("weights")
        os.utime(f"out/{step}", (0, next(TIMES)))
        if tracker is not None:
            tracker.poll(step)


def source(tracker):
    return Path(tracker.latest.path).name


def test_a_new_run_continues_the_checkpoints_of_its_command(capsys, monkeypatch):
    save(begin("--lr=1"), 10, 20)
    monkeypatch.chdir(Path.cwd().rename(Path.cwd().with_name("moved")))
    again = begin("--lr=1")
    assert (source(again), again.latest.step, again.latest.progress) == ("20", 20, "")
    assert not capsys.readouterr().err and len(list(Path("out").iterdir())) == 2
    Path("objective.py").write_text("WEIGHT = 2")
    save(None, 30)  # without mpidl
    with raises(ConfigError, match="objective.py"):
        begin("--lr=1")
    assert source(begin("--lr=2", resume=True)) == "30"
    warnings = capsys.readouterr().err
    assert all(term in warnings for term in ("--lr=1", "--lr=2", "objective.py"))
    assert source(begin("--lr=1", overwrite=True)) == ""
    shutil.rmtree("out")
    assert source(begin("--lr=3")) == "" and not capsys.readouterr().err


@pytest.mark.parametrize("run_dir", ["", "run"])
def test_other_arguments_need_a_decision(run_dir):
    save(begin("--data=A", run_dir=run_dir), 10)
    for _ in range(2):
        with raises(ConfigError, match="--data=A.*--data=B"):
            begin("--data=B", run_dir=run_dir)
    other = begin("--data=B", run_dir=run_dir, overwrite=True)
    assert source(other) == ""
    save(other, 10)
    assert source(begin("--data=C", run_dir=run_dir, resume=True)) == "10"


def test_a_run_directory_does_not_adopt_the_checkpoint_of_a_later_experiment():
    save(begin("--data=A", run_dir="a"), 10)
    save(begin("--data=B", run_dir="b", overwrite=True), 10)
    with raises(ConfigError, match="--data=B"):
        begin("--data=A", run_dir="a")


@pytest.mark.parametrize("run_dir", ["", "run"])
def test_only_a_restart_of_the_same_job_continues_with_changes(run_dir, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    save(begin("--end=1", run_dir=run_dir), 10)
    for job, restarts in ("7", "0"), ("8", "1"):  # a later command of the job, and another job
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_RESTART_COUNT", restarts)
        with raises(ConfigError, match="another experiment"):
            begin("--end=2", run_dir=run_dir)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    Path("objective.py").write_text("WEIGHT = 2")
    assert source(begin("--end=1", run_dir=run_dir, overwrite=True)) == "10"
    monkeypatch.setenv("SLURM_RESTART_COUNT", "2")
    assert source(begin("--end=2", run_dir=run_dir)) == "10"


@pytest.mark.parametrize("names", [("notes", "job", "job"), ("job_name", "ab-0", "ab-1")])
def test_a_further_attempt_continues_with_edited_code(names):
    option, first, second = names
    save(begin(run_dir="run", **{option: first}), 10)
    Path("objective.py").write_text("WEIGHT = 2")
    assert source(begin(run_dir="run", **{option: second})) == "10"


def test_a_launched_loop_continues_other_arguments_only_with_resume():
    identify("--data=A")
    save(None, 1)
    identity.record_checkpoint(Path("out/1"), 1)
    identify("--data=B", launch=ScriptLaunch("train.py"))
    with raises(ConfigError, match="--data=A"):
        identity.check_identity(Path("out"), will_train=True)
    identify("--data=B", launch=ScriptLaunch("train.py", resume=True))
    identity.check_identity(Path("out"), will_train=True)


def test_a_plain_script_continues_other_arguments_only_on_request_or_in_a_restart(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    identify("--fold=0")
    save(None, 1)
    identity.record_checkpoint(Path("out/1"), 1)
    identify("--fold=1")
    with raises(ConfigError, match="--fold=0") as caught:
        identity.check_identity(Path("out"), will_train=True)
    assert "MPIDL_RESUME=1" in caught.value.remedy
    identity.check_identity(Path("out"), will_train=False)
    identity.check_identity(Path("out"), will_train=True, accepts=True)
    for name in "MPIDL_RESUME", "SLURM_RESTART_COUNT":
        with monkeypatch.context() as patch:
            patch.setenv(name, "1")
            identify("--fold=1")
            identity.check_identity(Path("out"), will_train=True)


def test_a_plain_script_continues_the_record_of_a_release_without_starts():
    save(None, 1)
    command = identity.RunCommand(("train.py", "first"))
    stored = identity.RunRecord(command, (identity.SavedFile("out/1"),))
    identity.write_run_record(Path("out", identity.NAME), stored)
    identify("next")
    identity.check_identity(Path("out"), will_train=True)
    identify("next", launch=ScriptLaunch("train.py"))
    with raises(ConfigError, match="another experiment"):
        identity.check_identity(Path("out"), will_train=True)


@pytest.mark.parametrize(
    "line",
    [
        "--api-key s3cr3t",
        "--hf_token=s3cr3t",
        "--set db.password=s3cr3t",
        "--data https://me:s3cr3t@host/a",
        "--data=https://host/a?v=1&access_token=s3cr3t",
    ],
)
def test_records_hold_only_a_hash_of_a_secret(line):
    plain = "--max-tokens", "5", "--tokenizer", "bpe", "--no-key", "--lr=1"
    save(begin(*plain, *line.split()), 10)
    assert not any(b"s3cr3t" in path.read_bytes() for path in Path().rglob("*") if path.is_file())
    again = begin(*plain, *line.split())
    assert source(again) == "10" and again.latest.command.words[1:7] == plain
    with pytest.raises(ConfigError) as raised:
        begin(*plain, *line.replace("s3cr3t", "s3cr3t2").split())
    assert "s3cr3t" not in str(raised.value)


def test_checkpoints_of_an_unknown_run_need_a_decision():
    save(None, 10, 20)
    with raises(ConfigError, option="--checkpoints", match="--overwrite"):
        begin()
    assert source(begin(resume=True)) == "20"
    chosen = begin("--init=out/10")
    assert source(chosen) == ""
    save(chosen, 11)
    assert source(begin("--init=out/10")) == "11"


def test_a_checkpoint_that_is_written_again_is_no_progress():
    tracker = begin(run_dir="run")
    save(tracker, 10, 20, 30)
    progress = tracker.latest.progress
    Path("out/30").unlink()
    tracker.reject_newest()
    tracker = begin(run_dir="run")
    assert source(tracker) == "10" and Path("out/20").exists() and not tracker.has_previous()
    save(tracker, 20, 30)
    assert tracker.latest.progress == progress and source(begin(run_dir="run")) == "30"
    save(tracker, 40)
    assert tracker.latest.progress != progress


def test_tasks_of_a_sweep_do_not_share_a_folder(monkeypatch):
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "0")
    save(begin("--lr=1"), 1)
    identity.record_checkpoint(Path("out/1"), 1)
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "1")
    with raises(ConfigError, match="task 0"):
        begin("--lr=2")
    with raises(ConfigError, match="task 0"):
        identity.check_identity(Path("out"), will_train=True)
    identity.check_identity(Path("out"), will_train=False)
    identify("--lr=1")  # the script may take its seed from the task's index
    with raises(ConfigError, match="task 0"):
        identity.check_identity(Path("out"), will_train=True)
    monkeypatch.setenv("MPIDL_TASK", "0")
    identify("--lr=1")
    identity.check_identity(Path("out"), will_train=True)


def test_a_queued_job_keeps_its_submitted_code(monkeypatch, capsys):
    submitted = identify()
    code = list(submitted.code)
    store_code(note := JobNotes("job.sh").path("code"), StoredCode(identity.read_sources(code)))
    Path("objective.py").write_text("WEIGHT = 2")
    monkeypatch.setenv("PBS_ARRAY_INDEX", "3")
    command, originals = pin_code(ScriptLaunch("train.py", notes="job.sh.3"), code, Path())
    assert originals == {"objective.py": b"WEIGHT = 1"} and command.code == submitted.code
    assert "objective.py" in capsys.readouterr().err and note.stat().st_mode & 0o077 == 0


EDITS_ITSELF = """
import inspect, multiprocessing, os, pathlib, objective
def show(who):
    print(who, "first", objective.WEIGHT, inspect.getsource(objective).strip(), flush=True)
if __name__ == "__main__":
    if not os.path.exists("edited"):
        pathlib.Path("edited").touch()
        pathlib.Path("objective.py").write_text("WEIGHT = 500")
        script = pathlib.Path(__file__)
        script.write_text(script.read_text().replace("fir" + "st", "second"))
        os.kill(os.getpid(), 9)
    show("rank")
    (child := multiprocessing.get_context("spawn").Process(target=show, args=["child"])).start()
    child.join()
"""


@pytest.mark.ci("script")
@pytest.mark.slow
@pytest.mark.parametrize("script", [["train.py"], ["-m", "train"]], ids=["script", "module"])
def test_a_restart_runs_the_original_code_and_a_new_job_the_edited_one(capfd, script):
    Path("train.py").write_text(EDITS_ITSELF)
    for version in "first 1 WEIGHT = 1", "second 500 WEIGHT = 500":
        assert main(["launch", "--max-restarts=1", "--run-dir=run", *script]) == 0
        assert capfd.readouterr().out == f"rank {version}\nchild {version}\n"


def test_a_commit_without_a_restore_overwrites_nothing():
    pytest.importorskip("torch")
    from mpidl.torch import State

    content = State("out", value=1).commit().read_bytes()
    State("out", value=2).commit()
    assert [path.read_bytes() for path in Path("out").glob("*.superseded")] == [content]


def test_a_task_may_train_a_copy_and_the_record_is_not_the_newest_file(monkeypatch):
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "0")
    identify("--lr=1")
    Path("out").mkdir()
    Path("out/1").write_text("weights")
    identity.record_checkpoint(Path("out/1"), 1)
    assert max(Path("out").iterdir(), key=os.path.getmtime).name == "1"
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "1")
    identify("--lr=1")
    identity.check_identity(Path(shutil.copytree("out", "copy")), will_train=True)


@pytest.mark.ci
def test_a_second_state_finds_the_latest_periodic_commit(monkeypatch):
    torch = pytest.importorskip("torch")
    from mpidl.torch import State

    monkeypatch.setattr("mpidl.torch.state.stops.listen", lambda after: None)
    state, second = (State("out", model=torch.nn.Linear(600, 600), epochs=0) for _ in range(2))
    for epoch in state.loop(range(3), every_steps=1):
        second.restore()
        assert second.epochs == epoch
        state.epochs += 1


def test_a_file_that_is_rewritten_only_before_the_first_step_is_no_checkpoint():
    Path("run/flight/job").mkdir(parents=True)
    append_event(Path("run/flight/job"), 0, FileEvent("rewrites", str(Path("train.py").absolute())))
    tracker = CheckpointTracker(Path("run"))
    assert tracker.poll(0) and tracker.latest.progress
    tracker.begin_steps(0)
    assert not (tracker.list_resumed() or tracker.latest.progress)
