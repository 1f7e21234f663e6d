"""docs/guide/model.md, and the other commands on its job."""

import json
import shutil
from importlib.util import find_spec

import numpy as np
import pytest

from tests.jobs.helpers import mpidl
from tests.jobs.manual.clone import shrink
from tests.jobs.manual.pages import checks, find_block, shows
from tests.paths import ROOT
from tests.support.manual.custom_training import FILES, PAGE

pytestmark = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
USED = """
import numpy as np
np.testing.assert_array_equal(outputs["charge"][5], charge)
np.testing.assert_allclose([part.sum() for part in outputs["charge"]], outputs["total"], 1e-5)
# A dataset object is read with the seeds of a test set, so its noise differs from the validation's
np.testing.assert_allclose(metrics["mae"], min(run.metrics["mae"]), atol=0.005)
assert metrics["mae"] < 0.5 and type(module).__name__ == "Job"
"""


@pytest.fixture
def example(terminal, monkeypatch):
    for name, excerpt in FILES.items():
        terminal.save(name, find_block(PAGE, excerpt))
    monkeypatch.chdir(terminal.folder)


@pytest.mark.slow
@shows(PAGE, "validation mae")
@pytest.mark.usefixtures("example")
@checks(PAGE, data="class Tracks", job="class Job", commands="2 mpidl evaluate")
@checks("docs/reference/custom-steps.md", python="mpidl.load")
def test_first_job(terminal, data, job, commands, python):
    terminal.save("data.py", data)
    terminal.save("job.py", job)
    output = terminal.run_pooled(commands)
    assert output.count("passed") == 6
    terminal.python(python, USED)
    report = (terminal.folder / "runs/tracks/report.html").read_text()
    assert 'aria-label="mae"' in report and "data.py:Tracks" in report


@pytest.mark.slow
@pytest.mark.usefixtures("example")
@checks("docs/reference/custom-steps.md", failure="FAILED")
def test_mean_over_hits_fails_the_check(terminal, failure):
    path = terminal.folder / "job.py"
    path.write_text(path.read_text().replace("((error**2).sum(), hits)", "(error**2).mean()"))
    job = mpidl(2, "check", "run.toml")
    assert job.status == 1
    terminal.assert_shown(failure, job.out)


@pytest.mark.slow
@checks("docs/reference/custom-steps.md", commands="examples/pinn")
def test_examples(terminal, commands):
    for name in ("potential", "diffusion", "pinn"):
        shutil.copytree(ROOT / "examples" / name, terminal.folder / "examples" / name)
        shrink(terminal, f"{name}/run.toml", epochs=1)
        with (terminal.folder / "examples" / name / "run.toml").open("a") as file:
            file.write("max_steps = 6\n")
    terminal.run_pooled(terminal.text(commands).replace(" 16 ", " 2 "))
    for name in ("potential", "diffusion", "pinn"):
        lines = (terminal.folder / "runs" / name / "metrics.jsonl").read_text().splitlines()
        assert np.isfinite(json.loads(lines[-1])["loss"])
    assert np.load(terminal.folder / "images.npz")["image"].shape == (2, 1, 16, 16)
