"""Fixtures shared by all tests."""

from __future__ import annotations

import gc
import os
import pkgutil
import random
import sys
import zlib
from collections.abc import Generator, Iterator
from typing import Any

import hypothesis
import numpy as np
import pytest
from hypothesis.internal.conjecture import providers

from tests import support
from tests.support.account import isolate_account

if "MPIDL_TEST_DEVICE" not in os.environ:
    os.environ.setdefault("MPIDL_BACKEND", "numpy")  # the mock CuPy must not be chosen by itself
os.environ.setdefault("MPIDL_RETRY_SECONDS", "0")  # most injected I/O errors never pass
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # ONNX Runtime would contact its vendor
os.environ |= {"MLFLOW_DISABLE_TELEMETRY": "true", "WANDB_ERROR_REPORTING": "false"}  # these too
# Only tests with the fixture `online` may contact the Hugging Face Hub.
os.environ.setdefault("USER_HF_HUB_OFFLINE", os.environ.get("HF_HUB_OFFLINE", "0"))
os.environ["HF_HUB_OFFLINE"] = "1"
import mpidl  # loads MPI before anything can import h5py

sys.dont_write_bytecode = False  # workers import the same files again
isolate_account()
if "MPIDL_TEST_DEVICE" in os.environ:
    from tests.gpu import mock_torch

    mock_torch.install(os.environ["MPIDL_TEST_DEVICE"])
pytest.register_assert_rewrite(
    *(
        module.name
        for module in pkgutil.iter_modules(support.__path__, "tests.support.")
        if module.name not in sys.modules
    )
)
pytest_plugins = ["tests.suite.plugin"]
SEED = os.environ.get("SEED", "")
# The GPU that PyTorch can use: a mode of `tests.gpu.mock_torch`, "cupy" for a real one, or None
TORCH_GPU = "cupy" if os.environ.get("MPIDL_TEST_GPU") == "1" else os.getenv("MPIDL_TEST_DEVICE")
hypothesis.settings.register_profile(
    "mpidl",
    deadline=None,  # machines can be busy
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    derandomize=not SEED,
)
hypothesis.settings.load_profile("mpidl")
# Hypothesis would parse every imported module of the project for constants to draw. That is slow,
# and makes a test's inputs depend on which tests ran before it. There is no setting for it.
providers._get_local_constants = providers.Constants
if os.environ.get("MPIDL_TEST_POOL") != "0":  # 0: no shortcuts
    # No test outlives a power cut; fstat still rejects a closed descriptor.
    os.fsync = os.fdatasync = os.fstat


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the imported libraries and the collected tests out of garbage collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> Iterator[None]:
    """Keep what a file's tests have imported or cached out of later garbage collections."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def _ignore_finalizers_at_the_recursion_limit() -> None:
    """Keep a garbage collection from failing a test that parses deeply nested input.

    A finalizer or a callback of the collector cannot run at the recursion limit, and pytest fails
    the test if it has no stack left to report that either.
    """
    report = sys.unraisablehook
    sys.unraisablehook = lambda event: event.exc_type is RecursionError or report(event)


@pytest.fixture(autouse=True)
def _isolate_test(request: pytest.FixtureRequest) -> Iterator[None]:
    """Undo what earlier tests have left. Each further fixture would add seconds to the core."""
    _seed_global_generators(request.node.nodeid)
    _protect_captured_stderr()
    _forget_encrypted_inputs()
    _forget_backend()
    _forget_stated_arithmetic()
    _forget_restored_order()
    with pytest.MonkeyPatch.context() as patch:
        if nccl := sys.modules.get("mpidl.comm.device.nccl"):
            # The GPU groups of earlier tests must not count against the limit.
            limit = nccl.MAX_COMMUNICATORS + len(nccl._communicators)
            patch.setattr(nccl, "MAX_COMMUNICATORS", limit)
        yield
    _forget_encrypted_inputs()  # the next test's shared fixtures are set up before this fixture


def _seed_global_generators(test: str) -> None:
    """Give each test and rank its own repeatable random numbers."""
    rank = os.environ.get("PMIX_RANK", "0")
    seed = zlib.crc32(f"{SEED} {rank} {test}".encode())
    random.seed(seed)
    np.random.seed(seed)  # noqa: NPY002
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)


def _protect_captured_stderr() -> None:
    """Keep absl, which dp-accounting imports, from closing the stream that pytest captures with.

    Its handler keeps the stderr of its import, and closes it when a library configures logging.
    """
    if absl := sys.modules.get("absl.logging"):
        absl.get_absl_handler().python_handler.stream = sys.__stderr__


def _forget_restored_order() -> None:
    """Keep an old checkpoint that one test has resumed from deciding the next one's windows."""
    if sampler := sys.modules.get("mpidl.data.loading.sampler"):
        sampler.automatic_windows.is_enabled = True


