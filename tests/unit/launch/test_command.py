"""`mpidl launch` runs a script as Python and torchrun do, and explains bad input."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from mpidl.cli.main import main, parse
from mpidl.errors import ConfigError
from mpidl.launch.ending import read_ending
from tests.jobs.helpers import LIMIT, environment, finish, has_line, start, wait_until
from tests.support.raising import raises

AWKWARD = ["--", "a b", 'it\'s "so"', "$(x)", "", ":", "--r", "-h", "--run-dir", "é%41"]
DESCRIBES = """
import json, os, sys
facts = {"argv": sys.argv, "path": sys.path, "names": sorted(globals()), "file": __file__}
facts |= {"spec": __spec__ and __spec__.name, "package": __package__, "name": __name__}
facts["is_main"] = vars(sys.modules["__main__"]) is globals()
facts["loaded"] = sorted({"numpy", "torch", "h5py", "mpi4py"} & set(sys.modules))
facts["cores"] = len(os.sched_getaffinity(0))
with open(f"facts-{os.environ.get('RANK')}.json", "w") as file:
    json.dump([facts, dict(os.environ)], file)
"""


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def facts(rank: int | None) -> list[dict[str, object]]:
    return json.loads(Path(f"facts-{rank}.json").read_text())  # type: ignore[no-any-return]


@pytest.mark.ci("script")
@pytest.mark.slow
@pytest.mark.parametrize("target", [["code/train.py"], ["-m", "package"]], ids=["script", "module"])
def test_the_script_sees_what_python_gives_it(target: list[str]) -> None:
    for path in Path("code/train.py"), Path("package/__main__.py"):
        path.parent.mkdir()
        path.write_text(DESCRIBES)
    subprocess.run([sys.executable, *target, *AWKWARD], check=True, timeout=LIMIT)
    assert main(["launch", "--standalone", "--nproc_per_node", "3", *target, *AWKWARD]) == 0
    for rank in range(3):
        seen, variables = facts(rank)
        assert seen == facts(None)[0]
        assert variables["LOCAL_RANK"] == str(rank) and variables["WORLD_SIZE"] == "3"
        assert variables["MASTER_PORT"] == facts(0)[1]["MASTER_PORT"]
    (run,) = Path("mpidl-runs").iterdir()
    assert not list(run.glob(".start*"))


@pytest.mark.slow
def test_mpirun_does_not_confine_a_rank_to_one_core() -> None:
    Path("train.py").write_text(DESCRIBES)
    assert finish(start(2, "mpidl", "launch", "train.py")).status == 0
    assert facts(1)[0]["cores"] == len(os.sched_getaffinity(0))
    job = finish(start(2, "mpidl", "launch", "--nproc-per-node=4", "train.py"))
    assert job.status == 1 and job.err.count("--ntasks-per-node 4") == 1


@pytest.mark.ci("one rank")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "status", "term"),
    [
        ("1 / (int(os.environ['RANK']) - 1); time.sleep(600)", 1, "ZeroDivisionError"),
        ("sys.exit(3)", 3, "SystemExit"),
        ("sys.exit('no data')", 1, "no data"),
        ("sys.exit()", 0, "optimizer step"),
        ("for", 1, "SyntaxError"),
    ],
    ids=["one rank", "status", "text", "at once", "syntax"],
)
def test_a_failure_gives_one_message(
    code: str, status: int, term: str, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("train.py").write_text(f"import os, sys, time\n{code}\n")
    assert main(["launch", "--nproc-per-node=2", "--run-dir=run", "train.py"]) == status
    error = capfd.readouterr().err
    assert has_line(error, "mpidl:", term, f"status {status}") and "mpidl/launch" not in error
    assert error.count('train.py", line 2') == 1
    assert getattr(read_ending(Path("run")), "status", 0) == status


QUOTES_A_SAMPLE = """
import os, subprocess, sys
decrypt = "from mpidl.storage.sealed import record_input; record_input((), 'data')"
{}
value = "secret".upper()
with open(os.environ["TORCHELASTIC_ERROR_FILE"], "w") as file:
    file.write(value)
