"""`mpidl submit` raises the error that the job would raise, at the job's number of ranks."""

from __future__ import annotations

import subprocess
import sys

import pytest

from mpidl.cli.main import main
from mpidl.cluster.checks import check_run
from mpidl.config import load_config
from mpidl.errors import MpidlError
from tests.support.jobs.small_run import run_folder  # noqa: F401
from tests.support.raising import raises

pytestmark = pytest.mark.ci


@pytest.fixture
def check(run_folder, monkeypatch):
    monkeypatch.chdir(run_folder)

    def run_check(settings, ranks, **options):
        return check_run(load_config("run.toml", settings.split()), ranks, **options)

    return run_check


@pytest.mark.ci(
    'optim.groups=[{params="nothing*",lr=0.5}]',
    "data.driver=mpio",
    "sync.strategy=parameter_server",
    "parallel.tensor=2",
)
@pytest.mark.parametrize(
    "settings",
    [
        "train.global_batch=100000",
        "task.best=acuracy",
        "optim.schedule=plateau optim.plateau.metric=acuracy",
        'optim.groups=[{params="nothing*",lr=0.5}]',
        "train.shares=[1,2]",
        "data.driver=mpio",
        "data.epoch_samples=2000000000",
        "augment.mixup={} data.window_bytes=1",
        "sync.strategy=parameter_server",
        "parallel.tensor=2",
        "task.distill.run=train",
    ],
)
def test_error_equals_that_of_the_job(check, capsys, settings):
    config = load_config("run.toml", settings.split())
    with pytest.raises(MpidlError) as caught:
        check_run(config, 1)
    assert main(["train", "run.toml", *(f"--set={text}" for text in settings.split())]) == 1
    assert caught.value.what in capsys.readouterr().err


@pytest.mark.core(
    "train.global_batch=64-64-65-train.global_batch-False",
    "parallel.data=4-4-8-parallel.data-False",
    "*3-4-sync.edges-False",
)
@pytest.mark.parametrize("reads_data", [True, False])
@pytest.mark.parametrize(
    ("settings", "fits", "fails", "setting"),
    [
        ("train.global_batch=64", 64, 65, "train.global_batch"),
        ("train.global_batch=64 parallel.tensor=2", 128, 130, "train.global_batch"),
        ("train.global_batch=64 sync.strategy=parameter_server", 65, 66, "train.global_batch"),
        ("parallel.data=4", 4, 8, "parallel.data"),
        ("sync.strategy=gossip sync.graph=custom sync.edges=[[0,1],[1,2]]", 3, 4, "sync.edges"),
    ],
)
def test_rank_count_decides(check, settings, fits, fails, setting, reads_data):
    assert check(settings, fits, reads_data=reads_data) > 0
    with raises(MpidlError, setting=setting):
        check(settings, fails, reads_data=reads_data)


@pytest.mark.ci(
    "*-3",
    "sync.strategy=zero sync.stage=3-4",
    "sync.strategy=hogwild-2",
    "sync.strategy=local_sgd augment.mixup={}-2",
)
@pytest.mark.parametrize(
    ("settings", "ranks"),
    [
        ("train.shares=[1,2,3]", 3),
        ("train.shares=measured optim.ema=0.9 data.balance=classes", 3),
        ("sync.strategy=zero sync.stage=3", 4),
        ("sync.strategy=hogwild", 2),
        ("sync.strategy=local_sgd augment.mixup={}", 2),
        ("model.name=resnet18", 2),
        ("parallel.pipeline=2 train.micro_batches=4", 4),
        ("train.global_batch=256 parallel.tensor=-1 parallel.data=256", 512),
    ],
)
def test_valid_run_is_accepted_and_nothing_is_written(check, run_folder, settings, ranks):
    before = set(run_folder.rglob("*"))
    assert check(settings, ranks) > 0
    assert set(run_folder.rglob("*")) == before


def test_model_must_fit_the_parallel_layout_and_the_device(check):
    with raises(MpidlError, setting="parallel.pipeline"):
        check("parallel.pipeline=32", 32)
    assert check("sync.strategy=hogwild", 2, on_gpus=True) == check("sync.strategy=hogwild", 2)
    with raises(MpidlError, setting="train.shares"):
        check("sync.strategy=zero sync.stage=3 train.shares=measured", 2)


