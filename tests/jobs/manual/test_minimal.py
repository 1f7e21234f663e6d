"""examples/minimal: the program, and the configuration that is equivalent to it."""

import json
import re

import h5py
import pytest

from tests.gpu.mock_cupy.compiler import require_compiler
from tests.jobs.manual.clone import make_clone, shrink
from tests.jobs.manual.pages import checks
from tests.paths import ROOT
from tests.support.manual.first_run import PAGE, final
from tests.support.manual.minimal import accuracy, prepare

PROGRAM = "examples/minimal/train.py"
needs_mpio = pytest.mark.skipif(not h5py.get_config().mpi, reason="h5py is serial")


def losses(output):
    return [float(loss) for loss in re.findall(r"^step \d+: loss (\S+)", output, re.M)]


@needs_mpio
@checks(PAGE, commands=PROGRAM)
def test_the_program_and_the_configuration_train_the_same_model(terminal, commands):
    make_clone(terminal)
    shrink(terminal, "minimal/train.py", steps=4)  # two epochs of the tiny dataset
    with (terminal.folder / "examples/minimal/run.toml").open("a") as file:
        file.write("log_every = 1\n")
    output = terminal.run_pooled(commands)
    assert "mpio" in output
    lines = (terminal.folder / "runs/minimal/metrics.jsonl").read_text().splitlines()
    first = next(record for record in map(json.loads, lines) if "loss" in record)
    assert losses(output) == pytest.approx([first["loss"]], abs=1e-4)
    assert accuracy(output) == final(output, "accuracy")


@pytest.mark.slow
def test_it_reaches_85_percent_on_1_2_and_3_ranks(terminal):
    prepare(terminal, real=True)
    outputs = [terminal.run(f"mpirun -n {ranks} python {PROGRAM}") for ranks in (1, 2, 3)]
    for output in outputs:
        assert accuracy(output) >= 85
        assert losses(output) == pytest.approx(losses(outputs[0]), abs=0.05)


@pytest.mark.core
def test_a_serial_h5py_and_the_mock_gpu_give_the_same_result(terminal):
    prepare(terminal, real=False)
    (terminal.folder / "mpidl").unlink()  # script.py would import this link
    shrink(terminal, "minimal/train.py", steps=2)
    run = f"import runpy; runpy.run_path({PROGRAM!r}, run_name='__main__')"
    serial = "import mpidl, h5py, types; h5py.get_config = lambda: types.SimpleNamespace(mpi=False)"
    on_cpus = terminal.python(serial, run, ranks=2)
    assert on_cpus.count("POSIX") == 1
    require_compiler()
    mock = f"import mpidl, sys; sys.path.append({str(ROOT)!r})"
    mock += "; from tests.gpu.mock_cupy import fake_cupy; fake_cupy.install()"
    terminal.env["MPIDL_STANDIN"] = "devices=2"
    on_gpus = terminal.python(mock, run, ranks=2)
    assert "cupy kernels" in on_gpus
    assert losses(on_gpus) == pytest.approx(losses(on_cpus), abs=2e-4)
    assert accuracy(on_gpus) == accuracy(on_cpus)
