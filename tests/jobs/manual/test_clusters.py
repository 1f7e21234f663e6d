"""docs/reference/clusters.md, with a mock SLURM."""

from __future__ import annotations

import site
import sys
import tomllib
import venv

import pytest

from mpidl.cluster.sizing import read_sweep
from tests.jobs.helpers import epochs_done
from tests.jobs.manual import inputs
from tests.jobs.manual.clone import make_clone, shrink
from tests.jobs.manual.pages import checks
from tests.jobs.manual.slurm import IDENTICAL_NODES

PAGE = "docs/reference/clusters.md"
SCRIPT = "import sys; print('arguments:', sys.argv[1:])"


@pytest.mark.usefixtures("plants")
@checks("docs/guide/jobs.md", commands="doctor --cluster", listed="COMPLETED")
@checks(PAGE, script="#SBATCH")
def test_examine_submit_and_list(terminal, slurm, commands, script, listed):
    terminal.customize_python(IDENTICAL_NODES)
    output = terminal.run(commands)
    assert "123 GFLOP/s" in output
    profile = tomllib.loads((terminal.home / ".config/mpidl/cluster.toml").read_text())
    assert "batch" in profile["partitions"]
    probe, training = slurm.jobs
    assert (probe["options"]["nodes"], training["options"]["nodes"]) == ("2", "4")
    assert training["id"] in output
    slurm.wait(training)
    options = "--nodes 4 --time 8:00:00 --dry-run"
    terminal.assert_shown(script, terminal.run(f"mpidl submit run.toml {options}"))
    terminal.assert_shown(listed, terminal.run("mpidl jobs"))


@pytest.mark.slow
@checks(PAGE, commands="--dry-run", tasks="[[task]]")
@checks("docs/guide/jobs.md", grid="lr = [")
def test_submit_options(terminal, slurm, commands, grid, tasks):
    inputs.prepare_run(terminal)
    terminal.save("sweep.toml", grid)
    terminal.save("train.py", SCRIPT)
    slurm.hold()
    # The lines are alternatives: mpidl rejects a second pending job for the same run
    submitted = []
    for line in terminal.text(commands).splitlines():
        before = len(slurm.jobs)
        output = terminal.run(line)
        submitted.append(slurm.jobs[before:])
        assert ("#SBATCH" in output) == ("--dry-run" in line)
        slurm.close()
    (timed,), dry, (array,), chain, (script,) = submitted
    assert (timed["options"]["nodes"], timed["options"]["time"]) == ("4", "08:00:00")
    assert dry == [] and array["options"]["array"] == "0-5"
    waits_for = [job["options"].get("dependency") for job in chain]
    assert waits_for == [None, *(f"afterany:{job['id']}" for job in chain[:4])]
    assert "['--epochs', '5']" in slurm.release(script)
    slurm.release(array, task="5")
    assert terminal.read_json("runs/mine/task-5/config.json")["optim"]["lr"] == 0.2
    assert len(read_sweep(tomllib.loads(terminal.text(tasks)), "sweep.toml")) == 2


@checks(PAGE, shown="mpidl: error")
def test_error_stands_out_in_the_log(terminal, shown):
    terminal.assert_shown(shown, terminal.run("mpirun -n 2 mpidl train run.toml", status=1))


def submit_batch_scripts(terminal, slurm, commands):
    """Run the page's sbatch commands, and return their jobs, which are still pending."""
    make_clone(terminal)
    inputs.prepare_run(terminal)
    (terminal.folder / "run.toml").rename(terminal.folder / "my-run.toml")
    slurm.hold()
    terminal.run(commands)
    return slurm.jobs


@pytest.mark.slow
@checks(PAGE, commands="train.sbatch")
def test_batch_script(terminal, slurm, commands):
    _, _, gpus, array = submit_batch_scripts(terminal, slurm, commands)
    assert gpus["options"]["gpus-per-node"] == gpus["options"]["ntasks-per-node"]
    slurm.release(array, task="3")
    assert terminal.read_json("runs/mine/task-3/config.json")["train"]["seed"] == 3


@pytest.mark.slow
@checks(PAGE, commands="train.sbatch")
def test_batch_script_defaults_and_nodes(terminal, slurm, commands):
    sample, custom, _, _ = submit_batch_scripts(terminal, slurm, commands)
    terminal.run("make data")
    shrink(terminal, "fashion-mnist/cnn.toml", epochs=1)
    assert "runs/fashion-cnn" in slurm.release(sample)
    assert "4 rank" in slurm.release(custom)


@pytest.mark.slow
@checks(PAGE, commands="stage-env")
def test_staged_environment(terminal, commands):
    """The environment that is packed is a small one that refers to this one's packages."""
    inputs.prepare_run(terminal)
    small, node_disk = terminal.base / "environment", terminal.base / "disk"
    node_disk.mkdir()
    venv.create(small, symlinks=True)
    packages = next(small.glob("lib/*/site-packages"))
    (packages / "outer.pth").write_text(
        f"import site; site.addsitedir({site.getsitepackages()[0]!r})"
    )
    (small / "bin/mpidl").write_text(
        f"#!{small}/bin/python\nfrom mpidl.cli.main import main\nraise SystemExit(main())\n"
    )
    (small / "bin/mpidl").chmod(0o755)
    terminal.env["TMPDIR"] = str(node_disk)
    terminal.env["LD_LIBRARY_PATH"] = f"{sys.prefix}/lib"  # the MPI library of the outer one
    terminal.run(f"source {small}/bin/activate")
    assert epochs_done(terminal.run(commands)) == 2
    assert terminal.run("command -v mpidl").startswith(str(node_disk))
