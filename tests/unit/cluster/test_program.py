"""Python scripts as jobs: what is refused before it waits, and when they start again."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from mpidl.checkpoint.job_progress import Saved, note_saved, read_saved
from mpidl.checkpoint.retention import checkpoint_path
from mpidl.cli.main import main
from mpidl.cluster.schedulers import SCHEDULERS, JobRequest
from mpidl.cluster.script import Script, render, set_arguments
from mpidl.launch.supervisor.rule import MAX_IDLE
from mpidl.report.verification import store_finding
from tests.jobs.helpers import finish
from tests.jobs.helpers import start as start_ranks
from tests.support.cluster.batch_scripts import AGAIN, JOBS
from tests.support.cluster.batch_scripts import folder as stand_ins  # noqa: F401
from tests.support.cluster.mock_scheduler import calls, folder, listed  # noqa: F401
from tests.support.jobs.small_run import run_folder  # noqa: F401
from tests.support.mock_commands import executable
from tests.support.raising import REMEDY

# mpirun with one rank
LAUNCHER = """#!/bin/bash
[ "$1" != --version ] || exit 0
echo $$ >"$FOLDER/pid"
while [ "$1" != python ]; do shift; done
exec "$@"
"""
SAVES = """
import os, signal, sys, time
from pathlib import Path

