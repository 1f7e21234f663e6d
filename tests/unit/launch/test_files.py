"""A script's own checkpoints: whose they are, which one a restart gets, and safe saves."""

import errno
import glob
import multiprocessing
import os
import shlex
import signal
import struct
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest

from mpidl.cli.main import main
from mpidl.comm.signals import StopRequest
from mpidl.launch.checkpoints import choose_newest
from mpidl.launch.files.patterns import CheckpointPattern
from mpidl.launch.files.record import RunFiles
from mpidl.launch.files.saving import replace_safely
from mpidl.report.verification import read_verification
from tests.jobs.helpers import LIMIT, environment, require, wait_until

# Makes a folder for each run, as Lightning does, and runs HOOK before each epoch.
SCRIPT = """
import argparse, os, time
from pathlib import Path
parser = argparse.ArgumentParser()
for name, default in dict(seed="a", epochs=2, resume="", out="").items():
    parser.add_argument(f"--{name}", default=default, type=type(default))
args = parser.parse_args()
folder = Path(args.out or f"logs/version_{len(list(Path().glob('logs/*')))}")
folder.mkdir(parents=True, exist_ok=True)
state = Path(args.resume).read_text() if args.resume else ""
while len(state) < args.epochs:
    exec(os.environ.get("HOOK", ""))
    state += args.seed
    (folder / "partial").write_text(state)
    (folder / "partial").rename(folder / "last.ckpt")
print(state)
"""
OPTIONS = ["--checkpoints=logs/*/last.ckpt", "--restart-args=--resume {checkpoint}"]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)


@pytest.fixture
def launch(capfd):
    def run(line, status=0):
        actual = main(["launch", *OPTIONS, *shlex.split(line)])
        out, err = capfd.readouterr()
        assert actual == status, err
        return err if status else out.strip()

    return run


@pytest.mark.slow
def test_each_experiment_continues_its_own_checkpoints(launch):
    assert launch("train.py --seed a") == "aa"
    assert "--resume" in launch("train.py --seed a --epochs 1", 1)
    for options in "", "--max-restarts 2":
        assert launch(f"{options} train.py --seed b", 1).count("--overwrite") == 1
    assert "--overwrite" in launch("--run-dir x train.py --seed x --out logs/version_0", 1)
    assert launch("--run-dir b train.py --seed b") == "bb"
    assert launch("train.py --seed a") == "aa"
    assert launch("--overwrite train.py --seed c") == "cc"
    assert launch("--resume train.py --seed b --epochs 3") == "bbb"
    assert launch("--resume train.py --seed d") == "bbb"
    Path("mine").write_text("m")
    assert launch("train.py --resume mine") == "ma"
    assert launch("--run-dir b train.py --seed b --resume=mine") == "mb"


@pytest.mark.ci("1")
@pytest.mark.slow
@pytest.mark.parametrize("epoch", [0, 1])
def test_a_restart_ignores_the_file_of_another_program(launch, monkeypatch, epoch):
    other = "os.system('mkdir logs/version_9; printf x >logs/version_9/last.ckpt')"
    is_due = f"len(state) == {epoch} and os.environ['TORCHELASTIC_RESTART_COUNT'] == '0'"
    monkeypatch.setenv("HOOK", f"if {is_due}: {other}; os.kill(os.getpid(), 9)")
    assert launch("--max-restarts 1 --run-dir run train.py") == "aa"
    assert len(RunFiles(Path("run")).refresh().loaded) == epoch
    assert "not verified" in read_verification(Path("run")).latest


@pytest.mark.slow
def test_the_pattern_serves_a_writer_that_is_not_seen(launch):
    code = (
        "import os, sys\nos.system('mkdir -p logs/a; echo >logs/a/last.ckpt')\nprint(sys.argv[2])"
    )
    Path("train.py").write_text(code)
    assert launch("--max-restarts 1 train.py").endswith("logs/a/last.ckpt")


@pytest.mark.slow
def test_simultaneous_jobs_need_only_different_folders(launch):
    hook = "while state and not Path('go').exists(): time.sleep(0.02)"
    command = ["mpidl", "launch", *OPTIONS, "train.py"]
    with subprocess.Popen(command, env=environment(HOOK=hook), stdout=subprocess.PIPE) as first:
        try:
            wait_until(Path("logs/version_0/last.ckpt").exists, first.poll)
            assert "locked" in launch("train.py --seed c --out logs/version_0", 1)
            assert "locked" in launch("train.py", 1)
            assert launch("train.py --seed b") == "bb"
            assert Path("logs/version_0/last.ckpt").read_text() == "a"
        finally:
            Path("go").touch()
        assert first.communicate(timeout=LIMIT)[0] == b"aa\n"


