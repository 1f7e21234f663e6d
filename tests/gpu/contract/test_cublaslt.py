"""cuBLASLt as its header and its library have it: what needs no device."""

from __future__ import annotations

import ctypes
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytestmark = [pytest.mark.environments("real-cupy"), pytest.mark.slow]

PREFIXES = {
    "DataType": "CUDA_",
    "Compute": "CUBLAS_",
    "CublasStatus": "CUBLAS_STATUS_",
    "Epilogue": "CUBLASLT_EPILOGUE_",
    "Descriptor": "CUBLASLT_MATMUL_DESC_",
    "LayoutAttribute": "CUBLASLT_MATRIX_LAYOUT_",
    "Preference": "CUBLASLT_MATMUL_PREF_",
    "ReductionScheme": "CUBLASLT_REDUCTION_SCHEME_",
}
# Prints the value of each enumerator, the size of the result of a heuristic, and the sizes of the
# arguments of each function, those of pointers as 0.
PROGRAM = """
#include <cublasLt.h>
#include <cstddef>
#include <cstdio>
#include <type_traits>
template <class R, class... A> void show(const char *name, R (*)(A...)) {
    std::printf("%%s", name);
    (std::printf(" %%zu", std::is_pointer<A>::value ? size_t(0) : sizeof(A)), ...);
    std::printf("\\n");
}
int main() {
    std::printf("HeuristicResult %%zu %%zu %%zu\\n", sizeof(cublasLtMatmulHeuristicResult_t),
                offsetof(cublasLtMatmulHeuristicResult_t, workspaceSize),
                offsetof(cublasLtMatmulHeuristicResult_t, state));
%s
}
"""

# Macros of a header that only the wheel of the compiler nvcc has
MACROS = (
    *("CUDARTAPI", "CUDARTAPI_CDECL", "__device_builtin__", "__cudart_builtin__", "__host__"),
    *("__device__", "__forceinline__", "__device_builtin_texture_type__"),
    *("__device_builtin_surface_type__", "__builtin_align__(n)", "__align__(n)"),
)


def write_headers(folder: Path) -> None:
    """What the header includes and the wheels of the libraries do not have."""
    (folder / "crt").mkdir()
    macros = "".join(f"#define {name}\n" for name in MACROS)
    (folder / "crt" / "host_defines.h").write_text(macros)
    for name, types in (("fp16", ("__half", "__half2")), ("bf16", ("__nv_bfloat16",))):
        text = "".join(f"struct {kind} {{ unsigned short bits; }};\n" for kind in types)
        (folder / f"cuda_{name}.h").write_text(f"#pragma once\n{text}")


def header_folders() -> list[str]:
    """Where the wheels of NVIDIA have their headers."""
    import nvidia

    return [str(path) for root in nvidia.__path__ for path in Path(root).glob("**/include")]


def declared() -> Iterator[tuple[str, list[int]]]:
    """The same lines from `mpidl.backend.cuda.matmul.cublaslt`."""
    from mpidl.backend.cuda.matmul import cublaslt

    result = cublaslt.HeuristicResult
    offsets = result.workspaceSize.offset, result.state.offset
    yield "HeuristicResult", [ctypes.sizeof(result), *offsets]
    for name, prefix in PREFIXES.items():
        for member in getattr(cublaslt, name):
            yield prefix + member.name, [int(member)]
    for name, kinds in cublaslt.PROTOTYPES.items():
        yield name, [0 if kind is ctypes.c_void_p else ctypes.sizeof(kind) for kind in kinds]


def test_numbers_and_arguments_are_those_of_the_header(tmp_path: Path) -> None:
    folders = header_folders()
    if not any((Path(folder) / "cublasLt.h").exists() for folder in folders):
        pytest.skip("no wheel of cuBLAS is installed")
    if shutil.which("g++") is None:
        pytest.skip("needs g++")
    lines = [
        f'show<>("{name}", (decltype(&{name}))nullptr);'
        if name.startswith("cublasLt")
        else f'std::printf("{name} %lld\\n", (long long){name});'
        for name, _ in declared()
        if name != "HeuristicResult"
    ]
    write_headers(tmp_path)
    source = tmp_path / "numbers.cpp"
    source.write_text(PROGRAM % "\n".join(lines))
    program = tmp_path / "numbers"
    places = [f"-I{folder}" for folder in (tmp_path, *folders)]
    command = ["g++", "-std=c++17", str(source), "-o", str(program), *places]
    subprocess.run(command, check=True)
    text = subprocess.run([program], check=True, capture_output=True, text=True).stdout
    found = {
        name: [int(n) for n in numbers] for name, *numbers in map(str.split, text.splitlines())
    }
    assert found == dict(declared())


def test_the_library_takes_the_description_of_a_product(monkeypatch: pytest.MonkeyPatch) -> None:
    """All but the choice of an algorithm, for which it asks the device."""
    from mpidl.backend.cuda.matmul import cublaslt
    from mpidl.backend.cuda.matmul.plan import Problem, ProductPlan, Side

    def create(self: Any, name: str, *args: int) -> int:
        return 0 if name == "cublasLtCreate" else make(self, name, *args)

    make = cublaslt.CublasLt.create
    monkeypatch.setattr(cublaslt.CublasLt, "create", create)
    side = Side(cublaslt.DataType.R_16BF, 64, 64, 64)
    how = cublaslt.Compute.COMPUTE_32F, cublaslt.Epilogue.GELU_AUX_BIAS
    problem = Problem(side, side, side, *how, alignment=16)
    assert not ProductPlan(cublaslt.CublasLt(), problem).supported