assert sys.argv[1:] == ["--name", "a 'b\\" $HOME", "1"] and __name__ == "__main__"
asked = []
signal.signal(signal.SIGUSR1, lambda *_: asked.append(1))
if Path("saved").exists():
    sys.exit()
os.kill(os.getppid(), signal.SIGUSR1)  # the time limit is near
while not asked:
    time.sleep(0.01)
Path("saved").touch()
sys.exit(75)
"""


def job(folder: Path, text: str, name: str = "slurm", options: str = "", **more: int) -> Path:
    """Write a job with a script of this text, and these options of `mpidl launch`."""
    (folder / "mine.py").write_text(text)
    executable(folder / "mpirun", LAUNCHER)
    path = folder / "job.sh"
    arguments = set_arguments(["mine.py", "--name", "a 'b\" $HOME", "%a"])
    made = Script(str(path), [], [], [f"launch_options=({options})", *arguments], kind="program")
    request = JobRequest("mine", **more)  # type: ignore[arg-type]
    executable(path, render(SCHEDULERS[name](), request, made))
    return path


def start(folder: Path, name: str = "slurm") -> subprocess.CompletedProcess[str]:
    """Run the job as the batch system would."""
    tools = {"PATH": f"{folder}:{Path(sys.executable).parent}:{os.environ['PATH']}"}
    env = os.environ | tools | {"FOLDER": str(folder), "PBS_O_WORKDIR": str(folder)} | JOBS[name]
    return subprocess.run(
        [folder / "job.sh"],
        env=env, cwd=folder, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip


@pytest.mark.ci("flux")
@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_script_that_saves_before_the_limit_runs_again(name: str, stand_ins: Path) -> None:
    path = job(stand_ins, SAVES, name)
    status, command = AGAIN[name]
    done = start(stand_ins, name)
    assert done.returncode == status, done.stderr
    noted = stand_ins / "calls"
    assert (noted.read_text() if noted.exists() else "") == command.format(job=path)
    assert start(stand_ins, name).returncode == 0
    assert (stand_ins / "job.sh.1.status").read_text() == "0\n"


@pytest.mark.ci("import sys; sys.exit(75)-1-known checkpoint", "import os; os._exit(0)-76-was lost")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "status", "words"),
    [
        # knows nothing of the signal, and runs on
        ("import os, time; os.kill(os.getppid(), 10); time.sleep(0.5)", 0, ""),
        ("import sys; sys.exit(75)", 1, "known checkpoint"),
        ("import os; os.kill(os.getpid(), 9)", 137, "known checkpoint"),
        ("import os; os._exit(0)", 76, "was lost"),
        ("import nothing_like_it", 1, "ModuleNotFoundError"),
    ],
)
def test_a_script_that_does_not_save_is_started_once(
    text: str, status: int, words: str, stand_ins: Path
) -> None:
    job(stand_ins, f"open('started', 'a').write('x')\n{text}\n", nodes=2)
    done = start(stand_ins)
    assert done.returncode == status and words in done.stderr, done.stderr
    assert (stand_ins / "started").read_text() == "x" and not (stand_ins / "calls").exists()


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--hang-timeout=600"])
def test_a_job_without_new_options_keeps_its_environment(
    options: str, stand_ins: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = ["RANK", "TORCHELASTIC_RUN_ID", "OMP_NUM_THREADS"]
    monkeypatch.chdir(stand_ins)
    Path("real").mkdir()
    Path("real/a.py").write_text(
        f"import os, sys; print(*(name in os.environ for name in {names}), sys.path[0])"
    )
    Path("a.py").symlink_to("real/a.py")
    words = ["mpidl", "launch", "--job-notes=notes", *options.split(), "a.py"]
    done = finish(start_ranks(2, "env", "-u", "OMP_NUM_THREADS", sys.executable, "-m", *words))
    is_new = options.startswith("--")
    folder = stand_ins.resolve() / "real"
    assert done.out.count(f"True {is_new} {is_new} {folder}") == 2, done


@pytest.mark.ci
def test_a_training_that_was_stopped_is_not_done(stand_ins: Path) -> None:
    """Also where the script goes on behind it, and ends with exit status 0."""
    text = (
        "import os\nfrom mpidl.comm.signals import StopRequest\n"
        "os.kill(os.getppid(), 10)\nStopRequest.ended_early = True\n"
    )
    job(stand_ins, text)
    done = start(stand_ins)
    assert done.returncode == 0 and "requeue" in (stand_ins / "calls").read_text(), done.stderr


@pytest.mark.slow
def test_a_crash_starts_again_while_checkpoints_get_later(stand_ins: Path) -> None:
    crash = (
        "import os\nopen('started', 'a').write('x')\ncount = len(open('started').read())\n"
        "open(os.environ['MPIDL_SAVED'], 'w').write(f'step-{min(count, 3)}.h5')\n"
        "os.kill(os.getpid(), 11)\n"
    )
    job(stand_ins, crash)
    done = start(stand_ins)
    assert done.returncode == 139 and len((stand_ins / "started").read_text()) == 3 + MAX_IDLE
    assert done.stderr.count("starting again") == 2 + MAX_IDLE


OWN_FILES = "'--checkpoints=out %a/*.pt' '--restart-args=--from {checkpoint}' --overwrite"
# Knows neither mpidl nor the signal. Each attempt saves, and ends as the next word says.
UNCHANGED = """
import os, sys, time
from pathlib import Path

count = len(list(Path().glob("attempt-*")))
Path(f"attempt-{{count}}").write_text(" ".join(sys.argv[4:]))
end = "{}".split()[count]
if not end.startswith("unsaved"):
    Path(f"out 1/{{count}}.pt").write_text(str(count + 1))
if end.endswith("kill"):
    os.kill(os.getpid(), 9)
if end.endswith("limit"):
    os.kill(os.getppid(), 10)
if end != "done":
    time.sleep(600)
"""


@pytest.mark.ci("crashes")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("ends", "status", "requeues"),
    [
        ("kill unsaved-kill done", 0, 0),
        ("hang limit done", 0, 1),
        ("kill unsaved-limit done", 0, 1),
        ("unsaved-limit done", 0, 1),
    ],
    ids=["crashes", "finishes", "late restart", "too slow"],
)
def test_a_script_with_its_own_files_restarts_while_they_change(
    ends: str, status: int, requeues: int, stand_ins: Path
) -> None:
    (stand_ins / "out 1").mkdir()
    (stand_ins / "out 1" / "earlier.pt").write_text("99")
    timeout = " --hang-timeout=4" * ("hang" in ends)
    job(stand_ins, UNCHANGED.format(ends), options=OWN_FILES + timeout, notice=1)
    jobs = [start(stand_ins) for _ in range(1 + requeues)]
    assert jobs[-1].returncode == status, jobs[-1].stderr
    noted = stand_ins / "calls"
    assert (noted.read_text().count("requeue") if noted.exists() else 0) == requeues
    expected = ""
    for count, end in enumerate(ends.split()):
        assert (stand_ins / f"attempt-{count}").read_text() == expected
        expected = expected if "unsaved" in end else f"--from {stand_ins}/out 1/{count}.pt"
    assert not (stand_ins / f"attempt-{count + 1}").exists()


# Saves steps 1 to 3 in place, and lists the steps from which its attempts start
RESUMES = """
import os, sys
from pathlib import Path

with open("starts", "a") as starts:
    starts.write(Path(sys.argv[-1]).stem if "--from" in sys.argv else "0")
start = int(Path(sys.argv[-1]).read_text()) if "--from" in sys.argv else 0
Path("out 1").mkdir(exist_ok=True)
for step in range(start + 1, 4):
    Path(f"out 1/{step}.pt").write_text(str(step))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "starts", "status"),
    [
        ("assert start", "03", 0),
        ("assert False", "032", 1),
        ("if not start: Path('out 1/3.pt').write_text('x'); os._exit(137)", "0332", 0),
        ("if not start: Path('out 1/3.pt').write_text('PK\\3\\4'); os._exit(137)", "02", 0),
    ],
    ids=["transient", "bug", "damaged", "truncated archive"],
)
def test_a_repeated_exception_tries_the_previous_checkpoint(fault, starts, status, stand_ins):
    job(stand_ins, RESUMES + fault, options=OWN_FILES)
    done = start(stand_ins)
    assert ((stand_ins / "starts").read_text(), done.returncode) == (starts, status), done.stderr
    assert sorted(path.name for path in (stand_ins / "out 1").iterdir()) == ["1.pt", "2.pt", "3.pt"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "starts"), [("step", 2), ("os.urandom(9)", 1 + MAX_IDLE)], ids=["equal", "random"]
)
def test_a_script_that_does_not_resume_ends_at_its_bug(content, starts, stand_ins):
    text = RESUMES.replace("str(step)", f"str({content})")
    job(stand_ins, f"{text}assert False", options="'--checkpoints=out 1/*'")
    assert start(stand_ins).returncode == 1 and (stand_ins / "starts").read_text() == "0" * starts


