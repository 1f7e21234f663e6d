"""`mpidl.torch.ShardDataset` behaves like a `TensorDataset` of the same samples."""

import subprocess
import sys
from itertools import islice

import numpy as np
import pytest

from mpidl.errors import ConfigError
from tests.support.jobs.small_run import write

pytest.importorskip("torch")
import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split

from mpidl.torch import ShardDataset, Shards, resumable

IMAGES = np.random.default_rng(0).random((40, 6, 5, 3), np.float32)
REFERENCE = TensorDataset(torch.from_numpy(IMAGES).movedim(-1, 1), torch.arange(40))


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dataset") / "data"
    write(folder, {"label": np.arange(40), "image": IMAGES})
    return folder


def assert_same(actual, expected):
    torch.testing.assert_close(list(actual), list(expected), rtol=0, atol=0)


def test_any_indices(data):
    dataset = ShardDataset(data, transform=torch.Tensor.neg_)
    for indices in ([39, 3, 4, 0], [7, -1, 7, torch.tensor(2)], []):
        expected = [(-REFERENCE[index][0], REFERENCE[index][1]) for index in indices]
        assert_same(dataset.__getitems__(indices), expected)
    assert [int(label) for (label,) in ShardDataset(data, fields=["label"])] == list(range(40))
    with pytest.raises(ConfigError, match="imag"):
        ShardDataset(data, fields=["imag"])


def test_batches_use_the_method_of_a_subclass(data):
    class Named(ShardDataset):
        def __getitem__(self, index):
            return dict(zip(self.fields, super().__getitem__(index), strict=True))

    assert next(iter(DataLoader(Named(data), 2)))["label"].tolist() == [0, 1]


@pytest.mark.core("None")
@pytest.mark.ci("fork")
@pytest.mark.slow
@pytest.mark.parametrize("method", [None, "fork", "spawn"])
def test_splits_samplers_and_workers(data, method):
    def batches(dataset, **options):
        dataset[0]  # opens a file before the workers start
        part = random_split(dataset, [0.8, 0.2], torch.Generator().manual_seed(0))[0]
        return DataLoader(part, 5, sampler=DistributedSampler(part, 2, 1), **options)

    workers = {"num_workers": int(bool(method)), "multiprocessing_context": method}
    assert_same(batches(ShardDataset(data), **workers), batches(REFERENCE))


def test_random_transforms_resume(data):
    dataset = ShardDataset(data, transform=torch.rand_like)
    first, second = (resumable(DataLoader(dataset, 8, shuffle=True)) for _ in range(2))
    batches = iter(first)
    list(islice(batches, 2))
    second.load_state_dict(first.state_dict())
    assert_same(second, list(batches))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["map", "loader", "bare"])
def test_lightning_sees_each_sample_in_each_epoch(data, tmp_path, kind):
    lightning = pytest.importorskip("lightning")
    seen = {}

    class Model(lightning.LightningModule):
        def training_step(self, batch):
            if not self.trainer.sanity_checking:
                seen.setdefault((self.training, self.current_epoch), []).extend(
                    batch[kind == "map"].tolist()
                )

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD([torch.zeros(1, requires_grad=True)])

    def load(shuffle):
        if kind == "map":
            return DataLoader(ShardDataset(data), 8, shuffle)
        shards = Shards(data, 8, shuffle=shuffle)
        return shards if kind == "bare" else DataLoader(shards, batch_size=None)

    for epochs in (2, 4):
        trainer = lightning.Trainer(
            max_epochs=epochs, logger=False, default_root_dir=tmp_path, accelerator="cpu"
        )
        trainer.fit(
            Model(), load(True), load(False), ckpt_path=next(tmp_path.rglob("*.ckpt"), None)
        )
    assert [sorted(samples) for samples in seen.values()] == [list(range(40))] * 8


TORCHRUN = """
import sys, torch
from torch.utils.data import DataLoader, DistributedSampler
from mpidl.torch import ShardDataset, Shards

dataset = ShardDataset(sys.argv[1], fields=["label"])
shards = Shards(sys.argv[1], 13)
torch.distributed.init_process_group("gloo")
for loader in (DataLoader(dataset, 4, sampler=DistributedSampler(dataset), num_workers=1), shards):
    counts = torch.cat([batch[0] for batch in loader]).bincount(minlength=40)
    torch.distributed.all_reduce(counts)
    assert (counts == 1).all()
MPI = sys.modules.get("mpi4py.MPI")
assert MPI is None or not MPI.Is_initialized()
torch.distributed.destroy_process_group()
"""


@pytest.mark.slow
def test_torchrun_needs_no_mpi(data, tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    (tmp_path / "loop.py").write_text(TORCHRUN)
    options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, tmp_path / "loop.py", data]
    subprocess.run(command, check=True, timeout=300)
