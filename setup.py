"""Builds the C kernels of kernels/cpu as shared libraries, one for each instruction-set level.

The libraries do not depend on Python; mpidl.backend.kernels loads the best one for the processor.
CC names the compiler. The installation fails if no library can be built, unless MPIDL_KERNELS is
"optional"; mpidl then runs on NumPy alone. MPIDL_KERNELS=native builds only the best level of this
processor.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import platform
import shlex
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from setuptools import Extension, find_packages, setup
from setuptools.command.build_ext import build_ext
from setuptools.errors import SetupError

HERE = Path(__file__).parent
SOURCES = sorted(str(p.relative_to(HERE)) for p in (HERE / "kernels" / "cpu").glob("*.c"))
TEMPLATE = "kernels/cpu/kernels.c"
FAMILIES = sorted(
    p.name for p in (HERE / "kernels" / "cpu").glob("*_impl.h") if p.name != "math_impl.h"
)
COMPILER = shlex.split(os.environ.get("CC", "")) or ["cc"]
# Single features, since GCC before 11 and Clang before 12 do not know -march=x86-64-v2
V2 = ["-msse4.2", "-mpopcnt", "-mcx16"]
V3 = [*V2, "-mavx2", "-mfma", "-mbmi", "-mbmi2", "-mf16c", "-mlzcnt", "-mmovbe"]
V4 = [*V3, "-mavx512f", "-mavx512bw", "-mavx512cd", "-mavx512dq", "-mavx512vl"]
WIDE = "-mprefer-vector-width=512"
# For each level, alternative flags in order of preference
X86_LEVELS = {
    "v2": [["-march=x86-64-v2"], ["-march=x86-64", *V2]],
    "v3": [["-march=x86-64-v3"], ["-march=x86-64", *V3]],
    "v4": [["-march=x86-64-v4", WIDE], ["-march=x86-64", *V4, WIDE], ["-march=x86-64", *V4]],
}
# The baseline comes last: on x86-64 it is built only if v2 cannot be.
LEVELS = (X86_LEVELS if platform.machine() in ("x86_64", "AMD64") else {}) | {"generic": [[]]}
# A compiler without OpenMP still gives kernels, for one thread.
THREADS = (["-fopenmp", "-Wl,--wrap=GOMP_parallel"], [])
# When tuning for AMD, GCC splits the multiply-adds of some tiles. A row of a matmul would then be
# rounded differently depending on the number of rows.
ALWAYS_FUSED = "--param=avoid-fma-max-bits=0"
FLAGS = [
    "-std=gnu11",
    "-O3",
    "-ffp-contract=fast",
    "-fno-math-errno",
    "-fno-trapping-math",
    "-fPIC",
    "-falign-functions=64",  # else the speed of a tile depends on what is linked before it
    "-Wall",
]
# The macro by which a compiler announces each level, best first
LEVEL_MACROS = {"v4": "__AVX512VL__", "v3": "__AVX2__", "v2": "__SSE4_2__"}
# All levels share these threads, one per core that this process may use.
COMPILERS = ThreadPoolExecutor(
    len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
)


def numpy_headers() -> list[str]:
    """Where NumPy's C headers lie; nowhere without NumPy, and then there is no compiled binder."""
    try:
        import numpy
    except ImportError:
        return []
    return [numpy.get_include()]


def build_library(target: Path, flags: list[str]) -> None:
    """Compile every family of kernels and every other source on its own, and link them.

    A translation unit of all families is inlined less: its matrix products took 3 to 9 % longer.
    """
    jobs = [(TEMPLATE, [f'-DFAMILY="{family}"'], Path(family).stem) for family in FAMILIES]
    jobs += [(source, [], Path(source).stem) for source in SOURCES if source != TEMPLATE]
    with tempfile.TemporaryDirectory() as folder:
        # Fail at once if the compiler or the linker rejects a flag.
        Path(folder, "trial.c").write_text("int trial(void) { return 0; }\n")
        trial = "-shared", f"{folder}/trial.c", "-o", f"{folder}/trial.so"
        run(*COMPILER, *flags, *trial)
        with contextlib.suppress(subprocess.CalledProcessError):  # unknown before GCC 8
            run(*COMPILER, "-Werror", ALWAYS_FUSED, *trial)
            flags = [*flags, ALWAYS_FUSED]

        def compile_one(job: tuple[str, list[str], str]) -> str:
            source, defines, name = job
            made = f"{folder}/{name}.o"
            run(*COMPILER, *flags, *defines, "-c", source, "-o", made)
            return made

        objects = list(COMPILERS.map(compile_one, jobs))
        run(*COMPILER, *flags, "-shared", "-o", str(target), *objects, "-lm")


