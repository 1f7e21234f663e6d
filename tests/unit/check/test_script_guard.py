"""The mirror of a script's directory, and the guard that confines a trial's writes."""

import os
import subprocess
import sys
from importlib.util import find_spec
from itertools import product

import msgspec
import pytest

from mpidl.base.environment import TRIAL
from mpidl.check.script import mirror
from mpidl.check.script.jobs import (
    JobRecords,
    ScriptCommand,
    ScriptTrial,
    find_caches,
    providing_caches,
)
from mpidl.check.script.records import TrialPlan, read_new_records

ENTER = "from mpidl.check.script.startup import enter_trial; enter_trial()"
# Each runs in a child process, with `p` as a file and `d` as its directory.
CHANGES = [
    "open(p, 'w').write('new')",
    "open(p, 'a').write('new')",
    "os.write(os.open(p, os.O_RDWR), b'new')",
    "os.remove(p)",
    "os.rename(p, p + '.old')",
    "open('mine', 'w').close(); os.replace('mine', p)",
    "os.truncate(p, 0)",
    "os.chmod(p, 0o600)",
    "os.makedirs(d + '/a/b', exist_ok=True)",
    "os.link(p, 'hard'); open('hard', 'w').write('new')",
    "os.remove(os.path.basename(p), dir_fd=os.open(d, os.O_RDONLY))",
    "shutil.rmtree(d)",
    "shutil.copy('train.py', p)",
    "h5py.File(p, 'w').close()",
    *["safetensors.numpy.save_file({}, p)"] * bool(find_spec("safetensors")),
]
DRIVER = f"""
import os, shutil, sys
{ENTER}
import h5py
if {bool(find_spec("safetensors"))}: import safetensors.numpy
for number, change in enumerate({CHANGES}):
    if not os.fork():
        d = sys.argv[1].format(number)
        p = d + "/last.pt"
        os.makedirs(d, exist_ok=True)
        assert open(p).read() == "real"
        exec(change)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Create a project whose files are all too large to copy, and whose folders are linked."""
    for number in range(len(CHANGES)):
        for parent in "home/project/out", "home/other":
            (folder := tmp_path / parent / str(number)).mkdir(parents=True)
            (folder / "last.pt").write_text("real")
    (tmp_path / "home/project/train.py").write_text("pass")
    monkeypatch.setattr(mirror, "MAX_COPY", 0)
    monkeypatch.setattr(mirror, "MAX_FOLDER", 3)
    monkeypatch.setattr(mirror, "PARENTS", 1)
    return tmp_path / "home/project"


def contents(folder):
    return {p: (p.is_file() and p.read_bytes(), p.stat().st_mode) for p in folder.rglob("*")}


@pytest.mark.ci("out/{}", "{home}/other/{}")
@pytest.mark.slow
@pytest.mark.parametrize("folder", ["out/{}", "../other/{}", "{home}/other/{}"])
def test_no_write_reaches_the_files_of_the_user(tmp_path, project, folder, monkeypatch):
    monkeypatch.delenv("COVERAGE_PROCESS_START", raising=False)  # its data file would be blocked
    before, root = contents(project.parent), tmp_path / "mirror"
    work = mirror.build_mirror(project, root)
    (records := tmp_path / "records").mkdir()
    (temporary := tmp_path / "tmp").mkdir()
    plan = TrialPlan(str(root), str(records), [str(temporary)], 1)
    done = subprocess.run(
        [sys.executable, "-c", DRIVER, folder.replace("{home}", str(project.parent))],
        cwd=work,
        env=os.environ | {TRIAL.name: msgspec.json.encode(plan).decode()},
        capture_output=True,
        text=True,
    )
    is_outside = "home" in folder
    # The descriptor of a linked directory refers to the user's own.
    stopped = [int(is_outside or "dir_fd" in change) for change in CHANGES]
    assert (list(map(int, done.stdout.split())), done.stderr) == (stopped, "")
    blocked = [event for event in read_new_records(records, {}) if event.action == "blocked"]
    assert len(blocked) == sum(stopped)
    assert contents(project.parent) == before


