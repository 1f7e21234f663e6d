"""Optional GPU fast paths. Each is enabled only if it passes its self-test on the device.

`ops.fast_paths["NAME"]` is True if fast path NAME is enabled. Every fast path needs a fallback, an
entry in `FAST_PATHS`, and an operation in `mpidl.backend.self_test_inputs.operations` that the
self-test runs with and without it. If it has its own kernel families, call `ops._test_kernels` with
one of them before reading its entry in `ops.fast_paths`.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from mpidl.backend.self_test_inputs import operations
from mpidl.backend.self_test_inputs.operations import Operation
from mpidl.backend.table import KERNELS

BASIC_FAMILY = "pointwise"  # every model needs it, and the matmuls are tested with it


@dataclass(frozen=True)
class GpuFastPath:
    """An optional fast GPU implementation of an operation, with a slower fallback.

    Attributes:
        meaning: Description shown by `mpidl doctor --gpu`.
        instead: Description of the fallback.
        trial: Operation that exercises the fast path or its fallback.
        families: Kernel families that only this fast path uses. If one fails, the path is disabled.
            A path without families is tested with `BASIC_FAMILY`.
        capability: Minimum compute capability.
        timed: Whether to disable the path if it is slower than its fallback. False if other
            features depend on it.
        single: Whether to test it in float32 only, not also in a 16-bit dtype.
        others: More operations, which need other compiled variants of the kernels. They are
            compared, but not timed.
        needs: Other fast paths without which the test would not exercise this one.
    """

    meaning: str
    instead: str
    trial: Operation
    families: tuple[str, ...] = ()
    capability: tuple[int, int] = (0, 0)
    timed: bool = True
    single: bool = False
    others: tuple[Operation, ...] = ()
    needs: tuple[str, ...] = ()

    @property
    def kernels(self) -> set[str]:
        """The names of all kernels in `families`."""
        return {name for name, kernel in KERNELS.items() if kernel.family in self.families}


# By the name of the cuBLASLt epilogue: what it fuses into a matmul, and its test
_EPILOGUES: dict[str, tuple[str, Operation]] = {
    "BIAS": ("bias", operations.biased),
    "RELU_BIAS": ("bias and ReLU for inference", partial(operations.biased, relu=True)),
    "RELU_AUX_BIAS": ("bias and ReLU", partial(operations.activated, kind="relu")),
    "GELU_AUX_BIAS": ("bias and GELU", partial(operations.activated, kind="gelu_tanh")),
    "DRELU": ("ReLU gradient", partial(operations.activated, kind="relu", backward=True)),
    "DGELU": ("GELU gradient", partial(operations.activated, kind="gelu_tanh", backward=True)),
    "BGRADA": ("bias gradient", operations.bias_gradient),
}
_ALL_HEADS = tuple(partial(operations.attention, dim=dim) for dim in range(16, 129, 16))
_OTHER_CONVOLUTIONS = (
    operations.medium_convolution,
    operations.unaligned_convolution,
    operations.stem_convolution,
)
FAST_PATHS: dict[str, GpuFastPath] = {
    "cublaslt": GpuFastPath(
        "matmuls with cuBLASLt", "cuBLAS, without CUDA graphs", operations.product, timed=False
    ),
    **{
        f"epilogue {name}": GpuFastPath(
            f"{fused} fused into matmuls",
            "separate kernels",
            operation,
            needs=("cublaslt", *["epilogue RELU_AUX_BIAS"] * (name == "DRELU")),
        )
        for name, (fused, operation) in _EPILOGUES.items()
    },
    "fused_residual": GpuFastPath(
        "residual additions fused into matmuls",
        "separate kernels",
        operations.residual_product,
        needs=("cublaslt",),
    ),
    "tf32": GpuFastPath(
        "float32 matmuls on tensor cores, if backend.tf32 is on",
        "full-precision matmuls",
        operations.rounded_product,
        capability=(8, 0),
        timed=False,
        single=True,
        needs=("cublaslt",),
    ),
    "graphs": GpuFastPath("CUDA graphs", "eager launches", operations.graph, needs=("cublaslt",)),
    "matrix_modes": GpuFastPath(
        "truncated Fourier transforms as matmuls",
        "cuFFT, without CUDA graphs",
        operations.few_modes,
        ("fft",),
        timed=False,
        single=True,
    ),
    "implicit_convolution": GpuFastPath(
        "16-bit implicit-GEMM convolutions",
        "im2col and matmul",
        operations.convolution,
        ("conv", "conv_gradients", "conv_sum"),
        (8, 0),
        others=_OTHER_CONVOLUTIONS,
    ),
    "exact_convolution": GpuFastPath(
        "float32 convolutions on tensor cores (3xTF32)",
        "im2col and matmul",
        operations.convolution,
        ("conv", "conv_gradients", "conv_sum"),
        (8, 0),
        single=True,
        others=_OTHER_CONVOLUTIONS,
    ),
    "grouped_convolution": GpuFastPath(
        "direct depthwise and grouped convolutions",
        "a matmul for each group",
        operations.grouped_convolution,
        ("grouped",),
        others=tuple(partial(operations.grouped_convolution, group=group) for group in (2, 4)),
    ),
    "exact_attention": GpuFastPath(
        "float32 attention on tensor cores (3xTF32)",
        "one warp per query",
        operations.attention,
        ("flash", "flash_backward"),
        (8, 0),
        single=True,
        others=_ALL_HEADS,
    ),
    "flash_attention": GpuFastPath(
        "16-bit attention on tensor cores",
        "one warp per query",
        operations.attention,
        ("flash", "flash_backward"),
        (8, 0),
        others=_ALL_HEADS,
    ),
}
# Operations without a fallback, each with the kernel family that it tests. "fft" stands for cuFFT.
OPERATIONS: dict[str, tuple[str, Operation]] = {
    "matrix products": (BASIC_FAMILY, operations.product),
    "convolutions": ("im2col", operations.convolution),
    "attention": ("attention", operations.attention),
    "batch norm": ("segments", operations.batch_norm),
    "group norm": ("group_norm", operations.group_norm),
    "losses of fields": ("softmax", operations.field_loss),
    "cached keys and values": ("cache", operations.caching),
    "Fourier transforms": ("fft", operations.transform),
    "largest elements": ("compress", operations.largest),
    "sums": (BASIC_FAMILY, operations.whole_sum),
    "rounding to 16 bits": (BASIC_FAMILY, operations.rounding),
}
_enabled: dict[int, dict[str, bool]] = {}  # enabled fast paths, by device


def enabled_fast_paths(device: int) -> dict[str, bool]:
    """Return which fast paths are enabled on a device. The default is all of them."""
    return dict.fromkeys(FAST_PATHS, True) | _enabled.get(device, {})


def disable_fast_paths(device: int, unused: dict[str, str]) -> None:
    """Disable the fast paths in `unused` on a device in this process, and enable the rest."""
    _enabled[device] = {name: name not in unused for name in FAST_PATHS}
