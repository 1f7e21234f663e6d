"""mpidl's GPU backend with the real CuPy on the PTX interpreter of `tests.gpu.ptx`.

Each test starts processes in the environment that has CuPy.
"""