def run(*command: str) -> str:
    return subprocess.run(command, check=True, cwd=HERE, capture_output=True, text=True).stdout


def choose_levels() -> list[str]:
    """Return the optimized levels to build."""
    levels = [level for level in LEVELS if level != "generic"]
    if os.environ.get("MPIDL_KERNELS") == "native":
        with contextlib.suppress(OSError, subprocess.CalledProcessError):
            macros = run(*COMPILER, "-march=native", "-dM", "-E", "-xc", os.devnull)
            return [level for level, macro in LEVEL_MACROS.items() if macro in macros][:1]
    return levels


class BuildKernels(build_ext):
    """Compile the sources into one library per level, beside the sources' package."""

    def build_extensions(self) -> None:
        self.failures: dict[str, str] = {}
        for level in LEVELS:
            self.library_path(level).unlink(missing_ok=True)  # of an earlier build
        levels = choose_levels()
        with ThreadPoolExecutor() as pool:
            builds = pool.map(self.build_level, levels)
            super().build_extensions()
            list(builds)
        if not levels or levels[0] in self.failures:
            self.build_level("generic")
        for level, detail in self.failures.items():
            print(f"mpidl: no C kernels of level {level}: {detail}", file=sys.stderr)
        is_optional = os.environ.get("MPIDL_KERNELS") == "optional"
        if self.failures.keys() == {*levels, "generic"} and not is_optional:
            raise SetupError(
                f"mpidl: the compiler {shlex.join(COMPILER)!r} (CC) cannot build the C kernels:\n"
                f"{self.failures['generic'].strip()[-1000:]}\n"
                "what to do: set CC to GCC 7 or newer, or to Clang (module load gcc; export "
                "CC=gcc). To install without kernels, which is several times slower on CPUs, "
                "export MPIDL_KERNELS=optional"
            )

    def build_extension(self, ext: Extension) -> None:
        if not ext.name.rsplit(".", 1)[1].startswith("lib"):
            # Optional: without Python.h mpidl calls the kernels through ctypes
            super().build_extension(ext)

    def library_path(self, level: str) -> Path:
        return Path(self.get_ext_fullpath(f"mpidl._kernels.libmpidl_cpu_{level}")).resolve()

    def build_level(self, level: str) -> None:
        target = self.library_path(level)
        target.parent.mkdir(parents=True, exist_ok=True)
        for threads, features in itertools.product(THREADS, LEVELS[level]):
            try:
                build_library(target, [*FLAGS, *threads, *features])
                return
            except (OSError, subprocess.CalledProcessError) as error:
                detail = getattr(error, "stderr", "") or str(error)
        self.failures[level] = detail

    def get_ext_filename(self, fullname: str) -> str:
        if not fullname.rsplit(".", 1)[-1].startswith("lib"):
            return str(super().get_ext_filename(fullname))
        return fullname.replace(".", "/") + ".so"

    def copy_extensions_to_source(self) -> None:
        for ext in self.extensions:
            built = Path(self.build_lib) / self.get_ext_filename(ext.name)
            wanted = HERE / "kernels" / built.name
            # Renamed: a job that runs keeps its library; writing into that would crash it
            if built.exists():
                partial = wanted.with_suffix(".partial")
                partial.write_bytes(built.read_bytes())
                partial.replace(wanted)
            else:
                wanted.unlink(missing_ok=True)  # else kernels of an older source would run


setup(
    # kernels/ and docs/ are installed as packages, which no search below mpidl/ can find
    packages=find_packages(include=["mpidl", "mpidl.*"], exclude=["mpidl._kernels"])
    + ["mpidl._kernels", "mpidl._docs"],
    ext_modules=[
        Extension(f"mpidl._kernels.libmpidl_cpu_{level}", SOURCES, optional=True)
        for level in LEVELS
    ]
    + [
        Extension("mpidl._kernels.fast_shared", ["kernels/python/fast_shared.c"], optional=True),
        *(
            Extension(
                f"mpidl._kernels.{name}",
                [f"kernels/python/{name}.c"],
                include_dirs=numpy_headers(),
                optional=True,
            )
            for name in ("bind", "product")
        ),
    ],
    cmdclass={"build_ext": BuildKernels},
)
