"""`make train` on a machine with three mock GPUs."""

import pytest

from tests.jobs.manual.clone import make_clone
from tests.paths import ROOT
from tests.support.mock_commands import executable

CUPY = """
from tests.gpu.mock_cupy import fake_cupy, kernels
fake_cupy.install()
import os
if os.environ["FAULT"] == "kernel":
    def fail(*args):
        raise RuntimeError("an illegal instruction")
    kernels.RawKernel.__call__ = fail
"""
SETUP = """#!/bin/sh
[ "$1" = gpu ] || exit 0
[ "$FAULT" != install ] || { echo no package index; exit 3; }
cp machine/wheel machine/cupy.py
"""
CONFIG = """
data.train = "data/fashion-mnist/train"
model = {name = "mlp", hidden = [8]}
train = {epochs = 1, global_batch = 128, output = "run"}
"""
CASES = {  # the variables of make, the ranks of the last run, and what the output must contain
    "works": ("", 3, "stand-in"),
    "ranks": ("RANKS=1", 1, "stand-in"),
    "full": ("MPIDL_STANDIN=devices=3,full=2", 2, "memory is full"),
    "install": ("FAULT=install", 2, "cannot be installed"),
    "kernel": ("FAULT=kernel", 2, "an illegal instruction"),
    "off": ("USE_GPUS=0", 2, ""),
    "none": ("CUDA_VISIBLE_DEVICES=", 2, ""),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_make_train_uses_the_gpus_that_work(terminal, case):
    variables, ranks, expected = CASES[case]
    make_clone(terminal)
    machine = terminal.folder / "machine"
    machine.mkdir()
    (machine / "wheel").write_text(CUPY)
    executable(machine / "nvidia-smi", "#!/bin/sh\necho 'GPU 0: mock'\n")
    executable(terminal.folder / "scripts/setup.sh", SETUP)
    terminal.save("fashion.toml", CONFIG)
    output = terminal.run(
        f"env -u MPIDL_BACKEND PATH={machine}:$PATH PYTHONPATH={machine}:{ROOT}:$PYTHONPATH FAULT= "
        "CUDA_VISIBLE_DEVICES=0,1,2 MPIDL_STANDIN=devices=3 "
        f"make train CONFIG=fashion.toml {variables} 2>&1"
    )
    last_run = output.rpartition("mpirun -n ")[2]
    assert expected in output and last_run.startswith(f"{ranks} mpidl train"), output
    assert "done after" in last_run and ("stand-in" in last_run) == (ranks != 2), output
    assert (machine / "cupy.py").exists() == (case not in ("install", "off", "none"))
