"""The page on saving, loading and differentiating a hand-built model."""

import re
import shutil
import sys
import textwrap
from pathlib import Path

import pytest

from tests.jobs.manual.pages import checks, find_block, shows
from tests.paths import ROOT

CHECK = """
assert abs(pressure - pascal[:2]).max() < 100
assert abs(jacobian[:, 0, [-1, 0]] - [50, -50]).max() < 8
assert np.allclose(gradient, np.einsum("no,noi->ni", 2 * (pressure - 1e5), jacobian), atol=1)
assert network.parameters.gradients.any()
"""


@pytest.mark.slow
@checks(
    "docs/reference/surrogates.md",
    load="load_model(",
    named="by_name=True",
    unroll="reversed(passes)",
    commands="mpidl predict",
)
@shows("docs/reference/simulations.md", "52 Pa/K")
@checks("docs/reference/simulations.md", save="Conv1D", slopes="slopes =")
def test_the_page(terminal, save, slopes, load, named, unroll, commands):
    pytest.importorskip("onnx")
    program = "\n".join(map(terminal.text, (save, slopes, load, named, unroll, CHECK)))
    (terminal.folder / "page.py").write_text(program)
    terminal.run("python page.py")
    assert float(re.search(r"rmse ([\d.]+)", terminal.run_pooled(commands))[1]) < 30


EQUAL_TO_WHOLE_GRID = """
import numpy as np, mpidl
kelvin = np.resize([305.0, 300, 290, 295, 310, 300, 280], (1, 16))
expected = mpidl.load_model("pressure.h5")(kelvin)[0, 1:5]
np.testing.assert_allclose(np.loadtxt("printed.txt"), expected, rtol=0, atol=0.05)
"""


@pytest.mark.slow
@pytest.mark.needs("onnxruntime")
@checks("docs/reference/surrogates.md", export="--grid 6", source="int main", build="cc solver.c")
def test_the_c_program(terminal, export, source, build):
    prefix = Path(sys.prefix, "onnxruntime")
    if not prefix.exists():
        pytest.skip("needs scripts/setup.sh onnxruntime")
    terminal.python(find_block("docs/reference/simulations.md", "Conv1D"))
    terminal.run(export)
    terminal.save("solver.c", source)
    variables = f"export CONDA_PREFIX={prefix} ORT_DISABLE_TELEMETRY=1"
    terminal.run(f"{variables}\n{terminal.text(build).strip()} > printed.txt")
    terminal.python(EQUAL_TO_WHOLE_GRID)


@pytest.mark.slow
@pytest.mark.needs("compilers")
@shows("docs/guide/inference.md", "Newton iterations")
@checks("docs/guide/inference.md", build="-DSURROGATE", call="call net_jacobian")
def test_the_round_trip_of_a_fortran_solver(terminal, build, call):
    pytest.importorskip("xarray")
    if not (shutil.which("mpif90") and shutil.which("gfortran")):
        pytest.skip("needs scripts/setup.sh compilers")
    shutil.copytree(ROOT / "examples/radiation", terminal.folder, dirs_exist_ok=True)
    assert terminal.text(build) in (terminal.folder / "round_trip.sh").read_text()
    source = (terminal.folder / "solver.F90").read_text()
    assert textwrap.indent(terminal.text(call), "    ") in source
    output = terminal.run("bash round_trip.sh")
    *_, exact, learned = re.findall(r"temperature ([\d.]+) K, at most (\d+)", output)
    assert abs(float(learned[0]) - float(exact[0])) < 0.05
    assert int(learned[1]) <= int(exact[1]) + 1  # a wrong tangent would converge only linearly


@checks("README.md", commands="-DSURROGATE")
def test_the_readme_has_the_commands_of_the_round_trip(terminal, commands):
    script = iter((ROOT / "examples/radiation/round_trip.sh").read_text().splitlines())
    assert all(line in script for line in terminal.text(commands).splitlines())  # in this order
