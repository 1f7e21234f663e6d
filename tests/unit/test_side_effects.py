"""A program that does not import mpidl behaves as if mpidl were not installed.

A run that has ended leaves no hooks, patches or memory behind.
"""

import gc
import json
import os
import subprocess
import sys
import weakref

import numpy as np
import pytest

import mpidl
from mpidl.config import build_config
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.models.weights.module import find_module_source

DESCRIBE = """
import json, sys
import torch, h5py, mpi4py
from mpi4py import MPI

with open("/proc/self/maps") as maps:
    libraries = sorted({line.split()[-1] for line in maps if ".so" in line})
print(json.dumps({
    "finders": [getattr(finder, "__name__", type(finder).__name__) for finder in sys.meta_path],
    "rc": [mpi4py.rc.initialize, mpi4py.rc.finalize],
    "libraries": libraries,
    "modules": [name for name in sys.modules if name.partition(".")[0] == "mpidl"],
    "ranks": MPI.COMM_WORLD.Get_size(),
    "wrapped": [
        name for name, value in vars(torch.distributed).items()
        if type(value) is type(lambda: 0) and "mpidl" in value.__globals__["__name__"]
    ],
    "registered": hasattr(torch.distributed.Backend, "MPIDL"),
}))
"""


def describe_process(folder, autoload):
    variables = os.environ | {"TORCH_DEVICE_BACKEND_AUTOLOAD": autoload}
    command = ["mpirun", "-n", "1", sys.executable, "-c", DESCRIBE]
    return json.loads(subprocess.check_output(command, cwd=folder, env=variables))


@pytest.mark.slow
def test_importing_torch_only_registers_the_backend(tmp_path):
    pytest.importorskip("torch")
    installed, absent = (describe_process(tmp_path, autoload) for autoload in "10")
    assert installed.pop("registered") and not absent.pop("registered")
    assert set(installed.pop("wrapped")) == {"init_process_group", "monitored_barrier"}
    assert not absent.pop("wrapped")
    assert installed == absent


@pytest.mark.ci
def test_loading_mpi_restores_the_options_of_mpi4py(tmp_path):
    program = (
        "import mpi4py, mpidl.comm.mpi as mpi; before = mpi4py.rc.initialize, mpi4py.rc.finalize\n"
        "assert not mpi.load().Is_initialized()\n"
        "assert (mpi4py.rc.initialize, mpi4py.rc.finalize) == before"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


REPEATED_FIT = """
import gc, json, pathlib, sys
import numpy as np
import mpidl
from mpidl.nn import FlatParameters

pathlib.Path("net.py").write_text(
    "from torch import nn\\n"
    "def Net(): return nn.Sequential(nn.Linear(4, 1000), nn.Linear(1000, 1000), nn.Linear(1000, 2))"
)
model = {"name": "mlp", "hidden": [1000, 1000]} if sys.argv[1] == "mlp" else "net.py:Net"
x, pages = np.random.default_rng(0).normal(size=(32, 4)), []
for _ in range(4):
    mpidl.fit(x, np.arange(32) % 2, model=model, epochs=1, verbose=False)
    pages.append(int(pathlib.Path("/proc/self/statm").read_text().split()[1]))
print(json.dumps([pages, sum(type(each) is FlatParameters for each in gc.get_objects())]))
"""


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("model", ["mlp", "module"])
@pytest.mark.usefixtures("curves")
def test_repeated_fits_do_not_accumulate_memory(model, tmp_path):
    pytest.importorskip("torch")
    command = [sys.executable, "-c", REPEATED_FIT, model]
    pages, alive = json.loads(subprocess.check_output(command, cwd=tmp_path))
    assert alive == 0
    assert pages[-1] <= 1.1 * pages[1]


@pytest.mark.ci
def test_closing_a_trainer_removes_its_hooks_and_patches(tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    net = "from torch.nn import *\ndef Net(): return Sequential(BatchNorm1d(2), Linear(2, 2))"
    (tmp_path / "net.py").write_text(net)
    source = source_from_arrays({"x": np.arange(64.0).reshape(32, 2), "y": np.arange(32) % 2}, "x")
    write_dataset(source, tmp_path / "data", WriteOptions(shards=1), mpidl.init(), lambda _: None)
    train = {"epochs": 1, "global_batch": 16, "output": "run"}
    settings = {"data": {"train": "data"}, "model": {"name": "net.py:Net"}, "train": train}
    gc.collect()  # earlier tests may have left trainers open
    before = vars(torch.nn.Parameter).get("data"), torch.batch_norm

    trainer = mpidl.Trainer(build_config(settings, "test"), observers=[])
    layer = find_module_source(trainer.parts.step.model)
    layer.runtime.reduce = lambda statistics: None  # as on several ranks
    trainer.prepare()
    trainer.run()
    module = layer.module
    assert vars(torch.nn.Parameter)["data"] is not before[0]
    assert torch.batch_norm.__module__.startswith("mpidl")
    assert all(tensor._post_accumulate_grad_hooks for tensor in module.parameters())

    trainer.close()
    assert (vars(torch.nn.Parameter).get("data"), torch.batch_norm) == before
    assert not any(tensor._post_accumulate_grad_hooks for tensor in module.parameters())
    assert vars(module).keys() == vars(torch.nn.Sequential()).keys()

    model = trainer.parts.step.model  # a pass by hand still works
    y, backward = model.forward(np.random.default_rng(0).random((4, 2), "f4"), train=True)
    model.parameters.gradients[:] = 0
    backward(np.ones_like(y))
    assert model.parameters.gradients.any()

    flat = weakref.ref(model.parameters)
    del trainer, layer, model, backward
    gc.collect()
    assert flat() is None  # although the module is alive
    assert (vars(torch.nn.Parameter).get("data"), torch.batch_norm) == before
