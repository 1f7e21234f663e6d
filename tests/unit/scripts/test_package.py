"""What an installation contains."""

from __future__ import annotations

import os
import platform
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.paths import ROOT


@pytest.mark.slow
def test_each_module_and_kernel_is_installed(tmp_path: Path) -> None:
    """A folder that setuptools does not find is missed on other machines only."""
    command = [sys.executable, "setup.py", "-q", "egg_info", "--egg-base", str(tmp_path)]
    subprocess.run(
        [*command, "build_py", "--build-lib", str(tmp_path / "lib")],
        cwd=ROOT,
        check=True,
        capture_output=True,
        timeout=100,
    )
    lib = tmp_path / "lib" / "mpidl"
    listed = [path.relative_to(ROOT / "mpidl") for path in (ROOT / "mpidl").rglob("*.py")]
    missing = [path for path in listed if not (lib / path).is_file()]
    kernels = [
        path.relative_to(ROOT / "kernels")
        for pattern in ("cpu/*.[ch]", "cuda/*.cu*", "python/*.c")
        for path in (ROOT / "kernels").glob(pattern)
    ]
    missing += [path for path in kernels if not (lib / "_kernels" / path).is_file()]
    assert kernels and listed and missing == []


# Rejects the flags that match a pattern, and otherwise creates its output file
COMPILER = """#!/bin/bash
[[ $* =~ $REJECTED ]] && echo "unknown option" >&2 && exit 1
[[ $* = *-dM* ]] && echo "#define __AVX2__ 1" && echo "#define __SSE4_2__ 1" && exit
while [ "$1" != -o ]; do shift; done; : >"$2"
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs an x86-64 processor")
@pytest.mark.parametrize(
    ("rejected", "kernels", "levels"),
    [
        ("x86-64-v", "", ["v2", "v3", "v4"]),
        ("x86-64-v", "native", ["v3"]),
        ("x86-64-v|=native", "native", ["v2", "v3", "v4"]),
        ("-march|-fopenmp", "", ["generic"]),
        (".", "optional", []),
        (".", "", None),
    ],
)
def test_kernels_are_built_with_cc_as_far_as_it_can(tmp_path, rejected, kernels, levels):
    (tmp_path / "old-cc").write_text(COMPILER)
    folders = ["--build-lib", str(tmp_path / "lib"), "--build-temp", str(tmp_path / "temp")]
    variables = {"CC": f"bash {tmp_path}/old-cc", "REJECTED": rejected, "MPIDL_KERNELS": kernels}
    variables["XDG_CACHE_HOME"] = str(tmp_path / "cache")
    done = subprocess.run(
        [sys.executable, "setup.py", "-q", "build_ext", *folders],
        cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, timeout=100,
    )  # fmt: skip
    built = sorted(path.stem.rpartition("_")[2] for path in tmp_path.rglob("libmpidl_cpu_*.so"))
    assert (built if done.returncode == 0 else None) == levels, done.stderr
    assert ("MPIDL_KERNELS" in done.stderr) == (levels is None)


@pytest.mark.slow
@pytest.mark.needs("clients")
@pytest.mark.skipif(not shutil.which("clang"), reason="Clang is not installed")
@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs an x86-64 processor")
@pytest.mark.parametrize("level", ["v2", "v3", "v4"])
def test_clang_builds_the_kernels(tmp_path, monkeypatch, level):
    # The compilers of Cray, AMD and Intel are based on Clang, which lacks some GCC builtins.
    monkeypatch.setenv("CC", "clang")
    build = runpy.run_path(str(ROOT / "kernels/build.py"))
    flags = [*build["FLAGS"], *build["X86_LEVELS"][level][-1], "-O0", "-Wl,--no-undefined"]
    build["build_library"](tmp_path / "kernels.so", flags)
    assert b"mpidl_convolve_f32" in (tmp_path / "kernels.so").read_bytes()
