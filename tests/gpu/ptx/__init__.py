"""A GPU in host memory for the real CuPy, which interprets the PTX that NVRTC compiles.

`runtime.install` answers CuPy's calls of the CUDA runtime and driver. `launch` runs all threads of
a kernel at once, one instruction at a time, with NumPy. A misaligned or out-of-range access raises
`memory.Fault`, and tensor cores truncate their sums.

Work runs immediately, so stream ordering is tested with `tests.gpu.mock_cupy` instead. cuBLAS,
cuFFT, sorting and NCCL need a driver, and `libraries` replaces them.
"""
