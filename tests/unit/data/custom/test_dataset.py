"""Opening and reading a user's dataset."""

import random

import numpy as np
import pytest

from mpidl.data.custom.dataset import CustomDataset
from mpidl.data.custom.names import names_dataset
from mpidl.errors import ConfigError, DataError
from tests.support.raising import raises

torch = pytest.importorskip("torch")

SOURCE = """
import random, numpy as np, torch

class Noisy:
    def __init__(self, size=8, broken=None):
        self.size, self.broken = size, broken
    def __len__(self):
        return self.size
    def __getitem__(self, index):
        if index == self.broken:
            raise OSError("bad block")
        return torch.tensor([torch.rand(()), np.random.randn(), random.gauss(0, 1)])

def split():
    return torch.utils.data.random_split(range(100), [50, 50])[0]

table = torch.arange(24.0).view(6, 2, 2).movedim(1, 2)
uneven = [torch.zeros(1), torch.zeros(2)]

class Stream(torch.utils.data.IterableDataset):
    def __len__(self):
        return 3
    def __iter__(self):
        return iter(range(3))
"""


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    (tmp_path / "data.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)


def test_a_read_depends_only_on_seed_epoch_and_index():
    dataset = CustomDataset.open("data.py:Noisy")
    batch = dataset.batch([3, 5], seed=1, epoch=2)
    assert torch.equal(batch.flip(0), dataset.batch([5, 3], seed=1, epoch=2))
    others = [dataset.batch([3], seed=1, epoch=3), dataset.batch([3], seed=2, epoch=2), batch]
    assert len(torch.cat(others).unique()) == 12


def test_reading_leaves_the_generators_of_the_program_alone():
    def draw(between):
        torch.manual_seed(0), np.random.seed(0), random.seed(0)  # noqa: NPY002
        between()
        return torch.rand(()).item(), np.random.rand(), random.random()  # noqa: NPY002

    assert draw(lambda: CustomDataset.open("data.py:Noisy").batch([1])) == draw(lambda: None)


def test_the_constructor_is_seeded():
    first, second = (CustomDataset.open("data.py:split").read(range(50)) for _ in range(2))
    assert first == second


def test_a_tensor_is_batched_as_by_pytorch():
    dataset = CustomDataset.open("data.py:table")
    expected = torch.utils.data.default_collate([dataset.samples[4], dataset.samples[1]])
    assert torch.equal(dataset.batch([4, 1]), expected)


def test_errors_name_the_sample_and_the_line():
    with raises(DataError, setting="data.train", match=r"(?s)sample 5 .*data.py.*line 11"):
        CustomDataset.open("data.py:Noisy", {"broken": 5}, setting="data.train").batch([4, 5])
    with raises(DataError, setting="data.collate", match="0, 1"):
        CustomDataset.open("data.py:uneven").batch([0, 1])
    with raises(DataError, match="iterable-only"):
        CustomDataset.open("data.py:Stream")
    for name in "Noisy", "table":
        with raises(ConfigError, setting="data.test_args"):
            CustomDataset.open(f"data.py:{name}", {"sise": 3}, setting="data.test")


def test_paths_and_urls_are_not_code(tmp_path):
    (tmp_path / "old:shards").mkdir()
    assert all(map(names_dataset, ["data.py:X", "/a/data.py:X", "package.module:X", "data.py"]))
    assert not any(map(names_dataset, ["old:shards", "s3://b/k.py:X", "a/12:30", "shards", 5]))
