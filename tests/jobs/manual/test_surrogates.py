"""The page on saving, loading and differentiating a hand-built model."""

import re
import shutil
import sys
import textwrap
from pathlib import Path

import pytest

from tests.jobs.manual.pages import checks, find_block, shows
from tests.paths import ROOT
from tests.support.requirements import needs_torch

EXPORT = "docs/reference/export.md"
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
    export="pressure.c",
)
@shows("docs/reference/simulations.md", "52 Pa/K")
@checks("docs/reference/simulations.md", save="Conv1D", slopes="slopes =")
def test_the_page(terminal, save, slopes, load, named, unroll, commands, export):
    pytest.importorskip("onnx")
    program = "\n".join(map(terminal.text, (save, slopes, load, named, unroll, CHECK)))
    (terminal.folder / "page.py").write_text(program)
    terminal.run("python page.py")
    assert float(re.search(r"rmse ([\d.]+)", terminal.run_pooled(commands))[1]) < 30
    assert "with a halo of 1" in terminal.run(export)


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
@shows("examples/radiation/README.md", "A new case")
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
    lines = re.findall(r"temperature ([\d.]+) K, at most (\d+).* (\d+) % exact", output)
    *_, exact, learned, hot_exact, hot = ([*map(float, line)] for line in lines)
    assert abs(learned[0] - exact[0]) < 0.05 and abs(hot[0] - hot_exact[0]) < 0.05
    assert learned[1] <= exact[1] + 1  # a wrong tangent would converge only linearly
    assert learned[2] < hot[2] < 50


@pytest.mark.slow
@pytest.mark.needs("compilers")
@shows("examples/subgrid/README.md", "New initial conditions")
@checks("docs/guide/inference.md", call="call net_predict_subdomain")
def test_a_closure_brings_a_coarse_run_closer_to_the_fine_run(terminal, call):
    pytest.importorskip("xarray")
    if not (shutil.which("mpif90") and shutil.which("gfortran")):
        pytest.skip("needs scripts/setup.sh compilers")
    shutil.copytree(ROOT / "examples/subgrid", terminal.folder, dirs_exist_ok=True)
    source = (terminal.folder / "solver.F90").read_text()
    assert textwrap.indent(terminal.text(call), "    ") in source
    errors = [*map(float, re.findall(r"([\d.]+) % from", terminal.run("bash round_trip.sh")))]
    assert len(errors) == 4 and errors[1] < 0.6 * errors[0] and errors[3] < 0.6 * errors[2]
    terminal.run('"$(dirname "$(command -v mpif90)")/mpirun" -n 4 ./closed_solver 32 7 four.bin')
    files = [(terminal.folder / name).read_bytes() for name in ("four.bin", "closure7.bin")]
    assert files[0] == files[1]


@pytest.mark.slow
@needs_torch
@pytest.mark.needs("compilers")
@shows("examples/tensor-basis/README.md", "rotated: error")
def test_a_tensor_basis_network_keeps_its_symmetry_in_fortran(terminal):
    commands = find_block("examples/tensor-basis/README.md", "mpidl export")
    shutil.copytree(ROOT / "examples/tensor-basis", terminal.folder, dirs_exist_ok=True)
    aligned, rotated = map(float, re.findall(r": error +([\d.]+) %", terminal.run(commands)))
    assert aligned < 1.5 and abs(rotated - aligned) <= 0.01


CALL_FROM_C = """
import ctypes, subprocess, numpy as np

def call(name, x, outputs):
    subprocess.run(f"cc -O2 -shared -fPIC {name}.c -o {name}.so -lm".split(), check=True)
    y, jacobian = np.zeros((len(x), outputs)), np.zeros((len(x), outputs, x.shape[1]))
    ctypes.CDLL(f"./{name}.so")[f"{name}_jacobian"](len(x), x.ctypes, y.ctypes, jacobian.ctypes)
    return y, jacobian
"""
HAS_THE_FORCES = """
data = np.load("forces.npz")
assert (call("energy", data["x"], 1)[1][:, 0] + data["force"]).std() < 0.05 * data["force"].std()
"""
HAS_THE_CODES = """
subprocess.run("mpidl export encoder.h5 encoder.c".split(), check=True)
mean, std = np.array([*scales.values()]).T
codes, _ = call("encoder", rows.numpy() * std + mean, 2)
np.testing.assert_allclose(codes, encoder(rows).detach(), atol=1e-4)
header = open("encoder.h").read()
assert "ENCODER_IN_TEMPERATURE" in header and "ENCODER_OUT_CODE_1" in header
"""


@pytest.mark.slow
@needs_torch
@checks(EXPORT, module="class Potential", commands="energy.c", encoder="autoencoder =")
def test_a_potential_and_an_encoder_reach_c(terminal, module, commands, encoder):
    terminal.save("potential.py", module)
    terminal.save("potential.toml", find_block(EXPORT, 'runs/potential" }'))
    assert "warning" not in terminal.run(commands)
    terminal.python(CALL_FROM_C, HAS_THE_FORCES)
    terminal.python(encoder, CALL_FROM_C, HAS_THE_CODES)


@checks("README.md", commands="-DSURROGATE")
def test_the_readme_has_the_commands_of_the_round_trip(terminal, commands):
    script = iter((ROOT / "examples/radiation/round_trip.sh").read_text().splitlines())
    assert all(line in script for line in terminal.text(commands).splitlines())  # in this order