@pytest.mark.parametrize("text", ["*/*.pt", "**/*.pt", "a/**/c/*", "?/b/[cd]/x.pt", "a/*.pt"])
def test_a_pattern_matches_as_glob_does(tmp_path, text):
    paths = [tmp_path / f / n for f in ("", "a", "a/b/c", "a/c") for n in ("x.pt", ".y.pt", "z")]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    pattern = CheckpointPattern(f"{tmp_path}/{text}")
    expected = glob.glob(f"{tmp_path}/{text}", recursive=True)  # noqa: PTH207
    assert {pattern.find_checkpoint(str(path)) for path in paths} == {"", *expected}


def test_a_file_with_an_optimizer_is_preferred():
    torch = pytest.importorskip("torch")
    net = torch.nn.Linear(1, 1)
    state = torch.optim.AdamW(net.parameters()).state_dict()
    for name, value in {"full": (net.state_dict(), state), "net": net, "adam": state}.items():
        torch.save(value, name)
    assert choose_newest({"full": (1, 1), "net": (2, 1)}) == "full"
    assert choose_newest({"adam": (1, 1), "net": (2, 1)}) == "net"


@pytest.mark.parametrize("fault", ["", "error", "full disk", "hard link", "open"])
def test_a_save_replaces_only_a_plain_file_and_only_when_complete(fault):
    (path := Path("last.pt")).write_text("old")
    path.chmod(0o640)
    Path("link.pt").symlink_to(path)
    if fault == "hard link":
        os.link(path, "second")

    def write(name):
        Path(name).write_text("new")
        assert path.read_text() == "old" and len(list(Path().rglob("*.pt"))) == 2
        if fault:
            raise OSError(errno.ENOSPC if fault == "full disk" else errno.EIO, fault)

    with path.open("a" if fault == "open" else "r"):
        if fault == "error":
            with pytest.raises(OSError, match=fault):
                replace_safely("link.pt", write, str)
        else:
            assert replace_safely("link.pt", write, str) == (not fault)
    assert path.read_text() == ("old" if fault else "new") and path.stat().st_mode & 0o777 == 0o640
    assert Path("link.pt").is_symlink() and not list(Path().glob(".mpidl*"))


@pytest.mark.parametrize("reader", [None, 1234])
def test_a_safe_save_does_not_inherit_the_acl_of_its_folder(reader: int | None) -> None:
    def allow(path: Path, kind: str, user: int) -> None:
        entries = [(1, 7, -1), (2, 4, user), (4, 4, -1), (16, 4, -1), (32, 0, -1)]
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
        os.setxattr(path, f"system.posix_acl_{kind}", acl)

    def read_permissions() -> object:
        return path.stat().st_mode, {name: os.getxattr(path, name) for name in os.listxattr(path)}

    path = Path("model.pt")
    path.write_text("old")
    with suppress(OSError):  # without ACLs, only the mode is compared
        allow(Path(), "default", 65534)
        if reader:
            allow(path, "access", reader)
    before = read_permissions()
    assert replace_safely("model.pt", lambda name: Path(name).write_text("new"), str)
    assert path.read_text() == "new" and read_permissions() == before


KILLED = """
import os, sys, torch
class Kill:
    def __reduce__(self):
        os.kill(os.getpid(), 9)
net = torch.nn.Linear(1, 1)
adam, first = torch.optim.Adam(net.parameters()), 0
os.makedirs("logs/a", exist_ok=True)
if sys.argv[1:]:
    first, weights, state, _ = torch.load(sys.argv[2])
    net.load_state_dict(weights), adam.load_state_dict(state)
    print(first, *os.listdir("logs/a"))
for step, x in zip(range(first + 1, 9), torch.utils.data.DataLoader(torch.arange(20.0))):
    net(x).backward(), adam.step()
    if step % 4 == 0:
        fault = Kill() if step == 8 and not first else 0
        torch.save((step, net.state_dict(), adam.state_dict(), fault), "logs/a/last.ckpt")
"""


