"""The route for mpi4py programs, in a copy of examples/toolkit, with PyTorch blocked."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest

from tests.jobs.manual.pages import checks, find_block, shows
from tests.paths import ROOT
from tests.support.cluster.slurm import local_slurm, pass_time_limit, reach_time_limit
from tests.support.data.simulations import read_dataset

PAGE = "docs/guide/mpi4py.md"
RECIPES = "docs/reference/simulations.md"
EXAMPLES = ROOT / "examples/toolkit"
# The first job stays in its 50th step until SLURM announces the time limit.
PAUSE = """step += 1
            import os, pathlib, time
            stops = fleet.stopping.stops
            while step == 50 and not (os.getenv("SLURM_RESTART_COUNT") or stops.requested):
                pathlib.Path("paused").touch()
                time.sleep(0.1)"""


@pytest.fixture
def slurm_conf(tmp_path_factory):
    with local_slurm(tmp_path_factory.mktemp("slurm"), port=26817) as conf:
        yield conf


def copy_examples(terminal):
    shutil.copytree(EXAMPLES, terminal.folder, dirs_exist_ok=True)
    (terminal.folder / "torch.py").write_text("raise SystemExit('PyTorch was imported')")


def read_losses(output):
    return [float(loss) for loss in re.findall(r"^epoch \d+: loss (\S+)", output, re.M)]


@checks(
    "docs/reference/fleet.md",
    commands="python snake.py",
    write="ShardWriter(",
    train="sample_dropout",
)
def test_the_programs(terminal, commands, write, train):
    copy_examples(terminal)
    output = terminal.run(commands)
    assert "1088 samples in 2 shards" in output and output.count("1 passed") == 2
    assert read_losses(output)[-1] < 1e-3
    assert float(re.search(r"largest error ([\d.]+)", output)[1]) < 0.03
    assert abs(float(re.search(r"diffusivity ([\d.]+)", output)[1]) - 0.37) < 0.01
    check = "assert np.mean((prediction - batch['y']) ** 2) < 0.05 and spread.all()"
    (terminal.folder / "page.py").write_text("\n".join(map(terminal.text, (write, train, check))))
    terminal.run("mpirun -n 3 python page.py")


@pytest.mark.slow
@pytest.mark.slurm
@checks(PAGE, submit="sbatch train.sbatch")
def test_the_batch_script_resumes_after_the_time_limit(terminal, submit, slurm_conf):
    copy_examples(terminal)
    terminal.env["SLURM_CONF"] = str(slurm_conf)
    program = terminal.folder / "train.py"
    original = program.read_text()
    program.write_text(original.replace("step += 1", PAUSE))
    job = terminal.run(submit).split()[-1]
    ended = pass_time_limit(terminal, job)
    output = (terminal.folder / f"heat-{job}.out").read_text()
    assert ended["JobState"] == "COMPLETED", output
    resumed = read_losses(output)
    program.write_text(original)
    assert resumed == read_losses(terminal.run("rm -r runs; mpirun -n 2 python train.py"))


@pytest.mark.slow
@shows(PAGE, "1,600 samples")
@shows(RECIPES, "55 predictions", "velocity: float64")
@checks(PAGE, commits="saved = writer.resume()")
@checks(
    RECIPES,
    restart="reader.locate(",
    parts="writer.describe(",
    forecast="mpidl index data/plume",
)
def test_the_guide_for_simulations(terminal, commits, restart, parts, forecast):
    copy_examples(terminal)
    assert "mpidl:" not in terminal.python(commits, parts, restart, ranks=2)
    terminal.run_pooled("mpidl look data/trials\nmpidl look data/flow")
    assert "mpidl:" not in terminal.python(commits, parts, restart, ranks=3)
    assert read_dataset(terminal.folder / "data/trials")[1].samples == 1600
    flow = read_dataset(terminal.folder / "data/flow")[0]["velocity"]
    np.testing.assert_array_equal(flow[:5], flow[5:])
    drift = read_dataset(terminal.folder / "data/drift")[0]["u"]
    np.testing.assert_array_equal(drift, [np.roll(drift[0], n, axis=1) for n in range(6)])
    assert "the model beats the best baseline" in terminal.run(forecast)


def simulate_across_the_limit(terminal, submit, slurm_conf):
    """Interrupt plume.py within a run, compare it with one process, and return the job's output."""
    copy_examples(terminal)
    terminal.env["SLURM_CONF"] = str(slurm_conf)
    terminal.run("python plume.py; mv data/plume data/alone")
    program = terminal.folder / "plume.py"
    line = "run, time = divmod"
    pause = PAUSE.replace("step += 1", "pass")
    program.write_text(program.read_text().replace(line, f"{pause}\n            {line}"))
    ended = pass_time_limit(terminal, re.search(r"job (\d+)", terminal.run(submit))[1])
    output = Path(ended["StdOut"]).read_text()
    assert ended["JobState"] == "COMPLETED" and "of which 51 are from earlier" in output, output
    np.testing.assert_equal(
        *(read_dataset(terminal.folder / f"data/{n}")[0] for n in ("alone", "plume"))
    )
    return output


