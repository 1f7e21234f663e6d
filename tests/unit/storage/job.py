"""User code for the marker test."""

import torch

import mpidl
from mpidl import storage


class Rows:
    def __init__(self):
        self.reader = mpidl.Reader("data/train")

    def __len__(self):
        return len(self.reader)

    def __getitem__(self, index):
        arrays = self.reader.read([(index, index + 1)]).values()
        return torch.tensor(next(array for array in arrays if array.ndim == 2)[0])


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 1)

    def training_step(self, batch):
        return self(batch * 1e-4).square().mean()


class Saver:
    def on_train_end(self, run):
        storage.write_output("callback.bin", run.module.weight.detach().numpy().tobytes())