def _forget_encrypted_inputs() -> None:
    """Keep the files that one test has decrypted from deciding how the next one's are written."""
    if sealed := sys.modules.get("mpidl.storage.sealed"):
        sealed._inputs.clear()


def _forget_stated_arithmetic() -> None:
    """Let each test get the notes that a process logs only once."""
    if ranks := sys.modules.get("mpidl.nn.ranks"):
        ranks.state_arithmetic.cache_clear()
    if weights := sys.modules.get("mpidl.torch.batches.weights"):
        weights.batch_weights.norm_calls = weights.BatchWeights().norm_calls


def _forget_backend() -> None:
    """Keep one test's choice of GPUs and backends from deciding those of the next."""
    from mpidl.base.accelerator.process import this_process

    this_process.has_gpu = None
    this_process.selects_gpus = False


@pytest.fixture(autouse="MPIDL_TEST_DEVICE" in os.environ)
def _reject_races() -> Generator[None]:
    """Fail a test in which a real GPU could have reordered two accesses to the same memory."""
    from tests.gpu.mock_torch import order

    yield
    races = order.take_races()
    assert not races, "\n".join(races)


@pytest.fixture(autouse=os.environ.get("MPIDL_TEST_GPU") != "1", scope="session")
def _hide_gpu_drivers(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep mpidl's advice independent of the GPUs that this machine has."""
    from mpidl.backend import select
    from mpidl.base import extras

    select.DRM = tmp_path_factory.mktemp("no-gpus")
    extras.NVIDIA_DRIVER = select.DRM / "version"


def _cupy_ops() -> Any:
    if os.environ.get("MPIDL_TEST_GPU") != "1":
        from tests.gpu.mock_cupy import device, fake_cupy

        fake_cupy.install()
        device.abandon_captures()
    from mpidl.backend.cupy_ops import CupyOps

    return CupyOps()


def _numpy_ops(use_c: bool) -> Any:
    from mpidl.backend.numpy_ops import NumpyOps

    ops = NumpyOps(use_c=use_c)
    if use_c and ops.level == "none":
        pytest.skip("the C kernels were not built")
    return ops


@pytest.fixture(params=["c", "numpy", "cupy"])
def ops(request: pytest.FixtureRequest) -> Any:
    """Every backend: NumPy with C kernels, pure NumPy, and CuPy.

    CuPy runs on a GPU if MPIDL_TEST_GPU=1, else on the stand-in.
    """
    return _cupy_ops() if request.param == "cupy" else _numpy_ops(request.param == "c")


@pytest.fixture
def gpu_ops() -> Any:
    """The CuPy backend alone."""
    return _cupy_ops()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let `-k cupy` select the tests that use `gpu_ops`, as it selects that case of `ops`."""
    if "gpu_ops" in getattr(item, "fixturenames", ()):
        item.extra_keyword_matches.add("cupy")


@pytest.fixture
def torch_backend() -> str:
    """The name of the PyTorch backend: on a real or emulated GPU if there is one, else the CPU."""
    torch = pytest.importorskip("torch")
    return "torch" if TORCH_GPU and torch.cuda.is_available() else "torch-cpu"


@pytest.fixture
def torch_ops(torch_backend: str) -> Any:
    """The PyTorch backend."""
    return mpidl.create_ops(torch_backend)


@pytest.fixture
def cupy_with_torch(torch_backend: str) -> Any:
    """The CuPy backend on a GPU that PyTorch can use too."""
    if torch_backend != "torch" or TORCH_GPU != "cupy":
        pytest.skip("needs a GPU, or the emulated device with CuPy")
    return _cupy_ops()


@pytest.fixture
def many_strips(gpu_ops: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The backend for GPUs, which cuts even small matrices into many strips."""
    from mpidl.backend.cuda import reductions

    monkeypatch.setattr(reductions, "SMALLEST", 16)
    reductions.count_strips.cache_clear()
    yield gpu_ops
    reductions.count_strips.cache_clear()


@pytest.fixture
def online(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let this process download models, unless the user has set HF_HUB_OFFLINE."""
    assert request.node.get_closest_marker("peer"), "only tests marked peer may use the network"
    constants = pytest.importorskip("huggingface_hub.constants")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", os.environ["USER_HF_HUB_OFFLINE"] != "0")


@pytest.fixture
def rng() -> np.random.Generator:
    return np.random.default_rng(1234)


@pytest.fixture
def one_thread() -> Iterator[None]:
    """With several threads, PyTorch's rounding depends on their number and on a row's position."""
    from threadpoolctl import threadpool_limits

    with threadpool_limits(1):
        yield


@pytest.fixture
def context() -> Any:
    from mpidl.comm.context import init

    return init()
