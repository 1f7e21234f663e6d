"""The matmul's tiles at irregular sizes, including those of AVX-512 on a processor without it."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.paths import ROOT

pytestmark = [
    pytest.mark.ci,
    pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler"),
]
SOURCES = ROOT / "kernels/cpu"
TARGETS = {"wide": "-DMPIDL_WIDE_VECTORS", "native": "-march=native"}


def check(folder, cases, *flags):
    files = Path(__file__).with_name("gemm_check.c"), SOURCES / "threads.c"
    # The linker drops the unused entry point for bfloat16, which would need further files.
    linking = "-ffunction-sections", "-Wl,--gc-sections,--wrap=GOMP_parallel", "-fopenmp", "-lm"
    program = folder / "check"
    command = ["cc", "-Wno-psabi", f"-I{SOURCES}", *flags, *files, *linking, "-o", program]
    subprocess.run(command, check=True)
    variables = os.environ | {"OMP_WAIT_POLICY": "passive", "ASAN_OPTIONS": "detect_leaks=0"}
    subprocess.run([program, str(cases)], env=variables, check=True)


@pytest.mark.parametrize("size", [4, 8])
def test_the_tiles_of_avx512(tmp_path, size):
    check(tmp_path, 200, TARGETS["wide"], f"-DREAL_BYTES={size}")


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 8])
@pytest.mark.parametrize("target", TARGETS)
def test_the_sanitizers_find_nothing(tmp_path, target, size):
    sanitizers = "-fsanitize=address,undefined", "-fno-sanitize-recover=all"
    check(tmp_path, 600, TARGETS[target], f"-DREAL_BYTES={size}", *sanitizers)
