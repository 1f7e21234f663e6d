"""The data and the model of the PyTorch loops."""

import gc

import torch
from _common import summarize


class Rows(torch.utils.data.Dataset):
    def __init__(self, noise=0.0):
        self.noise = noise

    def __len__(self):
        return 22

    def __getitem__(self, index):
        row = (index * torch.arange(1.0, 5)).sin()
        return row + self.noise * torch.rand(4) if self.noise else row


def begin():
    """Return a new model and optimizer, as after a restart."""
    gc.collect()
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Tanh(), torch.nn.Linear(5, 1))
    return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)


def train_step(model, optimizer, x):
    optimizer.zero_grad()
    loss = (model(x) - x[:, :1]).square().mean()
    loss.backward()
    optimizer.step()
    return loss.item()


def weights(model):
    return summarize(*[tensor.detach().numpy() for tensor in model.parameters()])
