"""The C kernels with a model of the instructions that this processor may lack (kernels/cpu/dots.h).

Their sources are those of the library; only the instructions are plain C.
"""

from __future__ import annotations

import ctypes
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SOURCES = Path(__file__).parents[3] / "kernels" / "cpu"
FAMILIES = "gemm", "columns", "pointwise", "attention"
PLAIN = "threads", "packed", "processor", "bfloat16", "int8"
FLAGS = ("-std=gnu11", "-O0", "-ffp-contract=fast", "-fPIC", "-Wno-psabi", "-DMPIDL_MODEL")

# Instructions that `mpidl_allow_dots` leaves to kernels
AVX_VNNI, AVX512_VNNI, AVX512_BF16, AMX = 1, 2, 4, 8


def build(folder: Path) -> ctypes.CDLL | None:
    """Compile them into a folder; None without a compiler or on a processor without AVX2."""
    compiler = shutil.which("cc")
    if compiler is None or "avx2" not in Path("/proc/cpuinfo").read_text():
        return None
    jobs: list[tuple[str, list[str], str]]
    jobs = [
        ("kernels", [f'-DFAMILY="{name}_impl.h"', f"-DREAL_BYTES={size}"], f"{name}{size}")
        for name in FAMILIES
        for size in (4, 8)
    ]
    jobs += [(name, [], name) for name in PLAIN]

    def compile_one(job: tuple[str, list[str], str]) -> str:
        source, defines, name = job
        made = str(folder / f"{name}.o")
        command = [compiler, *FLAGS, "-march=x86-64-v3", "-fopenmp", *defines]
        subprocess.run([*command, "-c", SOURCES / f"{source}.c", "-o", made], check=True)
        return made

    with ThreadPoolExecutor(2) as pool:
        objects = list(pool.map(compile_one, jobs))
    target = folder / "model.so"
    linked = ["-shared", "-fopenmp", "-Wl,--wrap=GOMP_parallel", "-o", str(target), *objects, "-lm"]
    subprocess.run([compiler, *linked], check=True)
    return ctypes.CDLL(str(target))
