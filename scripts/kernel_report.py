"""Registers, shared memory and spills of every CUDA kernel, as the compiler reports them: python
scripts/kernel_report.py

Needs NVRTC and cuda-bindings, no GPU; nvdisasm (conda-forge: cuda-nvdisasm) to count instructions
of tensor cores. `make kernel-report` runs it.
"""

from __future__ import annotations

import re
import subprocess
import tempfile
from collections.abc import Callable
from typing import Any

from mpidl.backend import kernels

ACCUMULATOR = {"float": "float", "double": "double", "f16": "float", "bf16": "float"}
COMMON = ("-DCOLS=128", "-DWHOLE=1", "-DHEAD=64")  # constants of kernels on tensor cores
Compiler = Callable[[str, list[str]], tuple[bytes, str]]
ENTRY = re.compile(
    r"Compiling entry function '(\w+)'.*?(\d+) bytes spill stores, (\d+) bytes spill loads"
    r".*?Used (\d+) registers([^\n]*)",
    re.S,
)


def uses_tensor_cores(family: str) -> bool:
    """Return whether a CUDA source includes mma.cuh, which needs compute capability 8.0."""
    included: set[str] = set()
    kernels.expand_includes((kernels.kernel_folder() / f"cuda/{family}.cu").read_text(), included)
    return "mma.cuh" in included


def element_types(family: str) -> tuple[str, ...]:
    """Return the C types that the macro REAL can stand for in a CUDA source file."""
    if uses_tensor_cores(family):
        return ("float", "f16", "bf16")
    return ("float", "f16", "bf16", "double")


def compile_cubin(code: str, options: list[str]) -> tuple[bytes, str]:
    """Machine code and the compiler's log. Raises RuntimeError with the log."""
    from cuda.bindings import nvrtc

    def call(function: Any, *args: Any) -> Any:
        status, *rest = function(*args)
        if status != nvrtc.nvrtcResult.NVRTC_SUCCESS:
            raise RuntimeError(str(status))
        return rest[0] if rest else None

    program = call(nvrtc.nvrtcCreateProgram, code.encode(), b"kernel.cu", 0, [], [])
    encoded = [option.encode() for option in options]
    (status,) = nvrtc.nvrtcCompileProgram(program, len(encoded), encoded)

    def read(size: Any, content: Any) -> bytes:
        """What NVRTC writes into bytes. One more: Python shares those of a single character."""
        count = call(size, program)
        held = b" " * (count + 1)
        call(content, program, held)
        return held[:count]

    log = read(nvrtc.nvrtcGetProgramLogSize, nvrtc.nvrtcGetProgramLog)
    if status != nvrtc.nvrtcResult.NVRTC_SUCCESS:
        raise RuntimeError(log.decode())
    return read(nvrtc.nvrtcGetCUBINSize, nvrtc.nvrtcGetCUBIN), log.decode()


def report(
    family: str, real: str, architecture: str, *more: str, compiler: Compiler = compile_cubin
) -> tuple[bytes, str, dict[str, tuple[int, int, int]]]:
    """Machine code, log, and (registers, bytes of shared memory, bytes spilled) for each kernel of
    a family; `more`: further options of the compiler.
    """
    options = [
        f"--gpu-architecture={architecture}",
        "--std=c++17",
        f"-DREAL={real}",
        f"-DACC={ACCUMULATOR[real]}",
        "--ptxas-options=-v",
        *more,
    ]
    cubin, log = compiler(kernels.cuda_source(family), options)
    found = {}
    for name, stores, loads, registers, rest in ENTRY.findall(log):
        shared = re.search(r"(\d+) bytes smem", rest)
        found[name] = (int(registers), int(shared[1]) if shared else 0, int(stores) + int(loads))
    return cubin, log, found


def tensor_instructions(cubin: bytes) -> dict[str, int]:
    """How many products of matrices the machine code of each kernel has, by name."""
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(cubin)
        file.flush()
        command = ["nvdisasm", "-c", file.name]
        code = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    _, *parts = re.split(r"^\s*\.text\.(\w+):", code, flags=re.M)
    return {
        name: len(re.findall(r"\b[HQ]G?MMA\.", text))
        for name, text in zip(parts[::2], parts[1::2], strict=True)
    }


def tensor_table() -> str:
    """A Markdown table of the kernels on tensor cores, for sm_90, each for common sizes."""
    lines = [
        "| kernel | elements | registers | shared memory | spills | products in its code |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for family in kernels.cuda_families():
        if not uses_tensor_cores(family):
            continue
        for real in element_types(family):
            stacked = ["-DWARPS=4"] * (family == "flash" and real != "float")  # as launched
            cubin, _, found = report(family, real, "sm_90", *COMMON, *stacked)
            products = tensor_instructions(cubin)
            lines += [
                f"| {family}: {name} | {real} | {registers} | {shared} | {spilled} "
                f"| {products[name]} |"
                for name, (registers, shared, spilled) in sorted(found.items())
            ]
    return "\n".join(lines)


def table() -> str:
    """A Markdown table of all other kernels, float for sm_80 and sm_90."""
    lines = [
        "| kernel | registers sm_80 | sm_90 | shared memory | spills |",
        "| --- | --- | --- | --- | --- |",
    ]
    for family in kernels.cuda_families():
        if uses_tensor_cores(family):
            continue
        old, new = (report(family, "float", architecture)[2] for architecture in ("sm_80", "sm_90"))
        for name in sorted(new):
            spilled = old[name][2] + new[name][2]
            lines.append(
                f"| {family}: {name} | {old[name][0]} | {new[name][0]} | {new[name][1]} "
                f"| {spilled} |"
            )
    return "\n".join(lines)


def main() -> None:
    print(f"float32, as ptxas reports them:\n\n{table()}\n")
    print(f"On tensor cores, for sm_90 ({' '.join(COMMON)}):\n\n{tensor_table()}")


if __name__ == "__main__":
    main()
