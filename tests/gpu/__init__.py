"""Tests of GPU code without a GPU.

`mock_cupy` emulates CuPy and its streams, `mock_torch` a PyTorch CUDA device, and `ptx` the GPU
itself, for the real CuPy. `contract` checks what mpidl assumes about the real libraries.
"""