@pytest.mark.ci
@pytest.mark.parametrize("ranks", [1, 2])
def test_several_copies_of_a_script_that_spawns_get_a_note(ranks, folder, capsys):
    (folder / "a.py").write_text("import torch.multiprocessing as mp\nmp.spawn(print)\n")
    assert main(["submit", "a.py", f"--ranks-per-node={ranks}", "--dry-run"]) == 0
    assert ("multiprocessing.spawn" in capsys.readouterr().err) == (ranks > 1)


@pytest.mark.ci
def test_a_module_and_scheduler_options_are_submitted(folder, capsys):
    (folder / "predict.py").write_text("import torch\n")
    options = "--scheduler-option --mem=64G --scheduler-option=--qos=long --notice 600 --tee 3"
    assert main(["submit", "-m", "predict", *options.split(), "--dry-run", "--", "x"]) == 0
    text = capsys.readouterr().out
    assert "#SBATCH --mem=64G\n#SBATCH --qos=long\n" in text and "USR1@600" in text
    assert "(--module --tee=3)" in text and "predict x\n" in text and "--job-notes" in text
    assert main(["submit", "predict.py", "--notice=600", "--time=10"]) == 1
    assert "--notice" in capsys.readouterr().err


@pytest.mark.ci
def test_the_options_for_restarts_reach_the_job(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "a.py").write_text("import torch\n")
    (folder / "sweep.toml").write_text("lr = [1, 2]")
    options = ["--checkpoints", "$(x)/*.pt", "--restart-args", "--resume", "--hang-timeout", "60"]
    assert main(["submit", "a.py", *options, "--dry-run"]) == 0
    expected = "('--checkpoints=$(x)/*.pt' --restart-args=--resume --hang-timeout=60.0)"
    assert expected in capsys.readouterr().out
    for words in ["run.toml"], ["a.py", "--array=sweep.toml"]:
        assert main(["submit", *words, *options]) == 1
        assert "--checkpoints:" in capsys.readouterr().err


@pytest.mark.ci
def test_a_chain_ends_with_its_script(stand_ins: Path) -> None:
    job(stand_ins, "open('started', 'a').write('x')", resubmits=False)
    assert [start(stand_ins).returncode for _ in range(2)] == [0, 0]
    assert (stand_ins / "started").read_text() == "x"


def test_only_later_checkpoints_are_noted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    noted = tmp_path / "noted"
    monkeypatch.setenv("MPIDL_SAVED", str(noted))
    later = checkpoint_path(tmp_path / "a", 20)
    for path, step in (later, 20), (checkpoint_path(tmp_path / "a", 10), 10):
        note_saved(path, step)
        assert read_saved(noted) == Saved(20, later)
    for step in 1, 2:
        note_saved(tmp_path / "one.h5", step)
        assert read_saved(noted) == Saved(step, tmp_path / "one.h5")


