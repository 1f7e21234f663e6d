"""Results of the GPU self-test, cached in the user's cache directory.

There is one file per combination of GPU model, driver, library versions, mpidl version and kernel
sources, so all nodes of a partition share it. An unreadable file counts as a cache miss.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import platform
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

import mpidl
from mpidl.backend import kernels
from mpidl.backend.cuda.checks.fast_paths import FAST_PATHS
from mpidl.base.accelerator.process import identify_gpu
from mpidl.base.files import write_file
from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE

COMPILING = "compiling"  # name of the precompilation step, whose failure is ignored
PATIENCE = 600  # seconds that ranks wait while another rank tests their GPU


class TrialResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The result of one GPU self-test.

    Attributes:
        name: What was tested; see `GpuTrial.name`.
        gap: Error against NumPy as a multiple of the rounding tolerance. Above 1 is a failure.
        seconds: Run time with the fast path, or 0 if it was not timed.
        without: Run time in seconds with the fallback.
        problem: Why the test did not complete, or empty if it did.
        compiles: False if the problem is a compile error.
        failed_on: The GPU of each consecutive run with a reproducible failure; see `locate_gpu`.
    """

    name: str
    gap: float = 0.0
    seconds: float = 0.0
    without: float = 0.0
    problem: str = ""
    compiles: bool = True
    failed_on: tuple[str, ...] = ()

    @property
    def subject(self) -> str:
        """The name without the kernel variant."""
        return self.name.partition(" (")[0]

    @property
    def is_reproducible(self) -> bool:
        """Whether the test failed by a wrong result, a compile error or being too slow.

        Other failures, such as a full memory or a timeout, depend on the state of the node.
        """
        return bool(self.reason) and (not self.problem or not self.compiles)

    def is_final(self, gpu: str) -> bool:
        """Return whether a run on `gpu` may reuse this result instead of repeating the test.

        A success is always reused. A failure is reused only if it occurred twice on this GPU, or
        once each on two GPUs. This keeps one faulty or busy GPU from disabling code for all GPUs of
        the same model.
        """
        is_confirmed = self.failed_on.count(gpu) > 1 or len(set(self.failed_on)) > 1
        return not self.reason or is_confirmed

    @property
    def reason(self) -> str:
        """Why the tested code must not be used, or empty if it passed."""
        if self.problem:
            return self.problem
        if not self.gap <= 1:
            return f"its results differ from the CPU's by {self.gap:.3g} times the tolerance"
        if self.seconds > 1.1 * self.without:
            return f"{self.seconds * 1e3:.3g} ms, {self.without * 1e3:.3g} ms without it"
        return ""


class GpuVerdict(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Self-test results of one GPU.

    Attributes:
        gpu: Description of the GPU, its driver and the tested software versions.
    """

    gpu: str
    findings: tuple[TrialResult, ...] = ()

    @property
    def unused(self) -> dict[str, str]:
        """The fast paths that must be disabled, each with the reason."""
        disabled = {}
        reasons = {finding.subject: finding.reason for finding in self.findings if finding.reason}
        for name, path in FAST_PATHS.items():
            tests = [f"way {name}", *(f"kernel {kernel}" for kernel in path.kernels)]
            if reason := next((reasons[trial] for trial in tests if trial in reasons), ""):
                disabled[name] = reason
        return disabled

    @property
    def problem(self) -> str:
        """The first failed test that has no fallback implementation, or "" if the GPU is usable."""
        spared = {f"kernel {kernel}" for path in FAST_PATHS.values() for kernel in path.kernels}
        spared |= {f"way {name}" for name in FAST_PATHS}
        for finding in self.findings:
            if finding.reason and finding.subject not in spared:
                return f"{finding.name} fails on it ({finding.reason})"
        return ""


_unsaved: dict[str, GpuVerdict] = {}  # by identity


def identity(device: int) -> str:
    """Return a string that identifies a GPU model, its driver and the software versions."""
    import cupy

    from mpidl.backend.cuda.matmul import cublaslt

    runtime = cupy.cuda.runtime
    properties = runtime.getDeviceProperties(device)
    name: Any = properties["name"]
    name = name.decode() if isinstance(name, bytes) else name
    versions = {
        "driver": runtime.driverGetVersion,
        "CUDA": runtime.runtimeGetVersion,
        "NVRTC": lambda: ".".join(map(str, cupy.cuda.nvrtc.getVersion())),
        "cuBLASLt": lambda: cublaslt.open_library().cublasLtGetVersion(),
        "cuFFT": lambda: cupy.cuda.cufft.getVersion(),
    }
    libraries = ", ".join(f"{key} {_read_version(read)}" for key, read in versions.items())
    packages = f"CuPy {cupy.__version__}, mpidl {mpidl.__version__} ({_digest_of_kernels()})"
    return f"{name} ({properties['major']}.{properties['minor']}), {libraries}, {packages}"


def locate_gpu(device: int) -> str:
    """Return the host name and the identifier of a GPU."""
    return f"{platform.node()} {identify_gpu(device)}"


def _read_version(read: Callable[[], object]) -> object:
    try:
        return read()
    except (ImportError, OSError, RuntimeError):
        return "missing"


@cache
def _digest_of_kernels() -> str:
    digest = hashlib.sha256()
    for family in kernels.cuda_families():
        digest.update(kernels.cuda_source(family).encode())
    return digest.hexdigest()[:12]


def verdict_path(gpu: str) -> Path:
    """Return the cache file for the GPU with identity `gpu`."""
    folder = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
    return folder / "mpidl" / "gpu" / f"{hashlib.sha256(gpu.encode()).hexdigest()[:20]}.json"


def load_verdict(gpu: str) -> GpuVerdict | None:
    """Return the cached results of a GPU, or None if they are missing or invalid."""
    if gpu in _unsaved:
        return _unsaved[gpu]
    try:
        cached = decode_json(verdict_path(gpu).read_bytes(), GpuVerdict)
    except (OSError, *UNDECODABLE):
        return None
    return cached if cached.gpu == gpu and cached.findings else None


def save_verdict(verdict: GpuVerdict) -> None:
    """Add results to the cache of a GPU, or keep them in memory if it cannot be written."""
    earlier = load_verdict(verdict.gpu) or verdict
    findings = {finding.name: finding for finding in (*earlier.findings, *verdict.findings)}
    verdict = GpuVerdict(verdict.gpu, tuple(findings.values()))
    try:
        write_file(verdict_path(verdict.gpu), msgspec.json.format(msgspec.json.encode(verdict)))
    except OSError:
        _unsaved[verdict.gpu] = verdict
    else:
        _unsaved.pop(verdict.gpu, None)


@contextmanager
def alone(gpu: str) -> Iterator[None]:
    """Hold a file lock so that only one process tests a GPU; stop waiting after a timeout."""
    path = verdict_path(gpu).with_suffix(".lock")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        handle = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError:  # no cache directory: every process runs the self-test
        yield
        return
    try:
        _lock(handle)
        yield
    finally:
        os.close(handle)


def _lock(handle: int) -> None:
    end = time.monotonic() + PATIENCE
    while time.monotonic() < end:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(0.1)
        except OSError:  # a file system without locks
            return
        else:
            return