@pytest.mark.slow
def test_a_kill_during_a_save_repeats_only_the_steps_since_the_previous_one(launch):
    require("torch")
    Path("train.py").write_text(KILLED)
    assert launch("--max-restarts 1 --run-dir run train.py") == "4 last.ckpt"
    findings = read_verification(Path("run"))
    assert findings.repeated_steps == 4 and findings.warnings == [findings.samples]


OPEN_FILES = """
import io, os, pickle, shutil, torch
from pathlib import Path
class Unsavable:
    def __reduce__(self):
        assert torch.load("last.pt") == 2  # what a kill would leave
        raise ZeroDivisionError
torch.save(1, "last.pt")
with open("last.pt", "wb") as file:
    torch.save(2, file)
    file.write(b"end")
torch.save(2, plain := io.BytesIO())
assert Path("last.pt").read_bytes() == plain.getvalue() + b"end"
try:
    with Path("last.pt").open("wb") as file:
        torch.save(Unsavable(), file)
except ZeroDivisionError:
    assert torch.load("last.pt") == 2
for content in b"", b"short":
    torch.save(3, "other.pt")
    with open("other.pt", mode="wb") as file:
        file.write(content)
    assert Path("other.pt").read_bytes() == content
assert pickle.loads(pickle.dumps(open)) is open

shutil.disk_usage = lambda _, usage=shutil.disk_usage("."): usage._replace(free=0)
sgd = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
torch.save(4, "last.pt")
torch.save(5, open("last.pt", "wb"))
sgd.step()
torch.save(6, "last.pt")
"""


@pytest.mark.ci
def test_an_open_file_is_saved_safely_and_a_full_disk_stops_after_the_save(launch):
    torch = pytest.importorskip("torch")
    Path("train.py").write_text(OPEN_FILES)
    assert "MPIDL_SAFE_SAVE=off" in launch("train.py", 1)
    assert torch.load("last.pt") == 5


SLOW_SAVE = """
import os, time
if os.environ["RANK"] == "1":
    while not os.path.exists("begun"):
        time.sleep(0.02)
    {}
import torch
class Slow:
    def __reduce__(self):
        open("begun", "w").close()
        time.sleep(3)
        return int, (7,)
torch.save(Slow(), "last.pt")
time.sleep(600)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "status"), [("os.kill(os.getpid(), 9)", 137), ("1 / 0", 1)], ids=["kill", "error"]
)
def test_a_failure_lets_another_rank_finish_its_save(launch, fault, status):
    torch = pytest.importorskip("torch")
    Path("train.py").write_text(SLOW_SAVE.format(fault))
    assert "rank 1" in launch("--nproc 2 train.py", status)
    assert torch.load("last.pt", weights_only=False) == 7


# Each child saves all the time until it is killed. A pipe has the number of each completed save.
KILLS = """
import os, random, time, torch
torch.set_num_threads(1)
torch.save(torch.zeros(1 << 18), "last.pt")
for attempt in range(100):
    reader, writer = os.pipe()
    if not (child := os.fork()):
        values = torch.load("last.pt")
        while True:
            os.write(writer, b"%8d" % values[0])
            torch.save(values.add_(1), "last.pt")
    os.close(writer)
    with open(reader, "rb") as pipe:
        first = pipe.read(8)
        time.sleep(random.Random(attempt).random() / 20)
        os.kill(child, 9)
        assert os.waitpid(child, 0)[1] == 9
        completed = int((first + pipe.read())[-8:])
    assert torch.load("last.pt").unique().item() - completed in (0, 1)
"""


@pytest.mark.slow
def test_kills_at_random_moments_lose_no_completed_save(launch):
    require("torch")
    Path("train.py").write_text(KILLS)
    launch("train.py")


HANGS = """
import sys, time
from pathlib import Path
sys.modules["mpidl.launch.stalls"].FIRST = 0
sys.modules["mpidl.launch.observer"].POLL = 0.1
from mpidl.report.verification import read_verification
while "hangs" not in str(read_verification(Path("run")).lines):
    time.sleep(0.05)
"""


@pytest.mark.slow
def test_a_hang_is_shown_while_it_lasts(launch):
    Path("train.py").write_text(HANGS)
    launch("--run-dir run train.py")
    assert not read_verification(Path("run")).lines


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_can_be_terminated():
    with StopRequest.installed(), StopRequest.installed():
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[60])
        child.start()
        child.terminate()
        child.join()
    assert child.exitcode == -signal.SIGTERM
