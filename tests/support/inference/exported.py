"""Calls an exported net.c from C and from Fortran, with all warnings as errors."""

import platform
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest

WARNINGS = "-Wall -Wextra -pedantic -Wshadow -Wconversion -Wdouble-promotion -Wundef -Wvla -Werror"
FORTRAN = "gfortran -std=f2008 -Wall -Wextra -pedantic -Werror"
# The emulator stops a program that uses an instruction which its processor lacks.
EMULATED = "Nehalem", "max,-avx512f,-avx2", "max,-avx512f,-fma", "max,-xsave", "max,-avx512f"
C_MAIN = """
#include <stdio.h>
#include "net.h"
static NUMBER x[N][NET_INPUTS], xt[NET_INPUTS][N], y[N][NET_OUTPUTS], yt[NET_OUTPUTS][N];
static NUMBER jacobian[N][NET_OUTPUTS][NET_INPUTS];
int main(void) {
    FILE *in = fopen("x.bin", "rb"), *out = fopen("y.bin", "wb");
    if (fread(x, sizeof x, 1, in) + fread(xt, sizeof xt, 1, in) != 2) return 1;
    net_predict(0, NULL, NULL);
    net_predict(N, *x, *y);
    fwrite(y, sizeof y, 1, out);
    net_predict_transposed(N, *xt, *yt);
    fwrite(yt, sizeof yt, 1, out);
    for (int i = 0; i < N; i++) y[i][0] = 0;
    net_jacobian(N, *x, *y, **jacobian);
    fwrite(y, sizeof y, 1, out);
    fwrite(jacobian, sizeof jacobian, 1, out);
    return fclose(in) + fclose(out);
}
"""
FORTRAN_MAIN = """
program main
  use net_mod
  implicit none
  integer, parameter :: n = {n}
  real({kind}), save :: x(NET_INPUTS, n), y(NET_OUTPUTS, n), yt(n, NET_OUTPUTS)
  real({kind}), save :: again(NET_OUTPUTS, n), jacobian(NET_OUTPUTS, NET_INPUTS, n)
  integer :: i
  open (10, file="x.bin", access="stream")
  read (10) x
  call net_predict(n, x, y)
  call net_predict_transposed(n, transpose(x), yt)
  !$omp parallel do num_threads(3)
  do i = 1, n
    call net_jacobian(1, x(:, i), again(:, i), jacobian(:, :, i))
  end do
  open (11, file="y.bin", access="stream", status="replace")
  write (11) y, yt, again, (transpose(jacobian(:, :, i)), i = 1, n)
end program
"""


class Results(NamedTuple):
    predictions: list  # (n, outputs) of each of the three calls
    jacobian: np.ndarray


def build(line):
    words = line.split()
    if not shutil.which(words[0]):
        pytest.skip(f"{words[0]} is not installed")
    done = subprocess.run(words, capture_output=True, text=True, errors="replace")
    assert (done.returncode, done.stderr) == (0, ""), done.stderr[:3000]
    return done.stdout


def run_main(x, emulator=""):
    Path("x.bin").write_bytes(x.tobytes() + x.T.tobytes())
    build(f"{emulator} ./main")
    count, inputs = x.shape
    first, transposed, third, *jacobian = np.fromfile("y.bin", x.dtype).reshape(3 + inputs, -1)
    ys = [first.reshape(count, -1), transposed.reshape(-1, count).T, third.reshape(count, -1)]
    return Results(ys, np.reshape(jacobian, (count, -1, inputs)))


def call_from_c(x, compiler="cc -std=c99", emulator=""):
    """Return the results for rows x, and leave net.o."""
    number = "float" if x.dtype == np.float32 else "double"
    Path("main.c").write_text(f"#define NUMBER {number}\n#define N {len(x)}\n{C_MAIN}")
    build(f"{compiler} {WARNINGS} -c net.c main.c")
    build(f"{compiler} -x none net.o main.o -o main -lm")
    return run_main(x, emulator)


def call_at_each_level(x, compiler="gcc -O2"):
    """Yield the results with the instructions of this processor, and with each older set."""
    yield call_from_c(x, compiler)
    if platform.machine() != "x86_64":
        return
    if shutil.which("qemu-x86_64"):
        for processor in EMULATED:
            yield run_main(x, f"qemu-x86_64 -cpu {processor}")
        return
    source = Path("net.c").read_text()
    assert "detected = 0;" in source
    for size in (16, 32) if " avx2 " in Path("/proc/cpuinfo").read_text() else (16,):
        Path("net.c").write_text(source.replace("detected = 0;", f"detected = {size};"))
        yield call_from_c(x, compiler)
    Path("net.c").write_text(source)


def call_from_fortran(x):
    """Return the results of net.o for rows x."""
    Path("main.f90").write_text(FORTRAN_MAIN.format(n=len(x), kind=x.itemsize))
    build(f"{FORTRAN} -cpp -fopenmp -ffpe-trap=zero,overflow net_mod.f90 main.f90 net.o -o main")
    return run_main(x)