@pytest.mark.ci
def test_a_script_is_submitted_and_followed(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "my train.py").write_text("import mpidl\n")
    command = [
        "submit",
        "my train.py",
        "--nodes=2",
        "--",
        "--epochs",
        "5",
        "--name=it's",
        "--nodes",
    ]
    assert main(command) == 0
    assert "note" not in capsys.readouterr().err
    (call,) = calls(folder)
    script = Path(call.split()[-1])
    assert """set -- 'my train.py' --epochs 5 '--name=it'"'"'s' --nodes\n""" in script.read_text()
    assert "--nodes=2\n#SBATCH --ntasks-per-node=4\n" in script.read_text()
    (folder / "states").write_text("101|RUNNING|0:0\n")
    assert main(command) == 0
    assert re.search("101 .*same script", capsys.readouterr().err)
    (folder / "states").write_text("101|FAILED|1:0\n102|COMPLETED|0:0\n")
    (folder / "my-train-101.out").write_text("Traceback ...\n  x\nValueError: no data\n")
    first, second = sorted(listed(capsys), key=lambda one: str(one["job"]))
    assert second["state"] == {"phase": "done", "detail": "COMPLETED"} and not second["stopped"]
    assert first["stopped"] and first["reason"] == "ValueError: no data"
    assert main(["why", "101"]) == 1
    error = capsys.readouterr().err
    assert re.search("101.*ValueError: no data", error) and "my-train-101.out" in error
    checkpoint = checkpoint_path(folder / "runs" / "checkpoints", 42)
    state = folder / "mpidl-runs" / script.stem / ".jobs" / script.name
    Path(f"{state}.saved").write_text(f"42 {checkpoint}\n")
    Path(f"{state}.status").write_text("1\n")
    (folder / "runs").mkdir(exist_ok=True)
    store_finding(folder / "runs", "lost", is_warning=True)
    assert main(["jobs", "101"]) == 0
    shown = capsys.readouterr().out
    assert f"step 42; {folder}/runs" in shown and "warning: lost" in shown
    assert main(["why", "101"]) == 1
    assert re.search(f"{folder}/runs: .* 0 job", capsys.readouterr().err)
    assert main(["jobs", "101", "--continue"]) == 0
    assert calls(folder)[2] == f"--parsable {script}" and not Path(f"{state}.status").exists()
    Path(f"{state}.jobs").write_text("104\n")  # from a node
    Path(f"{state}.status").write_text("0\n")
    (folder / "states").write_text("104|PREEMPTED|0:0\n")
    assert {one["job"]: one["state"]["phase"] for one in listed(capsys)}["104"] == "done"


@pytest.mark.ci
def test_a_sweep_of_a_script_sets_its_arguments(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "train.py").write_text("import mpidl\n")
    (folder / "sweep.toml").write_text(
        "[[task]]\nlr = 0.1\nfast = true\n[[task]]\nsizes = [1, 2]\nfast = false\n"
    )
    command = ["submit", "train.py", "--array=sweep.toml", "--dry-run", "--json", "--"]
    assert main([*command, "--out=%a"]) == 0
    text = json.loads(capsys.readouterr().out)["text"]
    assert "set -- train.py --out=%a\n" in text and '0) set -- "$@" --lr 0.1 --fast ;;' in text
    assert '1) set -- "$@" --sizes 1 2 ;;' in text
    subprocess.run(["bash", "-n"], input=text, text=True, check=True, timeout=10)


@pytest.mark.ci
@pytest.mark.ci("*ments0-a.py, line 2:", "tarin.py--arguments3-'tarin.py'")
@pytest.mark.parametrize(
    ("name", "text", "arguments", "message"),
    [
        ("a.py", "x = 1\nfor x in y\n", [], "a.py, line 2:"),
        ("a.py", "\0", [], "valid Python"),
        ("a.ipynb", "{}", [], "nbconvert --to script a.ipynb"),
        ("tarin.py", "", ["train.py"], "'tarin.py'"),
        ("mine.toml", "", ["mien.toml"], "'mine.toml'"),
        ("job.sh", "#!/bin/bash\n", [], "another language"),
        ("a.py", "", ["."], "a folder"),
        ("a.py", "", ["a.py", "--set", "train.epochs=5"], "--set:"),
        ("a.py", "", ["run.toml", "--", "--epochs", "5"], "--set train.epochs=5"),
    ],
)
def test_what_is_no_script_is_refused(
    name: str, text: str, arguments: list[str], message: str,
    folder: Path, capsys: pytest.CaptureFixture[str],
) -> None:  # fmt: skip
    (folder / name).write_text(text)
    assert main(["submit", *(arguments or [name])]) == 1
    error = capsys.readouterr().err
    assert message in error and REMEDY in error
    assert calls(folder) == []