raise KeyError(value)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "read",
    ["exec(decrypt)", "subprocess.run([sys.executable, '-c', decrypt])"],
    ids=["rank", "worker"],
)
def test_no_record_quotes_an_error_after_decryption(read: str) -> None:
    Path("train.py").write_text(QUOTES_A_SAMPLE.format(read))
    job = finish(start(1, "mpidl", "launch", "--run-dir=run", "--job-notes=notes", "train.py"))
    assert job.status == 1 and "SECRET" in job.err
    assert not [p for p in Path().rglob("*") if p.is_file() and b"SECRET" in p.read_bytes()]
    assert has_line(Path("notes.ending").read_text(), "KeyError", "train.py", "line 8")


@pytest.mark.ci
def test_a_finished_run_is_reported_as_complete(capfd: pytest.CaptureFixture[str]) -> None:
    Path("train.py").write_text("from mpidl.launch import note_resume\nnote_resume(48)\n")
    assert main(["launch", "train.py"]) == 0
    assert has_line(capfd.readouterr().err, "step 48", "complete")


@pytest.mark.slow
def test_mpi_belongs_to_the_script() -> None:
    code = "import h5py\nfrom mpi4py import MPI\nassert MPI.COMM_WORLD.allreduce(1) == 2\n"
    Path("train.py").write_text(code)
    job = finish(start(2, "mpidl", "launch", "train.py"))
    assert job.status == 0, job.err


HANDLES = """
import os, signal, sys, time
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
stop = []
signal.signal(signal.SIGTERM, lambda *_: stop.append(1))
os.kill(os.getppid(), signal.SIGTERM)  # a batch system signals mpirun too
open("ready" + os.environ["RANK"], "w").close()
while not stop:
    time.sleep(0.01)
time.sleep(3 * (os.environ["RANK"] == "0"))  # longer than mpirun would wait
open("saved" + os.environ["RANK"], "w").close()
sys.exit(75)
"""


@pytest.mark.slow
def test_ranks_have_time_to_save_after_a_signal() -> None:
    Path("train.py").write_text(HANDLES)
    command = ["mpidl", "launch", "--nproc-per-node=2", "--max-restarts=1", "train.py"]
    with subprocess.Popen(command, env=environment()) as process:
        wait_until(lambda: len(list(Path().glob("ready*"))) == 2, process.poll)
        process.send_signal(signal.SIGUSR1)  # has no handler, and is ignored
        process.terminate()
        try:
            assert process.wait(LIMIT) == 75
        finally:
            process.terminate()  # a second signal ends the ranks
    assert len(list(Path().glob("saved*"))) == 2


@pytest.mark.ci
def test_every_option_of_torchrun_is_accepted_or_replaced() -> None:
    run = pytest.importorskip("torch.distributed.run")
    for action in run.get_args_parser()._actions:
        for option in set(action.option_strings) - {"-h", "--help"}:
            words = ["launch", option, *["1"] * (action.nargs != 0), "train.py", option]
            try:
                _, command = parse(words)
            except ConfigError as error:
                assert error.remedy and error.option == option.replace("_", "-")
            else:
                assert (command.script, command.passed) == ("train.py", (option,))


@pytest.mark.parametrize("command", ["launch", "submit"])
def test_overwrite_needs_a_pattern(command: str) -> None:
    Path("train.py").touch()
    with raises(ConfigError, option="--overwrite"):
        parse([command, "--overwrite", "train.py"])[1].run()


@pytest.mark.ci
def test_bad_options_are_rejected(capfd: pytest.CaptureFixture[str]) -> None:
    Path("train.py").touch()
    for words, option in (
        (["--restart-args", "'open", "train.py"], "--restart-args"),
        (["--restart-args", "{checkpoint}", "train.py"], "--restart-args"),
        (["tarin.py"], ""),
    ):
        with raises(ConfigError, option=option):
            parse(["launch", *words])[1].run()
    Path("model").mkdir()
    Path("model/config.json").write_text("{}")
    assert main(["launch", "--run-dir=model", "train.py"]) == 1
    assert (
        Path("model/config.json").read_text() == "{}" and "new directory" in capfd.readouterr().err
    )