@pytest.mark.ci("*-make", "self.typo()-False-Net")
@pytest.mark.parametrize("name", ["Net", "make"])
@pytest.mark.parametrize(
    ("line", "needs_gpu"),
    [("self.cuda()", True), ("assert torch.cuda.is_available()", True), ("self.typo()", False)],
)
def test_a_constructor_may_need_the_gpu_of_the_job(check, run_folder, name, line, needs_gpu):
    if pytest.importorskip("torch").cuda.is_available():
        pytest.skip("this machine has a GPU")
    code = f"class Net(torch.nn.Linear):\n def __init__(self):\n  super().__init__(2, 2); {line}"
    (run_folder / "net.py").write_text(f"import torch\n{code}\ndef make(): return Net()")
    settings = f"model={{name='net.py:{name}'}} backend.name=torch"
    with raises(MpidlError, setting="model.name"):
        check(settings, 2, on_gpus=not needs_gpu)
    if needs_gpu:
        assert check(settings, 2, on_gpus=True) == 0


def test_checkpoint_must_match(check):
    assert main(["train", "run.toml", "--set=train.max_steps=1"]) == 0
    assert check("optim.lr=0.001 sync.strategy=zero", 4) > 0
    assert check("train.output=student task.distill.run=run", 2) > 0
    assert check("train.output=tuned model.weights=run", 2) > 0
    for setting, value in ("train.seed", 99), ("train.global_batch", 8), ("optim.name", "lamb"):
        with raises(MpidlError, setting=setting):
            check(f"{setting}={value}", 2)


@pytest.mark.slow
def test_mpi_is_not_initialized(run_folder):
    """MPI_Init fails on the login nodes of some sites."""
    code = (
        "from mpidl.cluster.checks import check_run, Config; from mpidl import load_config\n"
        "check_run(load_config('run.toml', ['parallel.tensor=2']), 8)\n"
        "from mpidl.comm import mpi; assert not mpi.load().Is_initialized()"
    )
    subprocess.run([sys.executable, "-c", code], cwd=run_folder, check=True, timeout=120)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "ranks"),
    [
        ("parallel.tensor=2 parallel.pipeline=2 parallel.sequence=2 train.micro_batches=4", 16),
        ("parallel.pipeline=2 parallel.schedule=interleaved parallel.chunks=2", 2),
        ("model.name=gpt_moe parallel.expert=2 sync.strategy=zero", 4),
    ],
)
def test_model_parallel_transformer_is_accepted(check, run_folder, settings, ranks):
    (run_folder / "text.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 200)
    assert main(["shard", "text.txt", "--out=tokens", "--window=16"]) == 0
    (run_folder / "run.toml").write_text(
        'data.train = "tokens"\ntrain = {global_batch = 16, micro_batches = 4}\n'
        'model = {name = "gpt", depth = 4, width = 32, heads = 4}'
    )
    assert check(settings, ranks) > 0


GPU_ONLY = """
import torch

class Net(torch.nn.Linear):
    def __init__(self, is_wrong=False):
        super().__init__(1, 3)
        self.is_wrong = is_wrong

    def forward(self, x):
        if not x.is_cuda and not self.is_wrong:
            raise NotImplementedError("needs CUDA")
        return super().forward(x.flatten(1))
"""


@pytest.mark.slow
@pytest.mark.parametrize("reads_data", [True, False])
def test_module_that_needs_a_gpu_is_accepted_for_gpus(check, run_folder, capsys, reads_data):
    pytest.importorskip("torch")
    (run_folder / "gpu_only.py").write_text(GPU_ONLY)
    (run_folder / "run.toml").write_text('data.train = "train"\nmodel.name = "gpu_only.py:Net"')
    batch = "train.global_batch=8 backend.name=torch"
    assert check(batch, 2, on_gpus=True, reads_data=reads_data) == 0
    assert "needs CUDA" in capsys.readouterr().err
    for settings, ranks, on_gpus, setting in (
        ("", 2, False, "model.name"),
        ("backend.name=numpy", 2, True, "model.name"),
        ("model.is_wrong=true", 2, True, "model.name"),
        ("", 9, True, "train.global_batch"),
    ):
        with raises(MpidlError, setting=setting):
            check(f"{batch} {settings}", ranks, on_gpus=on_gpus, reads_data=reads_data)
