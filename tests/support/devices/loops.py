"""A ResNet-50, and a check of the order of collectives on the emulated GPU."""

from contextlib import contextmanager

import pytest

from tests.gpu import mock_torch

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402

from mpidl import init  # noqa: E402


class Bottleneck(nn.Module):
    def __init__(self, inputs, width, is_first):
        super().__init__()

        def unit(inputs, outputs, size):
            convolution = nn.Conv2d(inputs, outputs, size, padding=size // 2, bias=False)
            return nn.Sequential(convolution, nn.BatchNorm2d(outputs))

        layers = unit(inputs, width, 1), nn.ReLU(), unit(width, width, 3), nn.ReLU()
        self.branch = nn.Sequential(*layers, unit(width, 4 * width, 1))
        self.shortcut = unit(inputs, 4 * width, 1) if is_first else nn.Identity()

    def forward(self, x):
        return (self.branch(x) + self.shortcut(x)).relu()


def resnet50(width=2):
    """Return ResNet-50's 161 parameters and 53 batch norms. The real `width` is 64."""
    layers, inputs = [nn.Conv2d(3, width, 7, padding=3, bias=False), nn.BatchNorm2d(width)], width
    for stage, blocks in enumerate((3, 4, 6, 3)):
        for block in range(blocks):
            layers.append(Bottleneck(inputs, width << stage, not block))
            inputs = 4 * width << stage
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 1000)
    return nn.Sequential(*layers, *head).cuda()


@contextmanager
def one_order_of_calls():
    """Check that all ranks make the NCCL calls of a block in one order, and never concurrently."""
    torch.cuda.synchronize()
    first = len(mock_torch.nccl.calls)
    yield
    calls = mock_torch.nccl.calls[first:]
    local = [f"{call.name} {call.nbytes}" for call in calls]
    assert local and all(other == local for other in init().allgather_object(local, list[str]))
    # A new communicator tests itself with one integer, on a stream of its own.
    assert not [call for call in calls if call.is_concurrent and call.nbytes > 8]
