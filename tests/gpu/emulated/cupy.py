"""With this folder on PYTHONPATH, `import cupy` loads the mock GPU, also in subprocesses."""

from tests.gpu.mock_cupy import fake_cupy

fake_cupy.install()

from tests.gpu.mock_cupy.run import disable_slow_paths  # noqa: E402

disable_slow_paths()
