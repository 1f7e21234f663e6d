"""Datasets for tests of resumable data loaders."""

import random

import numpy as np
import pytest

torch = pytest.importorskip("torch")

data = torch.utils.data


class Augmented:
    """Draws from each global generator, and from one that it owns."""

    def __init__(self):
        self.reads, self.transforms = 0, [{"jitter": [np.random.RandomState(0)]}]

    def __len__(self):
        return 22

    def __getitem__(self, index):
        self.reads += 1
        noise = torch.rand(()).item(), random.random(), np.random.rand()  # noqa: NPY002
        return torch.tensor([index, *noise, self.transforms[0]["jitter"][0].rand()])


class Counting(data.IterableDataset):
    """Gives its workers different numbers of items, and counts its epochs."""

    def __init__(self):
        self.position = self.epoch = 0

    def __iter__(self):
        worker = info.id if (info := data.get_worker_info()) else 0
        while self.position < 12 - 7 * worker:
            self.position += 1
            yield torch.tensor([self.epoch, worker, self.position, random.random()])
        self.position, self.epoch = 0, self.epoch + 1

    def state_dict(self):
        return {"position": self.position, "epoch": self.epoch}

    def load_state_dict(self, state):
        vars(self).update(state)


WORKERS = {"num_workers": 2, "multiprocessing_context": "fork"}
KEPT = WORKERS | {"persistent_workers": True}


def by_index(batches):
    return {int(sample[0]): sample.tolist() for batch in batches for sample in batch}
