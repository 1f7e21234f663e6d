"""Arrays that view tensors have the tensors' values, and share their memory safely."""

import gc

import numpy as np
import pytest

torch = pytest.importorskip("torch")
from mpidl.adapter.tensors import flat_view, host_bytes, tensor_to_numpy  # noqa: E402

LAYOUTS = {
    "contiguous": lambda x: x,
    "transposed": lambda x: x.T,
    "sliced": lambda x: x[1:, ::2],
    "expanded": lambda x: x[0].expand(2, -1),
    "scalar": lambda x: x[2, 1],
    "empty": lambda x: x[:0],
    "conjugated": lambda x: x.conj(),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_values_equal_those_that_pytorch_lists(layout):
    source = torch.randn(3, 4, dtype=torch.complex64) * 9
    for name in ("bool", "int16", "bfloat16", "float64", "complex64"):
        dtype = getattr(torch, name)
        tensor = LAYOUTS[layout]((source if dtype.is_complex else source.real).to(dtype))
        array = tensor_to_numpy(tensor)
        assert (array.dtype.name, array.shape) == (name, tensor.shape)
        assert array.tolist() == tensor.tolist()
        assert host_bytes(tensor).tobytes() == array.tobytes()


def test_a_view_is_writable_and_leaves_the_storage_resizable():
    tensor = torch.zeros(2, 3, requires_grad=True)
    tensor_to_numpy(tensor.T)[2, 0] = 1
    flat_view(tensor, np.dtype(np.float32))[3] = 2
    assert tensor.tolist() == [[0, 0, 1], [2, 0, 0]]
    tensor.untyped_storage().resize_(0)  # as FSDP frees a parameter
    with pytest.raises(TypeError, match="memory"):
        tensor_to_numpy(tensor)


@pytest.mark.ci
def test_a_view_keeps_the_memory_alive():
    tensor = torch.ones(1 << 16)
    array = tensor_to_numpy(tensor)[1:]
    tensor.data = torch.zeros(1)
    gc.collect()
    others = [torch.zeros(1 << 16) for _ in range(4)]
    assert array.all() and not any(other.any() for other in others)
