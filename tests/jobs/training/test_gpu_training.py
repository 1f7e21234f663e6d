"""`mpidl train` on GPUs that the stand-in plays: the same losses as on a CPU, however late and in
whatever order the GPU does its work.

Settings are the defaults. MPIDL_TEST_GPU_ORDERS=20: 50 steps of every model, in that many random
orders; else a sample.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from mpidl.report.metrics import read_metrics
from tests.gpu.mock_cupy.compiler import require_compiler
from tests.jobs.helpers import Job, environment, finish, has_line, require, start
from tests.jobs.pool import Pools
from tests.support.commands import series
from tests.support.jobs.small_run import blobs, write

pytestmark = pytest.mark.slow

CONFIG = """
[data]
train = "{folder}/{data}"
[model]
name = "{model}"
{options}
[optim]
lr = 0.01
[train]
epochs = 1
global_batch = 8
micro_batches = 4
log_every = 1
"""
NET = """
import traceback
from mpi4py import MPI
from torch import nn
from mpidl import step

class Net(nn.Sequential):
    def __init__(self, outputs, channels=4):
        super().__init__(
            nn.Conv2d(1, channels, 3, bias=False), nn.BatchNorm2d(channels), nn.ReLU(),
            nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(4 * channels, outputs))

def loss(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets)

class Failing(Net):
    def forward(self, x):
        is_in_step = any(frame.name == "take" for frame in traceback.extract_stack())
        if MPI.COMM_WORLD.rank == 1 and is_in_step:
            raise ValueError("bad sample")
        return super().forward(x)

class Job(Net):
    def training_step(self, batch):
        outputs = self(batch["image"].reshape(-1, 1, *batch["image"].shape[1:3]) / 255)
        spread = step.gather(outputs).var()
        return {"loss": [loss(outputs, batch["label"].long()), spread], "spread": spread}