@pytest.mark.ci
@pytest.mark.parametrize("has_variable", [False, True])
def test_a_new_account_may_create_the_parents_of_a_cache(tmp_path, monkeypatch, has_variable):
    settings = tmp_path / ("settings" if has_variable else ".config")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(settings) if has_variable else "")
    (records := tmp_path / "records").mkdir()
    plan = TrialPlan(str(tmp_path / "mirror"), str(records), find_caches(), 1)
    source = f"{ENTER}\nimport os, sys\nfor name in sys.argv[1:]: os.makedirs(name)"
    with providing_caches():
        done = subprocess.run(
            [sys.executable, "-c", source, settings / "matplotlib/fonts", settings / "other"],
            env=os.environ | {TRIAL.name: msgspec.json.encode(plan).decode()},
        )
    assert done.returncode == 1 and list(settings.iterdir()) == [settings / "matplotlib"]
    assert set(tmp_path.iterdir()) == {records, settings}


@pytest.mark.ci
def test_the_kernel_blocks_other_programs_and_native_code(tmp_path, project):
    probe = "from mpidl.base.files.confinement import confine_writes as c; exit(c([]))"
    if not subprocess.run([sys.executable, "-c", probe]).returncode:
        pytest.skip("the kernel has no Landlock")
    before, root = contents(project), tmp_path / "mirror"
    work = mirror.build_mirror(project, root)
    plan = TrialPlan(str(root), str(root), [str(root)], 1)
    shell = f"echo new > train.py; rm {project}/train.py; echo new > mine"
    subprocess.run(
        [sys.executable, "-c", f"{ENTER}; import os; os.system({shell!r})"],
        cwd=work,
        env=os.environ | {TRIAL.name: msgspec.json.encode(plan).decode()},
    )
    assert contents(project) == before and (work / "mine").read_text() == "new\n"


def test_checkpoints_of_a_family_are_hidden_only_in_the_mirror(tmp_path, project):
    names = ["ckpt-7/model.pt", "ckpt-12/model.pt", "out/0/e1.pt", "out/0/e20.pt", "out/0/best.pt"]
    for name in [*names, "out/step-00000004.h5", ".mpidl.lock", "mlflow.db"]:
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).touch()
    before, root = contents(project), tmp_path / "mirror"
    work = mirror.build_mirror(project, root)
    mirror.hide_files(root, work, map(mirror.name_family, names[:3]), keep=[names[0], names[2]])
    assert [name for name in names if (work / name).exists()] == names[::2]
    assert not [*work.glob("out/step-*"), *work.glob(".mpidl*"), *work.glob("*.db")]
    assert contents(project) == before


@pytest.mark.parametrize("name", ["HF_HOME", "TORCH_HOME", "XDG_CACHE_HOME", "MPLCONFIGDIR"])
def test_a_cache_variable_does_not_expose_a_general_directory(tmp_path, monkeypatch, name):
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.setenv(name, str(scratch))
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "models"))
    assert str(tmp_path / "models") in find_caches()
    assert not any(map((scratch / "runs/last.pt").is_relative_to, find_caches()))


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [((), "step_6/rank1.pkl"), (("step_*",), "step_6"), (("*/model.pt",), "step_6/model.pt")],
)
def test_restart_gets_the_newest_match_of_the_patterns(patterns, expected, tmp_path, monkeypatch):
    (tmp_path / "a [b]").mkdir()
    monkeypatch.chdir(tmp_path / "a [b]")
    command = ScriptCommand(("train.py",), 1, 9, patterns, "--resume {checkpoint}")
    trial, earlier = ScriptTrial(command, tmp_path / "trial", tmp_path / "a [b]", []), JobRecords()
    for time, (step, name) in enumerate(product((3, 6), ("model.pt", "rank1.pkl")), 1):
        path = trial._work / f"step_{step}" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text("state")
        os.utime(path, (time, time))
        earlier.checkpoints.setdefault(step, []).append(f"step_{step}/{name}")
    monkeypatch.setattr(trial, "run", lambda *_, extra, random: JobRecords())
    assert trial.restart(earlier, "restarting", 1, 1).restart_args == f"--resume {expected}"


@pytest.mark.parametrize("is_confined", [False, True])
def test_only_the_first_process_is_confined_and_a_failure_is_recorded(tmp_path, is_confined):
    plan = TrialPlan(str(tmp_path), str(tmp_path), [str(tmp_path)], 1)
    enter = (
        "from mpidl.check.script import startup; "
        f"startup.confine_writes = lambda places: print('called') or {is_confined}; "
        "startup.enter_trial()"
    )
    child = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {enter!r}], check=True)"
    output = subprocess.check_output(
        [sys.executable, "-c", f"{enter}; {child}"],
        env=os.environ | {TRIAL.name: msgspec.json.encode(plan).decode()},
    )
    assert output.split() == [b"called"]
    actions = [event.action for event in read_new_records(tmp_path, {})]
    assert actions == ([] if is_confined else ["unconfined"])
