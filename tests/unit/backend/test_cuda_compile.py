"""Every CUDA source compiles to machine code for the GPUs of today's clusters, without a driver,
and spills no register.
"""

from __future__ import annotations

import pytest

from mpidl.backend import kernels
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS
from scripts.kernel_report import element_types, uses_tensor_cores
from tests.gpu.mock_cupy.harness import KERNEL
from tests.gpu.mock_cupy.nvrtc import report

pytest.importorskip("cuda.bindings.nvrtc", reason="cuda-bindings is not installed")
ARCHITECTURES = ["sm_80", "sm_90"]
# Of sizes of heads, each with the largest on both
HEADS = {
    "sm_80": {"f16": (32, 96, 128), "float": (80, 96)},
    "sm_90": {"f16": (80, 128), "float": (64, 96)},
}


CASES = [(family, real) for family in kernels.cuda_families() for real in element_types(family)]


@pytest.mark.ci("sm_80-optim-float", "sm_90-pointwise-f16")
@pytest.mark.slow
@pytest.mark.parametrize(("family", "real"), CASES)
@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_compiles_to_machine_code(family: str, real: str, architecture: str) -> None:
    names = [name for name, _ in KERNEL.findall(kernels.cuda_source(family))]
    cubin, log, found = report(family, real, architecture)
    assert cubin[:4] == b"\x7fELF"
    assert "warning" not in log, log
    assert names and set(found) == set(names)
    for name, (registers, shared, spilled) in found.items():
        assert spilled == 0, f"{name} spills {spilled} bytes"
        most = 255 if uses_tensor_cores(family) else 128
        assert registers <= most and shared <= 48 << 10, (name, registers, shared)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ARCHITECTURES)
@pytest.mark.parametrize("family", ["flash", "flash_backward"])
def test_attention_fits_the_registers_for_all_sizes_of_heads(
    family: str, architecture: str
) -> None:
    for real, heads in HEADS[architecture].items():
        for head in heads:
            variants = [[], ["-DEXACT=1"]] if real == "float" and head <= 80 else [[]]
            if family == "flash" and real != "float" and head <= 96:  # 32 rows per warp
                variants = [["-DWARPS=4"]]
            for more in variants:
                options = f"-DHEAD={head}", "-ftz=true", *more
                _, _, found = report(family, real, architecture, *options)
                assert found and not any(spilled for _, _, spilled in found.values()), options


@pytest.mark.slow
@pytest.mark.parametrize(("real", "group"), [("bf16", 2), ("bf16", 4), ("float", 4)])
def test_grouped_convolutions_spill_no_registers(real, group):
    _, _, found = report("grouped", real, "sm_90", f"-DGROUP={group}", "-ftz=true")
    assert found and not any(spilled for _, _, spilled in found.values())


@pytest.mark.ci
def test_the_table_and_the_sources_agree() -> None:
    sources = {
        family: [name for name, _ in KERNEL.findall(kernels.cuda_source(family))]
        for family in kernels.cuda_families()
    }
    wanted: dict[str, list[str]] = {family: [] for family in sources}
    for name, kernel in KERNELS.items():
        assert (CUDA in kernel.backends) == (kernel.cover is not None), name
        if CUDA in kernel.backends:
            wanted[kernel.family].append(name)
    assert {family: sorted(names) for family, names in sources.items()} == {
        family: sorted(names) for family, names in wanted.items()
    }
