"""`mpidl.collectives` takes PyTorch tensors."""

import pytest

from tests.support.collectives.layouts import check_layouts

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3), pytest.mark.default_device]


def test_tensors_of_any_layout(context):
    def convert(array):
        return torch.tensor(array, requires_grad=array.dtype.kind == "f")

    check_layouts(context, convert, lambda tensor: tensor.detach().cpu().numpy())