@pytest.mark.ci
def test_arguments_before_the_dashes_are_explained(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "a.py").write_text("import absent_package\n")
    for words in ["--epochs", "5"], ["data"]:
        with pytest.raises(SystemExit):
            main(["submit", "a.py", *words])
        assert "mpidl submit a.py -- ARGUMENTS" in capsys.readouterr().err
    assert main(["submit", "a.py", "--dry-run"]) == 0
    error = capsys.readouterr().err
    assert "imports absent_package" in error
    assert "each rank" in error


SELF_RESUMING = """
import glob, os, sys, time
from pathlib import Path
first, path = 0, Path("state.json")
{start}
for step in range(first + 1, 5):
    Path("partial").write_text(str(step))
    os.rename("partial", path)
    if step == 3 and not Path("warned").exists():
        Path("warned").touch()
        os.kill(os.getppid(), 10)
        names = []
        while not any("requeued" in Path(name).read_text() for name in names):
            time.sleep(0.05)
            names = glob.glob("**/verification.json", recursive=True)
print("from", first)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("begin", "status", "saved"),
    [
        ("if path.exists(): first = int(path.read_text())", 0, "4"),
        ("if os.path.isfile(path): print('overwriting')", 1, "3"),
        ("if path.exists(): path.unlink()", 1, "3"),
        ("", None, "4"),
    ],
)
def test_only_a_script_that_resumes_itself_runs_again(begin, status, saved, stand_ins):
    job(stand_ins, SELF_RESUMING.format(start=begin), notice=1)
    done = start(stand_ins)
    assert done.returncode == 0 and (stand_ins / "calls").exists() == bool(begin), done.stderr
    if begin:
        assert "resumes from its own" in done.stderr and "not stopped in time" not in done.stderr
        done = start(stand_ins)
        assert done.returncode == status and ("from 3" in done.stdout) == (not status), done.stderr
    assert ("--checkpoints" in done.stderr) == (status != 0)
    assert (stand_ins / "state.json").read_text() == saved


@pytest.mark.ci
def test_a_finished_job_does_not_run_again(stand_ins):
    job(stand_ins, "open('started', 'a').write('x')")
    assert start(stand_ins).returncode == start(stand_ins).returncode == 0
    assert (stand_ins / "started").read_text() == "x"


@pytest.mark.slow
@pytest.mark.parametrize("state", ["RUNNING", "COMPLETING"])
def test_a_refused_requeue_submits_a_successor_unless_canceled(state, stand_ins):
    path = job(stand_ins, SAVES)
    executable(stand_ins / "scontrol", "#!/bin/sh\nexit 1\n")
    executable(stand_ins / "squeue", f"#!/bin/sh\necho {state}\n")
    executable(stand_ins / "sbatch", '#!/bin/sh\necho "$@" >>calls; echo "13;cluster"\n')
    assert start(stand_ins).returncode == (0 if state == "RUNNING" else 75)
    assert (stand_ins / "calls").exists() == (state == "RUNNING")
    if state == "RUNNING":
        assert (stand_ins / "calls").read_text().split()[-2:] == ["--array=1", str(path)]
        assert Path(f"{path}.jobs").read_text() == "13 1\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "others", "options", "moves"),
    [
        ("uncorrectable ECC error", "other", "--checkpoints=a.pt", True),
        ("uncorrectable ECC error", "", "--checkpoints=a.pt", False),
        ("uncorrectable ECC error", "other", "", False),
        ("out of memory", "other", "--checkpoints=a.pt", False),
    ],
)
def test_a_job_leaves_a_faulty_node_once(error, others, options, moves, stand_ins):
    node = os.uname().nodename.partition(".")[0]
    job(stand_ins, f"raise RuntimeError('CUDA error: {error}')", options=options)
    executable(stand_ins / "sinfo", f"#!/bin/sh\necho {node} {others}\n")
    control = '#!/bin/bash\n[[ $* = *show* ]] && echo "$3" || echo "$@" >>calls\n'
    executable(stand_ins / "scontrol", control)
    assert start(stand_ins).returncode == (not moves)
    if moves:
        assert start(stand_ins).returncode == 1
        expected = ["requeue", "11_1", "update", "JobId=11_1", f"ExcNodeList={node}"]
        assert (stand_ins / "calls").read_text().split() == expected