@pytest.mark.slurm
@checks(RECIPES, submit="sbatch plume.sbatch")
def test_a_batch_script_simulates_and_trains(terminal, submit, slurm_conf):
    assert "done after 4 epoch" in simulate_across_the_limit(terminal, submit, slurm_conf)


@pytest.mark.slow
@shows(PAGE, "submitted:")
@pytest.mark.slurm
@checks(PAGE, submit="mpidl submit plume.py")
def test_a_submitted_simulation_continues(terminal, submit, slurm_conf):
    output = simulate_across_the_limit(terminal, submit, slurm_conf)
    assert "without a PyTorch optimizer step" not in output


@pytest.mark.slow
@pytest.mark.timeout(900)
@shows(RECIPES, "then viscosity", "calibrated viscosity 0")
@pytest.mark.slurm
@checks(RECIPES, array="--array 0-3", train="mpidl init data/sweep", calibrate="import draw_waves")
def test_a_sweep_calibrates_a_parameter(terminal, array, train, calibrate, slurm_conf):
    copy_examples(terminal)
    terminal.env["SLURM_CONF"] = str(slurm_conf)
    terminal.run(array)
    terminal.run(train)
    assert float(terminal.python(calibrate).split()[-1]) == pytest.approx(0.17, abs=0.01)


def test_the_programs_import_only_public_names():
    public = tomllib.loads((ROOT / "tests/interface/public.toml").read_text())["documented"]
    for path in EXAMPLES.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and node.module.startswith("mpidl"):
                assert {alias.name for alias in node.names} <= set(public[node.module].split())


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_the_programs_pass_a_type_checker(checker, tmp_path):
    shutil.copytree(EXAMPLES, tmp_path, dirs_exist_ok=True)
    shutil.copy(ROOT / "examples/minimal/train.py", tmp_path / "minimal.py")
    for name, excerpt in {"loop": "iterate_steps(10)", "in_situ": "def learn("}.items():
        block = find_block("docs/reference/fleet.md", excerpt)
        (tmp_path / f"{name}.py").write_text(block.text)
    options = ["--pythonpath", sys.executable] if checker == "pyright" else []
    command = [sys.executable, "-m", checker, *options, *tmp_path.glob("*.py")]
    # mypy uses the strict settings and the cache of the project.
    folder = ROOT if checker == "mypy" else tmp_path
    subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)


# The second member trains for longer. In two jobs, it pauses until SLURM announces the time limit.
UNEQUAL = """
import os, pathlib, signal, time

class Pause:
    def on_epoch_end(self, run):
        if member and os.getenv("SLURM_JOB_ID") and int(os.getenv("SLURM_RESTART_COUNT", 0)) < 2:
            while not signal.getsignal(signal.SIGUSR1).__self__.stop_requested:
                if os.path.exists("finished-0"):
                    os.rename("finished-0", "paused")
                time.sleep(0.1)

run = mpidl.fit("""


@pytest.mark.slow
@pytest.mark.slurm
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "submit", ["sbatch train.sbatch", "mpidl submit --ranks-per-node 2 --time 10"]
)
def test_an_unequal_ensemble_crosses_two_time_limits(terminal, slurm_conf, submit):
    copy_examples(terminal)
    terminal.run("python simulate.py")
    terminal.env["SLURM_CONF"] = str(slurm_conf)
    (terminal.folder / "torch.py").unlink()
    program = terminal.folder / "ensemble.py"
    program.write_text(
        program.read_text()
        .replace("run = mpidl.fit(", UNEQUAL)
        .replace("epochs=10,", "epochs=2 + 8 * member, callbacks=[Pause()],")
        .replace("parameters = ", "pathlib.Path(f'finished-{member}').touch()\nparameters = ")
        .replace(":.4f", ":.9f")
    )
    job = re.search(r"job (\d+)", terminal.run(f"{submit} ensemble.py"))[1]
    # The deadline comes up to 110 s after the warning, which must precede the limit by 120 s.
    reach_time_limit(terminal, job, minutes=3)
    (terminal.folder / "paused").unlink()
    ended = pass_time_limit(terminal, job, minutes=3)
    output = Path(ended["StdOut"]).read_text()
    assert (ended["JobState"], ended["Restarts"]) == ("COMPLETED", "2"), output
    assert not re.search(r"mpidl: error|rank 0 on \S+ is behind", output), output  # it has finished
    whole = terminal.run("rm -r runs; mpirun -n 2 python ensemble.py")
    assert re.search("largest error.*", whole)[0] in output