"""
OWN = "{folder}/net.py:Net"  # a PyTorch module, whose ranks share statistics
ORDERS = int(os.environ.get("MPIDL_TEST_GPU_ORDERS", "0"))
MOST = 50
MODELS = {
    "cnn": ("images", "channels = [4, 8]\nhidden = [16]"),
    "resnet18": ("images", "width = 4"),
    "gpt": ("text", "width = 32\ndepth = 1\nheads = 2"),
    "unet": ("masks", "channels = [4, 8]\ngroups = 2"),
    "fno": ("masks", "width = 8\nmodes = 3\ndepth = 2"),
    "lstm": ("series", "units = 16\ndepth = 1"),
    "own": ("images", 'channels = 4\n[loss]\nname = "{folder}/net.py:loss"'),
    "custom": ("images", "outputs = 10"),
}
# Batch norm lets rounding errors grow: with 2 samples in a micro-batch and the rate of the others
# the C kernels and NumPy differ by 30 % after 50 steps
CALM = {"resnet18": ("train.global_batch=32", "train.epochs=4", "optim.lr=0.001")}
NORMED = "resnet18", "own", "custom"  # statistics are of a micro-batch of each rank
# What the kernels of a step cost on a CPU differs
FEW = {"cnn": 20, "resnet18": 4, "gpt": 8, "unet": 8, "fno": 8, "lstm": 12, "own": 8}
FEW["custom"] = 4
STEPS = dict.fromkeys(MODELS, MOST) if ORDERS else FEW
MODULES = "own", "custom"  # they run on the PyTorch backend, which cannot use the mock CuPy
BUILT_IN = [model for model in MODELS if model not in MODULES]
CASES = [
    (model, ranks)
    for model in BUILT_IN
    for ranks in (1, 2, 4)
    if ORDERS or ranks < 4 or model in ("cnn", "resnet18")
]
SAMPLE = [("cnn", 2, 1), ("lstm", 1, 2), ("gpt", 2, 3)]
ALL = [(model, 1 << seed % 3, seed) for model in BUILT_IN for seed in range(1, ORDERS + 1)]


class Gpus:
    """Ranks whose GPUs are played, for all tests of this file."""

    def __init__(self, folder: Path) -> None:
        require_compiler()
        self.folder = folder
        self.pools = Pools("tests.gpu.mock_cupy.run")
        self._count = 0
        self._on_cpu: dict[tuple[str, int], np.ndarray] = {}

    def run(self, ranks: int, *args: str) -> Job:
        """`mpidl ARGS`; the first may be settings of the stand-in."""
        return Job(*self.pools.run(ranks, args, environment(MPIDL_BACKEND="auto"), curves=False))

    def losses(self, model: str, ranks: int, seed: int, *options: str) -> np.ndarray:
        """The loss of each step of a training."""
        self._count += 1
        run = self.folder / f"run{self._count}"
        sets = (
            f"train.output={run}",
            f"train.max_steps={STEPS[model]}",
            *CALM.get(model, ()),
            *options,
        )
        changes = [word for text in sets for word in ("--set", text)]
        settings = f"devices=4,seed={seed}"
        job = self.run(ranks, settings, "train", str(self.folder / f"{model}.toml"), *changes)
        assert job.status == 0, job.err
        records = read_metrics(run / "metrics.jsonl")
        found = [record["loss"] for record in records if record["kind"] == "step"]
        assert len(found) == STEPS[model]
        return np.array(found)

    def cpu_losses(self, model: str, ranks: int = 1) -> np.ndarray:
        """Return the reference losses. They depend on the rank count only with batch norm."""
        case = model, ranks if model in NORMED else 1
        if case not in self._on_cpu:
            self._on_cpu[case] = self.losses(*case, 0, "backend.name=numpy")
        return self._on_cpu[case]

    def check(self, model: str, ranks: int, seed: int = 0) -> None:
        """Train on GPUs, and compare the losses with the reference."""
        expected = self.cpu_losses(model, ranks)
        np.testing.assert_allclose(self.losses(model, ranks, seed), expected, rtol=1e-4)


@pytest.fixture(scope="module")
def gpus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gpus]:
    """Ranks with GPUs, and data for each model."""
    folder = tmp_path_factory.mktemp("gpu")
    made, rng, samples = Gpus(folder), np.random.default_rng(3), 8 * MOST + 1
    write(folder / "images", blobs(samples, 0))
    squares = blobs(samples, 1)
    write(folder / "masks", {"image": squares["image"][:, :8, :8], "label": rng.integers(
        0, 3, (samples, 8, 8), dtype=np.uint8)})  # fmt: skip
    waves = series(samples)
    write(folder / "series", {"x": waves["x"], "label": waves["y"]})
    (folder / "text.txt").write_text("".join(rng.choice(list("abcdef"), 17 * samples)))
    shard = ("shard", str(folder / "text.txt"), "--window", "17", "--out", str(folder / "text"))
    job = made.run(1, *shard)
    assert job.status == 0, job.err
    (folder / "net.py").write_text(NET)
    for model, (data, options) in MODELS.items():
        name = {"own": OWN, "custom": "{folder}/net.py:Job"}.get(model, model)
        text = CONFIG.replace("{options}", options).replace("{model}", name)
        (folder / f"{model}.toml").write_text(text.format(folder=folder, data=data))
    yield made
    made.pools.close()


@pytest.mark.ci("cnn-2")
@pytest.mark.parametrize(("model", "ranks"), CASES)
def test_gpus_train_as_cpus(gpus: Gpus, model: str, ranks: int) -> None:
    gpus.check(model, ranks)


@pytest.mark.parametrize("model", MODULES)
def test_the_pytorch_backend_trains_modules_as_cpus(gpus: Gpus, model: str) -> None:
    require("torch")
    actual = gpus.losses(model, 2, 0, "backend.name=torch-cpu")
    np.testing.assert_allclose(actual, gpus.cpu_losses(model, 2), rtol=1e-4)


def test_an_error_before_a_synchronized_batch_norm_ends_the_job(gpus: Gpus) -> None:
    require("torch")
    sets = f"train.output={gpus.folder / 'failing'}", f"model.name={gpus.folder}/net.py:Failing"
    changes = [word for text in sets for word in ("--set", text)]
    command = sys.executable, "-m", "mpidl", "train", str(gpus.folder / "own.toml")
    job = finish(start(2, *command, *changes, MPIDL_BACKEND="torch-cpu"))
    assert job.status and "bad sample" in job.err


@pytest.mark.parametrize(("model", "ranks", "seed"), ALL or SAMPLE)
def test_late_work_in_any_order_gives_the_same(
    gpus: Gpus, model: str, ranks: int, seed: int
) -> None:
    gpus.check(model, ranks, seed)


@pytest.mark.parametrize("backends", [("auto", "numpy"), ("numpy", "auto")])
def test_bfloat16_goes_on_on_the_other_kind_of_device(
    gpus: Gpus, backends: tuple[str, str]
) -> None:
    """A CPU rounds the factors of products only; both stay near the losses of float32."""
    run, steps = gpus.folder / f"from-{backends[0]}", 6
    for number, backend in enumerate(backends, 1):
        sets = f"train.output={run}", f"backend.name={backend}", "train.precision=bfloat16"
        changes = [word for text in sets for word in ("--set", text)]
        more = ["--set", f"train.max_steps={number * steps // 2}", *["--resume"][: number - 1]]
        config = str(gpus.folder / "lstm.toml")
        job = gpus.run(1, "devices=1", "train", config, *changes, *more)
        assert job.status == 0, job.err
        assert ("bfloat16 products" in job.err) == (backend == "numpy")
    records = read_metrics(run / "metrics.jsonl")
    found = [record["loss"] for record in records if record["kind"] == "step"]
    wanted = gpus.cpu_losses("lstm")[:steps]
    np.testing.assert_allclose(found, wanted, rtol=0.03)


def test_zero_trains_as_well(gpus: Gpus) -> None:
    """With several micro-batches for a rank, each of which is exchanged."""
    wanted = gpus.cpu_losses("lstm")
    found = gpus.losses("lstm", 2, 4, "sync.strategy=zero")
    np.testing.assert_allclose(found, wanted, rtol=1e-4)


@pytest.mark.parametrize(
    ("settings", "terms"),
    [
        ("devices=4", ("gradients: NCCL 2.27", "2 GPUs")),
        ("devices=1", ("gradients: ", "host memory", "0 and 1")),
    ],
    ids=["NCCL", "host memory"],
)
def test_the_first_line_says_how_gradients_travel(
    gpus: Gpus, settings: str, terms: tuple[str, ...]
) -> None:
    sets = "--set", f"train.output={gpus.folder / 'ways'}", "--set", "train.max_steps=1"
    job = gpus.run(2, settings, "train", str(gpus.folder / "cnn.toml"), *sets, "--overwrite")
    assert job.status == 0 and has_line(job.err, *terms), job.err
    assert job.err.count("enable NCCL") == ("host memory" in terms)
