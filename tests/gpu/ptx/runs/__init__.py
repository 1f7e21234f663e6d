"""mpidl's GPU backend with the real CuPy on the PTX interpreter of `tests.gpu.ptx`.

`make test-cuda` runs these tests. Each starts processes in the environment that has CuPy.
"""
