"""Calls the net.c of a local model from C and from Fortran, on fields (*size, channels)."""

import ctypes
import re
from itertools import count, pairwise, product
from pathlib import Path

import numpy as np

from tests.support.inference.exported import FORTRAN, WARNINGS, build

_numbers = count()  # a process loads a library of one name only once
FORTRAN_MAIN = """
program main
  use net_mod
  implicit none
  real(8), allocatable :: x({colons}), y({colons}), last({colons})
  integer :: part, corners(2 * NET_AXES, {parts})
  allocate (x({x_shape}), y({y_shape}), last({last_shape}))
  open (10, file="x.bin", access="stream")
  open (11, file="y.bin", access="stream", status="replace")
  read (10) x, corners
  call net_predict_domain(x(:, {domain}), y, order=[{order}])
  write (11) y
  !$omp parallel do num_threads(3)
  do part = 1, size(corners, 2)
    call predict_part(corners(:NET_AXES, part), corners(NET_AXES + 1:, part))
  end do
  write (11) last
  deallocate (x, y, last)
contains
  subroutine predict_part(lo, hi)
    integer, intent(in) :: lo(NET_AXES), hi(NET_AXES)
    real(8), allocatable :: own({colons})
    integer :: k
    allocate (own({with_halo}, NET_INPUTS))
    do k = 1, NET_INPUTS
      own({spaces}, k) = x(k, {with_halo})
    end do
    call net_predict_subdomain(own, last({part}, :), lo, [{whole}])
  end subroutine
end program
"""


def read_constant(name):
    return int(re.search(rf"NET_{name} = (\d+)", Path("net.h").read_text())[1])


def load_library(compiler="cc -std=c99 -O1"):
    """Compile net.c to net.o, and load that."""
    name = f"net{next(_numbers)}.so"
    build(f"{compiler} {WARNINGS} -fPIC -c net.c")
    build(f"cc -shared net.o -o {name} -lm")
    return ctypes.CDLL(f"./{name}")


def _describe(array, margin=0):
    """Return the address of an array's first own point, and its strides."""
    address = array.ctypes.data + margin * sum(array.strides[:-1])
    strides = (ctypes.c_ssize_t * array.ndim)(*np.floor_divide(array.strides, array.itemsize))
    return ctypes.c_void_p(address), strides


def _to_ints(values):
    return (ctypes.c_int * len(values))(*values)


def predict_domain(library, x, trim=0):
    size = [n - 2 * trim for n in x.shape[:-1]]
    y = np.full((*size, read_constant("OUTPUTS")), np.nan, x.dtype)
    assert library.net_predict_domain(_to_ints(size), *_describe(x, trim), *_describe(y)) == 0
    return y


def add_halo(x, is_periodic, width):
    """Return a field with a halo, which is NaN beyond walls."""
    for axis, flag in enumerate(is_periodic):
        widths = [(width * (axis == other),) * 2 for other in range(x.ndim)]
        x = np.pad(x, widths, "wrap") if flag else np.pad(x, widths, constant_values=np.nan)
    return x


def cut_in_four(size, rng):
    """Return the corners of four subdomains, which may be narrower than the halo."""
    axes = rng.choice(len(size), 2, replace=False) if len(size) > 1 else [0] * 3
    edges = [
        [0, *sorted(rng.choice(np.arange(1, n), list(axes).count(axis), replace=False)), n]
        for axis, n in enumerate(size)
    ]
    return np.array([np.transpose(box) for box in product(*map(pairwise, edges))])


def predict_subdomains(library, padded, boxes):
    """Predict each box from a copy of its part of the field, with the axes in reverse order."""
    halo = read_constant("HALO")
    whole = [n - 2 * halo for n in padded.shape[:-1]]
    y = np.full((*whole, read_constant("OUTPUTS")), np.nan, padded.dtype)
    for start, stop in boxes:
        x = np.asfortranarray(padded[tuple(map(slice, start, stop + 2 * halo))])
        sizes = map(_to_ints, (stop - start, start, whole))
        part = y[tuple(map(slice, start, stop))]
        assert library.net_predict_subdomain(*sizes, *_describe(x, halo), *_describe(part)) == 0
    return y


def predict_from_fortran(padded, boxes, trim=0, flags=""):
    """Return the results of net.o for the domain, and for its subdomains in OpenMP threads."""
    halo, outputs = read_constant("HALO"), read_constant("OUTPUTS")
    whole = [n - 2 * halo for n in padded.shape[:-1]][::-1]
    axes = range(1, len(whole) + 1)
    lists = {
        "colons": [":"] * padded.ndim,
        "spaces": [":"] * len(whole),
        "x_shape": ["NET_INPUTS", *(f"{1 - halo}:{n + halo}" for n in whole)],
        "y_shape": [outputs, *whole],
        "last_shape": [*whole, outputs],
        "domain": [f"{1 - trim}:{n + trim}" for n in whole],
        "order": [*(axis + 1 for axis in axes), 1],
        "with_halo": [f"lo({axis}) - {halo}:hi({axis}) + {halo}" for axis in axes],
        "part": [f"lo({axis}):hi({axis})" for axis in axes],
        "whole": whole,
    }
    texts = {key: ", ".join(map(str, values)) for key, values in lists.items()}
    Path("main.f90").write_text(FORTRAN_MAIN.format(parts=len(boxes), **texts))
    corners = (boxes + np.array([[1], [0]]))[..., ::-1].astype(np.int32)
    Path("x.bin").write_bytes(padded.tobytes() + corners.tobytes())
    options = f"-O2 -fopenmp -fcheck=all -ffpe-trap=zero,overflow {flags}"
    build(f"{FORTRAN} -cpp {options} net_mod.f90 main.f90 net.o -o main")
    build("./main")
    domain, last = np.fromfile("y.bin").reshape(2, -1)
    return domain.reshape(*whole[::-1], -1), np.moveaxis(last.reshape(-1, *whole[::-1]), 0, -1)
